//! A disposable copy of this machine: private mount, network and process namespaces, with overlays over the system's
//! directories. Nothing that runs in it changes the real ones, and it cannot see the repository.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::shell::{self, Finished};
use crate::wait;

const LIMIT: Duration = Duration::from_secs(120);
const PATH: &str = "/run/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin";
const PROGRAMS: [&str; 10] = [
    "dpkg-deb",
    "findmnt",
    "ip",
    "mount",
    "nsenter",
    "pgrep",
    "setpriv",
    "systemd-analyze",
    "unshare",
    "useradd",
];

/// The first process. Its arguments are the repository and the directory of the packages. When its input closes, it
/// exits and the kernel kills all others.
const INIT: &str = r#"
mkdir -p "$2/run"
mount -t tmpfs -o mode=755 tmpfs "$2/run"
mkdir -p "$2/run/packages" "$2/run/bin" "$2/run/systemd/system"
cp "$2"/*.deb "$2"/*.tar.gz "$2/run/packages"
install -m 755 "$1/xtask/src/suite/package/systemctl.sh" "$2/run/bin/systemctl"
# This namespace's copy of a concurrent suite's mount would keep its daemon running after the unmount.
findmnt -lno TARGET -t fuse,fuse.mooseng | while read -r point; do umount -ciln "$point" || true; done
mount --no-mtab --move "$2/run" /run
mount -t tmpfs tmpfs "$1"
for top in usr etc var; do
    mkdir -p /run/overlay/$top/upper /run/overlay/$top/scratch
    mount -t overlay -o lowerdir=/$top,upperdir=/run/overlay/$top/upper,workdir=/run/overlay/$top/scratch overlay /$top
done
mount -t tmpfs -o mode=755 tmpfs /mnt
# The mode that distributions give the device, and that containers often lack.
mknod -m 666 /run/fuse c 10 229
mount --bind /run/fuse /dev/fuse
ip link set lo up
echo ready
cat >/dev/null
"#;

pub(super) struct Machine {
    init: Child,
}

impl Machine {
    /// Returns why the suite cannot run here.
    pub(super) fn obstacle() -> Option<String> {
        if let Some(missing) = PROGRAMS.iter().find(|program| !shell::has_program(program)) {
            return Some(format!("{missing} is missing"));
        }
        if !Path::new("/sbin").is_symlink() {
            return Some("/sbin is not merged into /usr".into());
        }
        if let Some(path) = ["/etc/mooseng", "/var/lib/mooseng"].iter().find(|path| Path::new(path).exists())
        {
            return Some(format!("{path} exists, so this is not a fresh machine"));
        }
        let unshared =
            shell::stdout(Command::new("unshare").args(["--mount", "--net", "--pid", "--fork", "true"]));
        unshared.is_err().then(|| "namespaces need root".into())
    }

    /// Starts the machine, with the files of `packages` in `/run/packages`.
    pub(super) fn boot(repository: &Path, packages: &Path) -> Result<Self> {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation=private", "--net", "--pid", "--kill-child", "--mount-proc"]);
        command.args(["sh", "-ec", INIT, "init"]).arg(repository).arg(packages).current_dir("/");
        let mut machine = Self { init: command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()? };
        let mut line = String::new();
        BufReader::new(machine.init.stdout.take().context("no pipe")?).read_line(&mut line)?;
        ensure!(line == "ready\n", "failed to set up the namespaces");
        Ok(machine)
    }

    /// Runs a shell script as root, and accepts any exit code.
    pub(super) fn attempt(&self, script: &str) -> Result<Finished> {
        let namespaces = format!("/proc/{}/ns", self.init.id());
        let mut command = Command::new("nsenter");
        for (option, file) in [("mount", "mnt"), ("net", "net"), ("pid", "pid_for_children")] {
            command.arg(format!("--{option}={namespaces}/{file}"));
        }
        shell::finish(command.args(["sh", "-ec", script]).env_clear().env("PATH", PATH), LIMIT)
    }

    /// Runs a script that must succeed, and returns its output.
    pub(super) fn run(&self, script: &str) -> Result<String> {
        let done = self.attempt(script)?;
        ensure!(done.status.success(), "`{script}`: {}\n{}{}", done.status, done.stdout, done.stderr);
        Ok(done.stdout.trim().to_owned())
    }

    pub(super) fn expect(&self, script: &str, expected: &str) -> Result<()> {
        let output = self.run(script)?;
        ensure!(output == expected, "`{script}` printed {output:?}, not {expected:?}");
        Ok(())
    }

    /// Runs a script that must fail with this exit code and message.
    pub(super) fn refuses(&self, script: &str, code: i32, message: &str) -> Result<()> {
        let Finished { status, stderr, .. } = self.attempt(script)?;
        let is_right = status.code() == Some(code) && stderr.contains(message);
        ensure!(is_right, "`{script}` should exit with {code} and say {message:?}, but: {status}\n{stderr}");
        Ok(())
    }

    /// Repeats a script until it succeeds.
    pub(super) fn until(&self, script: &str) -> Result<()> {
        let mut last = String::new();
        let waited = wait::until(LIMIT, script, || {
            let done = self.attempt(script)?;
            last = done.stdout + &done.stderr;
            Ok(done.status.success())
        });
        waited.with_context(|| format!("the last output was {last:?}"))
    }

    /// Returns the ends of all logs.
    pub(super) fn logs(&self) -> String {
        self.attempt("tail -n 8 /run/*.log /var/log/mooseng/*.log")
            .map(|done| done.stdout)
            .unwrap_or_default()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        drop(self.init.stdin.take());
        if !wait::quietly(LIMIT, || !matches!(self.init.try_wait(), Ok(None))) {
            self.init.kill().ok();
        }
    }
}
