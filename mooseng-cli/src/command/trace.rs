//! `mooseng trace`: prints the calls of a mount with their latency.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Args;
use mooseng_client::{ControlError, Tracer};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::schema::{TracePage, TracedCall};
use mooseng_types::TimeNs;
use serde::Serialize;

use crate::author::UserNames;
use crate::exit::Exit;
use crate::{output, units};

/// The pause after a page that had all the calls recorded so far.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Arguments of `trace`.
#[derive(Debug, Args)]
pub(crate) struct TraceArgs {
    /// Any path on the mount
    #[arg(default_value = ".")]
    mount: PathBuf,
    /// Print only the calls that took at least this long, such as 10ms
    #[arg(long, value_name = "TIME", value_parser = units::period)]
    slower_than: Option<Duration>,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Call<'a> {
    call: &'a str,
    time_ns: i64,
    latency_ns: u64,
    thread: u32,
    uid: Option<u32>,
    inode: u64,
    names: Vec<String>,
    offset: Option<u64>,
    length: Option<u64>,
    errno: u32,
}

/// Calls that were not printed; their number is unknown if the mount has begun to record anew.
#[derive(Serialize)]
#[serde(tag = "call", rename = "gap")]
struct Gap {
    missed: Option<u64>,
}

pub(crate) fn run(args: &TraceArgs) -> anyhow::Result<ExitCode> {
    let path = || output::path(&args.mount);
    let tracer = Tracer::new(&args.mount).map_err(with_remedy).with_context(path)?;
    let mut users = UserNames::default();
    // The id of the mount's recording, known from the first page on. It changes when the mount begins to record anew.
    let mut recording = None;
    let mut next = 0;
    let shortest_ns = args.slower_than.unwrap_or_default().as_nanos();
    while !output::is_closed() {
        let page: TracePage = match tracer.page(recording.unwrap_or(0), next) {
            // The file system was unmounted.
            Err(ControlError::NotMooseng) => break,
            page => page.map_err(with_remedy).with_context(path)?,
        };
        next = page.next;
        let previous_recording = recording.replace(page.recording);
        match previous_recording {
            None => {
                output::note("tracing; calls that the kernel answers from its caches do not reach the mount")
            }
            Some(last) if last != page.recording => print_gap(None, args.json)?,
            Some(_) if page.missed > 0 => print_gap(Some(page.missed), args.json)?,
            Some(_) => {}
        }
        for call in page.calls.iter().filter(|call| u128::from(call.latency_ns) >= shortest_ns) {
            if args.json {
                output::json_line(&Call::new(call))?;
            } else {
                output::line(&Call::new(call).describe(&users.show(call.user)));
            }
        }
        if !page.has_more {
            SystemClock::default().sleep(POLL_EVERY);
        }
    }
    Ok(Exit::Done.into())
}

fn with_remedy(error: ControlError) -> anyhow::Error {
    match error {
        ControlError::Unsupported => {
            anyhow!(
                "the mount daemon is too old for this command: run `mooseng upgrade-mount DIR` on its mount point"
            )
        }
        ControlError::Io(error) if error.kind() == ErrorKind::PermissionDenied => {
            anyhow!("only root and the user who mounted may trace a mount")
        }
        other => other.into(),
    }
}

fn print_gap(missed: Option<u64>, json: bool) -> anyhow::Result<()> {
    if json {
        return output::json_line(&Gap { missed });
    }
    output::note(&match missed {
        Some(count) => format!("{count} calls were missed, because they were read too slowly"),
        None => "calls were missed, because the mount has restarted or was not read for a while".to_owned(),
    });
    Ok(())
}

impl<'a> Call<'a> {
    fn new(call: &'a TracedCall) -> Self {
        let TracedCall { time_ns, latency_ns, thread, user: uid, inode, offset, length, errno, .. } = *call;
        let names = call.names.iter().map(|name| output::raw_name(name)).collect();
        Self { call: &call.call, time_ns, latency_ns, thread, uid, inode, names, offset, length, errno }
    }

    fn describe(&self, user: &str) -> String {
        let (seconds, nanoseconds) = TimeNs::from_raw(self.time_ns).timespec();
        let hour = seconds / 3600 % 24;
        let minute = seconds / 60 % 60;
        let second = seconds % 60;
        let time = format!("{hour:02}:{minute:02}:{second:02}.{:06}", nanoseconds / 1000);
        let latency = format!("{}.{:03} ms", self.latency_ns / 1_000_000, self.latency_ns / 1000 % 1000);
        let names = self.names.iter().map(|name| format!(" \"{}\"", output::printable(name)));
        let range =
            self.offset.zip(self.length).map(|(offset, length)| format!(" offset {offset} length {length}"));
        let error = (self.errno != 0)
            .then(|| format!(": {}", std::io::Error::from_raw_os_error(self.errno.cast_signed())));
        let rest: String = names.chain(range).chain(error).collect();
        format!(
            "{time}  {latency:>12}  {user:<8}  {:>7}  {} inode {}{rest}",
            self.thread, self.call, self.inode
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_is_one_line_with_its_latency_and_error() {
        let call = TracedCall {
            time_ns: 3_723_000_042_000,
            latency_ns: 1_204_999,
            call: "rename".into(),
            thread: 77,
            inode: 5,
            names: vec!["a\nb".into(), "c".into()],
            errno: 2,
            ..Default::default()
        };
        let wanted =
            r#"01:02:03.000042      1.204 ms  root           77  rename inode 5 "a\x0ab" "c": No such file"#;
        assert!(
            Call::new(&call).describe("root").starts_with(wanted),
            "{}",
            Call::new(&call).describe("root")
        );
    }
}
