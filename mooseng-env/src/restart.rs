//! Restart in place: a daemon shuts down cleanly and executes the installed program with its own arguments.
//!
//! The process id stays, so this works under any supervisor. `SIGUSR2` asks for a restart. The daemon stays up unless
//! the installed program accepts its configuration.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use signal_hook::consts::{SIGINT, SIGTERM, SIGUSR2};

use crate::daemon::notify;
use crate::{Clock as _, Entropy as _, SystemClock, SystemEntropy};

/// The signals to pass to [`wait_for_shutdown`].
pub const SIGNALS: [i32; 3] = [SIGTERM, SIGINT, SIGUSR2];

/// How long the installed program may take to check the configuration.
const CHECK_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

static PROCESS: OnceLock<Process> = OnceLock::new();

#[derive(Debug)]
struct Process {
    /// The path from which the process was started. It may hold another release by now.
    program: PathBuf,
    arguments: Vec<OsString>,
    instance: u64,
    refusal: Mutex<String>,
    /// The daemon is shutting down for a restart.
    restarting: AtomicBool,
    /// `SIGTERM` or `SIGINT` has arrived, which overrides a restart.
    terminated: Arc<AtomicBool>,
}

/// The state of a daemon that can restart.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestartStatus {
    /// A random number, never 0, that changes with each start.
    pub instance: u64,
    /// Why the last request was not followed; empty if there was none.
    pub refusal: String,
}

/// Makes this process restartable. Its command line must be that of a daemon with a `--check-config` flag.
pub fn enable() -> io::Result<()> {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let executable = std::env::current_exe()?;
    // The name as given may be a symbolic link that an upgrade redirects, so it is preferred to the resolved path. It
    // must be absolute and lead to this program.
    let named = arguments.first().map(PathBuf::from).filter(|path| path.is_absolute());
    let named = named.filter(|path| path.canonicalize().is_ok_and(|path| path == executable));
    let terminated = Arc::<AtomicBool>::default();
    for signal in [SIGTERM, SIGINT] {
        signal_hook::flag::register(signal, Arc::clone(&terminated))?;
    }
    PROCESS.get_or_init(|| Process {
        program: named.unwrap_or(executable),
        arguments,
        instance: SystemEntropy.next_u64().max(1),
        refusal: Mutex::default(),
        restarting: AtomicBool::new(false),
        terminated,
    });
    Ok(())
}

/// Asks for a restart if `instance` is the running one, so that a repeated request is harmless. Returns at once, with
/// `None` if the process is not restartable.
#[must_use]
pub fn request(instance: u64) -> Option<RestartStatus> {
    let process = PROCESS.get()?;
    let mut refusal = process.refusal.lock();
    if instance == process.instance {
        let sent = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::USR2);
        *refusal = sent.err().map(|error| error.to_string()).unwrap_or_default();
    }
    Some(RestartStatus { instance: process.instance, refusal: refusal.clone() })
}

/// Blocks until a signal asks the daemon to stop or restart. Returns `false` if `signals` ends first.
pub fn wait_for_shutdown(signals: impl IntoIterator<Item = i32>) -> bool {
    for signal in signals {
        if signal != SIGUSR2 {
            notify("STOPPING=1");
            return true;
        }
        let Some(process) = PROCESS.get() else { continue };
        match process.check() {
            Ok(()) => {
                tracing::info!(program = %process.program.display(), "restarting");
                process.restarting.store(true, Ordering::SeqCst);
                return true;
            }
            Err(error) => {
                let why = format!("{} --check-config: {error}", process.program.display());
                tracing::error!(why, "not restarting, because the installed program would not start");
                *process.refusal.lock() = why;
            }
        }
    }
    false
}

/// Replaces the process if it has shut down for a restart, and received no stop request meanwhile.
pub fn finish() -> io::Result<()> {
    match PROCESS.get() {
        Some(process)
            if process.restarting.load(Ordering::SeqCst) && !process.terminated.load(Ordering::SeqCst) =>
        {
            Err(process.command().exec())
        }
        _ => Ok(()),
    }
}

/// Whether this process is restartable.
#[must_use]
#[doc(hidden)]
pub fn is_enabled() -> bool {
    PROCESS.get().is_some()
}

/// Restarts without a shutdown, which leaves the files as a crash would. Exits instead if a stop was requested, and aborts
/// if the process cannot restart.
#[doc(hidden)]
pub fn immediately() -> ! {
    if let Some(process) = PROCESS.get() {
        if process.terminated.load(Ordering::SeqCst) {
            std::process::exit(0);
        }
        let error = process.command().exec();
        tracing::error!(%error, program = %process.program.display(), "failed to restart; aborting");
    }
    std::process::abort()
}

/// Sleeps before a write is retried. A requested stop or restart cannot wait for that write, so it then happens
/// [`immediately`].
#[doc(hidden)]
pub fn pause_before_retry(pause: Duration) {
    let is_ending = |process: &Process| {
        process.terminated.load(Ordering::SeqCst) || process.restarting.load(Ordering::SeqCst)
    };
    SystemClock::default().sleep(pause);
    if PROCESS.get().is_some_and(is_ending) {
        immediately();
    }
}

impl Process {
    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        if let Some((name, arguments)) = self.arguments.split_first() {
            command.arg0(name).args(arguments);
        }
        command
    }

    /// Runs the installed program on the configuration. The error is its last line.
    fn check(&self) -> io::Result<()> {
        let mut command = self.command();
        command.arg("--check-config").env_remove("NOTIFY_SOCKET");
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let clock = SystemClock::default();
        while child.try_wait()?.is_none() {
            if clock.monotonic() > CHECK_MAX {
                child.kill()?;
                child.wait()?;
                return Err(io::ErrorKind::TimedOut.into());
            }
            clock.sleep(POLL_INTERVAL);
        }
        let output = child.wait_with_output()?;
        if output.status.success() {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&output.stderr);
        Err(io::Error::other(
            text.lines().next_back().map_or_else(|| output.status.to_string(), str::to_owned),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(script: &str) -> Process {
        Process {
            program: "/bin/sh".into(),
            arguments: ["sh", "-c", script].map(OsString::from).into(),
            instance: 1,
            refusal: Mutex::default(),
            restarting: AtomicBool::new(false),
            terminated: Arc::default(),
        }
    }

    #[test]
    fn check_reports_the_last_line_of_a_failure() {
        process("test $0 = --check-config").check().unwrap();
        let error = process("echo warning >&2; echo unknown key >&2; exit 2").check().unwrap_err();
        assert_eq!(error.to_string(), "unknown key");
        let missing = Process { program: "/nonexistent".into(), ..process("") };
        assert_eq!(missing.check().unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
