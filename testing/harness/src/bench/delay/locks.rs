//! The time for which threads wait for each lock, measured on an unmodified build.
//!
//! A lock that is free costs one inlined instruction. Otherwise the thread calls a function that spins and then sleeps.
//! The kernel's uprobes record each entry to such a function with the lock's address, and each return with the caller.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};

use super::Spent;
use super::symbols::{Symbols, hexadecimal};

const TRACING: &str = "/sys/kernel/tracing";
/// The functions of `parking_lot` and of the standard library that wait for a lock.
const WAITING: [&str; 4] =
    ["RawMutex>::lock_slow", "::lock_shared_slow", "::lock_exclusive_slow", "Mutex>::lock_contended"];
/// For each processor; enough for about 100,000 waits.
const BUFFER_KIB: &str = "8192";

/// Probes in a program, with a trace buffer of their own. Both are removed when this is dropped.
pub(super) struct LockTrace {
    /// The name of the buffer, and of the group of events.
    name: String,
    symbols: Symbols,
}

/// A line of the trace.
struct Event {
    pid: u32,
    thread: u32,
    seconds: f64,
    step: Step,
}

enum Step {
    Wait { lock: u64 },
    Return { caller: u64 },
}

/// The seconds of waiting, by process and lock, and then by caller.
type Waits = BTreeMap<(u32, u64), BTreeMap<u64, f64>>;

impl LockTrace {
    /// Puts probes into all processes that run the same program as this one.
    pub(super) fn attach(pid: u32) -> Result<Self> {
        let first_argument = match std::env::consts::ARCH {
            "x86_64" => "%di",
            "aarch64" => "%x0",
            other => bail!("the calling convention of {other} is unknown"),
        };
        ensure!(
            Path::new(TRACING).join("uprobe_events").exists(),
            "they need root, uprobes and `mount -t tracefs none {TRACING}`"
        );
        let program = PathBuf::from(format!("/proc/{pid}/exe"));
        let symbols = Symbols::read(&program).context("they need the package binutils")?;
        let offsets = symbols.offsets(&WAITING);
        ensure!(!offsets.is_empty(), "the binary has no symbols");
        let trace = Self { name: format!("mooseng_bench_{}", std::process::id()), symbols };
        for offset in offsets {
            let place = format!("{}:{offset:#x}", program.display());
            define(&format!("p:{}/wait {place} lock={first_argument}", trace.name))?;
            define(&format!("r:{}/return {place}", trace.name))?;
        }
        fs::create_dir(trace.directory())?;
        trace.set("tracing_on", "0")?;
        trace.set("buffer_size_kb", BUFFER_KIB)?;
        // A thread may wake on another processor, so all need the same clock.
        trace.set("trace_clock", "mono")?;
        trace.set("options/record-tgid", "1")?;
        trace.set(&format!("events/{}/enable", trace.name), "1")?;
        Ok(trace)
    }

    pub(super) fn begin(&self) -> Result<()> {
        self.set("trace", "")?;
        self.set("tracing_on", "1")
    }

    /// Returns the waits for each lock since [`Self::begin`], named after the caller that has waited longest.
    pub(super) fn end(&self) -> Result<Vec<Spent>> {
        self.set("tracing_on", "0")?;
        let trace = fs::read(self.directory().join("trace"))?;
        let mut all = Vec::new();
        for ((pid, _), callers) in waits(&String::from_utf8_lossy(&trace))? {
            let longest = callers.iter().max_by(|left, right| left.1.total_cmp(right.1));
            let name = longest.and_then(|(caller, _)| self.symbols.name_at(pid, *caller));
            all.push(Spent {
                pid,
                name: name.unwrap_or("unknown").to_owned(),
                seconds: callers.values().sum(),
            });
        }
        Ok(all)
    }

    fn directory(&self) -> PathBuf {
        Path::new(TRACING).join("instances").join(&self.name)
    }

    fn set(&self, file: &str, value: &str) -> Result<()> {
        fs::write(self.directory().join(file), value).with_context(|| format!("write {file} in {TRACING}"))
    }
}

impl Drop for LockTrace {
    fn drop(&mut self) {
        // Each step fails if `attach` did not get that far.
        fs::remove_dir(self.directory()).ok();
        for event in ["wait", "return"] {
            define(&format!("-:{}/{event}", self.name)).ok();
        }
    }
}

/// Adds or removes a probe.
fn define(command: &str) -> Result<()> {
    // Truncating the file would remove the probes of all other programs.
    let mut events = File::options().append(true).open(Path::new(TRACING).join("uprobe_events"))?;
    events.write_all(command.as_bytes()).with_context(|| format!("define the probe {command}"))
}

fn waits(trace: &str) -> Result<Waits> {
    let entries = trace.lines().find_map(|line| line.strip_prefix("# entries-in-buffer/entries-written: "));
    let entries = entries.and_then(|rest| rest.split(' ').next()?.split_once('/'));
    let (kept, written) = entries.context("the trace has no header")?;
    ensure!(kept == written, "the trace has kept only {kept} of {written} events; use a lower --mib");
    let mut waiting = BTreeMap::new();
    let mut waits = Waits::new();
    for line in trace.lines().filter(|line| !line.starts_with('#')) {
        let event = Event::parse(line).with_context(|| format!("unexpected line in the trace: {line}"))?;
        match event.step {
            Step::Wait { lock } => {
                waiting.insert(event.thread, (lock, event.seconds));
            }
            Step::Return { caller } => {
                // A wait may have begun before the trace.
                if let Some((lock, since)) = waiting.remove(&event.thread) {
                    *waits.entry((event.pid, lock)).or_default().entry(caller).or_default() +=
                        event.seconds - since;
                }
            }
        }
    }
    Ok(waits)
}

impl Event {
    /// Parses `NAME-THREAD (PID) [CPU] FLAGS SECONDS: EVENT: FIELDS`.
    fn parse(line: &str) -> Option<Self> {
        let (head, step) = if let Some((head, fields)) = line.split_once(": wait: ") {
            (head, Step::Wait { lock: hexadecimal(fields.split_once("lock=")?.1)? })
        } else {
            let (head, fields) = line.split_once(": return: (")?;
            (head, Step::Return { caller: hexadecimal(fields.split(' ').next()?)? })
        };
        let (task, rest) = head.rsplit_once('(')?;
        Some(Self {
            pid: rest.split_once(')')?.0.trim().parse().ok()?,
            thread: task.rsplit_once('-')?.1.trim().parse().ok()?,
            seconds: rest.rsplit_once(' ')?.1.parse().ok()?,
            step,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENTS: &str = "\
   flush-1-13   (     10) [001] DBZff 0.500000: return: (0x70 <- 0x50)
   flush-0-11   (     10) [000] DBZff 1.000000: wait: (0x50) lock=0xa0
       mux-12   (     10) [001] DBZff 1.250000: wait: (0x50) lock=0xa0
   flush-0-11   (     10) [001] DBZff 1.500000: return: (0x70 <- 0x50)
       mux-12   (     10) [001] DBZff 2.250000: return: (0x80 <- 0x50)
";

    #[test]
    fn waits_are_summed_by_lock_and_caller() {
        let trace = format!("# entries-in-buffer/entries-written: 5/5   #P:2\n{EVENTS}");
        assert_eq!(waits(&trace).unwrap(), [((10, 0xa0), [(0x70, 0.5), (0x80, 1.0)].into())].into());
    }

    #[test]
    fn trace_that_lost_events_is_rejected() {
        let trace = format!("# entries-in-buffer/entries-written: 5/9   #P:2\n{EVENTS}");
        assert!(waits(&trace).unwrap_err().to_string().contains("5 of 9"));
    }
}
