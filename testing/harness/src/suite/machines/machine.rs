//! One running machine, and root's shell on it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use super::{LIMIT, PATH};
use crate::shell::{self, Finished};
use crate::wait;

const UNSHARE: &str = "unshare --mount --uts --ipc --pid --kill-child sh -ec";
/// These options keep it from contacting the real machine's systemd, which need not exist.
const NSPAWN: &str = "systemd-nspawn --boot --directory=. --register=no --keep-unit --settings=no --link-journal=no \
                      --resolv-conf=off --timezone=off --console=read-only --bind=/run/fuse:/dev/fuse";

/// What starts a machine's services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Init {
    /// Nothing does.
    Bare,
    /// A script that stands in for `systemctl`.
    Script,
    Systemd,
}

pub(crate) struct Machine {
    name: String,
    root: PathBuf,
    /// Exits when the machine is off.
    launcher: Child,
    /// The first process, as this program sees it.
    pid: u32,
}

impl Machine {
    /// Boots a machine. `launcher` runs its arguments in a child, in the directory `root` and the machine's network.
    pub(super) fn boot(name: &str, root: PathBuf, init: Init, launcher: &mut Command) -> Result<Self> {
        let sign_of_life = if init == Init::Systemd {
            launcher.args(NSPAWN.split(' ')).args(["--machine", name, "systemd.unit=multi-user.target"]);
            "run/systemd/private"
        } else {
            launcher.args(UNSHARE.split(' ')).arg(include_str!("boot.sh"));
            "run/booted"
        };
        let log = root.join("console.log");
        let console = File::options().create(true).append(true).open(&log)?;
        let mut launcher =
            launcher.stdin(Stdio::null()).stdout(console.try_clone()?).stderr(console).spawn()?;
        let mut pid = None;
        wait::until(LIMIT, &format!("{name} to boot"), || {
            ensure!(launcher.try_wait()?.is_none(), "{name} did not boot: {}", fs::read_to_string(&log)?);
            pid = only_child(launcher.id()).and_then(only_child);
            Ok(pid.is_some_and(|pid| is_disposable(pid) && sees(pid, sign_of_life)))
        })?;
        let machine = Self { name: name.to_owned(), root, launcher, pid: pid.context("no first process")? };
        match init {
            Init::Bare => {}
            Init::Script => machine.imitate_systemd()?,
            Init::Systemd => machine.until("systemctl is-active basic.target")?,
        }
        Ok(machine)
    }

    /// Turns [`Init::Bare`] into [`Init::Script`].
    pub(crate) fn imitate_systemd(&self) -> Result<()> {
        self.put("/run/bin/systemctl", include_str!("systemctl.sh"))?;
        self.run("chmod 755 /run/bin/systemctl; mkdir -p /run/systemd/system").map(drop)
    }

    pub(super) fn cut_power(self) -> Result<()> {
        shell::signal(self.pid, Signal::KILL);
        self.wait_until_off().map(drop)
    }

    /// Lets systemd stop the machine, and returns its root directory.
    pub(super) fn shut_down(self) -> Result<PathBuf> {
        // The shutdown may kill the command that asks for it.
        self.attempt("systemctl --no-block start poweroff.target")?;
        self.wait_until_off()
    }

    fn wait_until_off(mut self) -> Result<PathBuf> {
        wait::until(LIMIT, &format!("{} to stop", self.name), || Ok(self.launcher.try_wait()?.is_some()))?;
        Ok(self.root)
    }

    fn shell(&self, script: &str) -> Result<Command> {
        ensure!(is_disposable(self.pid), "{} has stopped", self.name);
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={}", self.pid)).args(["--mount", "--net", "--uts", "--ipc", "--pid"]);
        command.args(["sh", "-ec", &format!("umask 022; cd /root; {script}")]).env_clear().env("PATH", PATH);
        Ok(command)
    }

    /// Runs a shell script as root, and accepts any exit code.
    pub(crate) fn attempt(&self, script: &str) -> Result<Finished> {
        shell::finish(&mut self.shell(script)?, LIMIT)
    }

    /// Runs a script that must succeed, and returns its output.
    pub(crate) fn run(&self, script: &str) -> Result<String> {
        let done = self.attempt(script)?;
        ensure!(
            done.status.success(),
            "{}# {script}: {}\n{}{}",
            self.name,
            done.status,
            done.stdout,
            done.stderr
        );
        Ok(done.stdout.trim().to_owned())
    }

    pub(crate) fn expect(&self, script: &str, expected: &str) -> Result<()> {
        let output = self.run(script)?;
        ensure!(output == expected, "{}# {script}: printed {output:?}, not {expected:?}", self.name);
        Ok(())
    }

    /// Runs a script that must fail with this exit code and message.
    pub(crate) fn refuses(&self, script: &str, code: i32, message: &str) -> Result<()> {
        let Finished { status, stderr, .. } = self.attempt(script)?;
        let is_right = status.code() == Some(code) && stderr.contains(message);
        ensure!(is_right, "`{script}` should exit with {code} and say {message:?}, but: {status}\n{stderr}");
        Ok(())
    }

    /// Repeats a script until it succeeds.
    pub(crate) fn until(&self, script: &str) -> Result<()> {
        let mut last = String::new();
        let waited = wait::until(LIMIT, script, || {
            let done = self.attempt(script)?;
            last = done.stdout + &done.stderr;
            Ok(done.status.success())
        });
        waited.with_context(|| format!("the last output on {} was:\n{last}", self.name))
    }

    /// Writes a file.
    pub(crate) fn put(&self, path: &str, content: &str) -> Result<()> {
        let mut command = self.shell(r#"mkdir -p "${0%/*}"; printf %s "$1" >"$0""#)?;
        shell::stdout(command.args([path, content])).map(drop)
    }

    /// Returns the ends of all logs. The journal becomes a file, so that a failed suite keeps it.
    pub(crate) fn log_tails(&self) -> String {
        let script = "test ! -e /run/systemd/private || journalctl -o cat >/var/log/journal.log
                      find /var/log -name '*.log' ! -name dpkg.log -exec tail -v -n 8 {} +";
        format!("--- {}\n{}\n", self.name, self.run(script).unwrap_or_default())
    }
}

fn only_child(parent: u32) -> Option<u32> {
    shell::stdout(Command::new("pgrep").arg(format!("--parent={parent}"))).ok()?.trim().parse().ok()
}

/// Whether a process has the root directory of a test machine. Scripts must never run in the real one.
fn is_disposable(pid: u32) -> bool {
    sees(pid, ".disposable")
}

fn sees(pid: u32, path: &str) -> bool {
    Path::new(&format!("/proc/{pid}/root/{path}")).exists()
}
