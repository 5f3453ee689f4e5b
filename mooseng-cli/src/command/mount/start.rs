//! `mooseng mount`: starts a mount daemon, and waits until it has mounted or failed.

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context as _, anyhow};
use clap::Args;
use mooseng_client::MOUNTED;

use crate::exit::Exit;
use crate::{Target, admin, layout, output};

const DAEMON: &str = "mooseng-mount";
/// The longest line of a starting daemon that is read in one piece.
const LINE_MAX: u64 = 64 << 10;
/// The helper that `umount(8)` runs for the type in the mount table.
const UMOUNT_HELPER: &str = "/sbin/umount.fuse.mooseng";

/// Describes the mount options in `--help` and in the manual pages.
pub(crate) const OPTIONS_HELP: &str = "\
Comma-separated mount options

ro, rw, [no]dev, [no]suid, [no]exec, relatime, noatime: as in mount(8). The default is rw,nodev,nosuid,exec,noatime.

config=FILE: the configuration file. The default is ~/.config/mooseng/mount.toml for a user other than root, else \
/etc/mooseng/mount.toml, if it exists.

KEY=VALUE: overrides a key of that file, such as client_key_file=FILE or write_buffer_bytes=256MiB. KEY alone means \
KEY=true, as in allow_other and relatime.

certificate_file=FILE: the mount's certificate. With that of an export, SUBDIR starts at the export's root.

log_file=FILE: the log. The default is a file in /var/log/mooseng, or in ~/.local/state/mooseng for a user other than \
root.

_netdev: if no master answers within 3s, mount nevertheless. Programs that use the mount wait for the masters.

mount_timeout=TIME: keep trying to reach the masters for this long and then fail, also with _netdev. The default is 10s.

x-all-squash: states that the export squashes all users, for a _netdev mount that starts before the masters.

x-stop-delay=TIME: after SIGTERM, go on serving open files and bind mounts for at most this long. The default is 0.";

/// Arguments of `mount`.
#[derive(Debug, Args)]
#[command(allow_missing_positional = true)]
pub(crate) struct StartArgs {
    /// Comma-separated masters, and the directory of the cluster to mount [default: the configured masters, and /]
    #[arg(value_name = "MASTERS[:/SUBDIR]")]
    pub(crate) source: Option<String>,
    /// Directory to mount on
    #[arg(value_name = "DIR")]
    pub(crate) mount_point: PathBuf,
    /// Comma-separated mount options: ro, allow_other, config=FILE, or any configuration key as KEY=VALUE
    #[arg(short, long, long_help = OPTIONS_HELP)]
    pub(crate) options: Vec<String>,
    /// Stay in the foreground, and log to standard error
    #[arg(long)]
    pub(crate) foreground: bool,
}

impl StartArgs {
    /// Whether a mount option selects the cluster.
    pub(crate) fn names_cluster(&self) -> bool {
        let options = self.options.iter().flat_map(|list| list.split(','));
        let mut keys = options.filter_map(|option| Some(option.split_once('=')?.0.trim()));
        keys.any(|key| key.eq_ignore_ascii_case("config") || key.eq_ignore_ascii_case("masters"))
    }
}

/// What to mount, where and how.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    pub(crate) source: &'a str,
    pub(crate) mount_point: &'a Path,
    pub(crate) options: &'a [String],
}

pub(crate) fn run(target: &Target, args: &StartArgs) -> anyhow::Result<ExitCode> {
    // A single argument is taken as the directory. If it looks like a source instead, the directory was forgotten.
    if args.source.is_none()
        && args.mount_point.to_string_lossy().contains(":/")
        && !args.mount_point.exists()
    {
        return Err(Exit::Usage.error(anyhow!("name the directory to mount on after the source")));
    }
    let mut source = args.source.clone().unwrap_or_else(|| ":/".into());
    let mut options = select_cluster(target, &mut source)?;
    options.extend_from_slice(&args.options);
    let request = Request { source: &source, mount_point: &args.mount_point, options: &options };
    if args.foreground {
        return Ok(mooseng_client::run_supervised(std::iter::once(DAEMON.into()).chain(request.arguments())));
    }
    request.mount()?;
    Ok(ExitCode::SUCCESS)
}

/// Without masters in the source, the global options select the cluster, as for every command. Returns the mount options
/// for that.
pub(super) fn select_cluster(target: &Target, source: &mut String) -> anyhow::Result<Vec<String>> {
    let mut options = Vec::new();
    if source.starts_with(":/") && !target.master.is_empty() {
        source.insert_str(0, &target.master.join(","));
    } else if let Some(data) = &target.data
        && source.starts_with(":/")
    {
        source.insert_str(0, &admin::known_masters(target)?.join(","));
        options.push(format!("config=/dev/null,client_key_file={}", data.join(layout::CLIENT_KEY).display()));
    }
    if let Some(path) = target.cert_file.as_deref().filter(|path| !admin::is_for_administrator(path)) {
        options.push(format!("certificate_file={}", std::path::absolute(path)?.display()));
    }
    Ok(options)
}

impl Request<'_> {
    fn arguments(&self) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = vec![format!("--source={}", self.source).into()];
        arguments.extend(self.options.iter().map(|options| format!("--options={options}").into()));
        arguments.extend(["--".into(), self.mount_point.into()]);
        arguments
    }

    /// Mounts in the background.
    pub(crate) fn mount(&self) -> anyhow::Result<()> {
        self.start_daemon("--detach")?;
        self.register();
        Ok(())
    }

    /// Checks the source, the options and the key without mounting.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        self.start_daemon("--check-config")
    }

    /// Returns when the daemon has mounted or exited. Its warnings are passed on, and its error is returned.
    pub(super) fn start_daemon(&self, mode: &str) -> anyhow::Result<()> {
        let mut command = Command::new(std::env::current_exe().context("find this program")?);
        command.arg0(DAEMON).arg(mode).args(self.arguments());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut daemon = command.spawn().context("start the mount daemon")?;
        let mut messages = BufReader::new(daemon.stderr.take().context("the mount daemon has no pipe")?);
        let mut error = None;
        while let Some(&first) = messages.fill_buf()?.first() {
            // A daemon that has mounted keeps running, and announces its success with this byte.
            if first == MOUNTED {
                return Ok(());
            }
            let mut line = Vec::new();
            messages.by_ref().take(LINE_MAX).read_until(b'\n', &mut line)?;
            match classify(String::from_utf8_lossy(&line).trim_end()) {
                Line::Error(message) => error = Some(message.to_owned()),
                Line::Warning(message) => output::note(message),
                Line::Other => {}
            }
        }
        let status = daemon.wait()?;
        let exit = match status.code() {
            Some(0) => return Ok(()),
            Some(code) if code == Exit::Usage as i32 => Exit::Usage,
            Some(code) if code == Exit::NoLeader as i32 => Exit::NoLeader,
            _ => Exit::Failed,
        };
        Err(exit.error(anyhow!(error.unwrap_or_else(|| format!("the mount daemon has ended ({status})")))))
    }

    /// Records the mount as a network file system in libmount's table. Without an entry there, `umount(8)` takes the
    /// type from `statfs(2)`, which says `fuse`, and does not run our helper. systemd reads the entry too, and unmounts
    /// before it stops the network. `mount(8)` keeps an entry that a helper has made.
    fn register(&self) {
        if !rustix::process::geteuid().is_root() || !Path::new(UMOUNT_HELPER).exists() {
            return;
        }
        let registered = mooseng_client::mount_source(self.mount_point).is_some_and(|(source, point)| {
            let mut mount = Command::new("/bin/mount");
            mount.args([
                "--fake",
                "--internal-only",
                "--no-canonicalize",
                "-t",
                "fuse.mooseng",
                "-o",
                "_netdev",
            ]);
            mount.arg("--source").arg(source).arg("--target").arg(point);
            mount.stdin(Stdio::null()).output().is_ok_and(|output| output.status.success())
        });
        if !registered {
            output::note(
                "umount(8) may not wait for this mount's data; unmount it with `mooseng umount DIR`",
            );
        }
    }
}

/// A line on the standard error of a starting daemon.
#[derive(Debug, PartialEq, Eq)]
enum Line<'a> {
    /// The reason why it exits.
    Error(&'a str),
    Warning(&'a str),
    Other,
}

fn classify(line: &str) -> Line<'_> {
    if let Some(message) = line.strip_prefix("mooseng-mount: ").or_else(|| line.strip_prefix("error: ")) {
        return Line::Error(message);
    }
    let is_routine = |level| {
        line.split_whitespace().nth(1) == Some(level) || line.contains(&format!("\"level\":\"{level}\""))
    };
    if line.is_empty()
        || line.starts_with("For more information")
        || ["INFO", "DEBUG", "TRACE"].into_iter().any(is_routine)
    {
        return Line::Other;
    }
    Line::Warning(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_warnings_and_errors_reach_the_terminal() {
        assert_eq!(classify("mooseng-mount: no leader"), Line::Error("no leader"));
        assert_eq!(classify("2026-01-01T00:00:00Z  INFO connected"), Line::Other);
        assert_eq!(classify(r#"{"timestamp":"2026","level":"INFO"}"#), Line::Other);
        for warning in
            ["2026-01-01T00:00:00Z  WARN detached a dead mount", "warning: others can read the key"]
        {
            assert_eq!(classify(warning), Line::Warning(warning));
        }
    }
}
