//! Machines made of namespaces, each with its own network, host name, processes, `/etc`, `/var/lib`, `/var/log`, `/run`
//! and `/mnt`. Nothing of them is visible on the host, and they end with the process that made them.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::{Context, LIMIT};
use crate::{shell, wait};

const PATH: &str = "/run/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The first process of a machine, with the machine's name as `$0`. It ends when its input does. Inherited FUSE mounts
/// are dropped, because they would keep the mounts of other suites alive.
const BOOT: &str = r#"
    mkdir -p "$0/lib" "$0/log" "$0/mnt"
    mount -n -t tmpfs -o mode=755 tmpfs /run
    mkdir -m 755 /run/bin /run/etc /run/work
    touch /run/bin/mooseng
    mount -n -c --bind mooseng /run/bin/mooseng
    mount -n -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work overlay /etc
    chmod 755 "$0/lib" "$0/log"
    mount -n -c --bind "$0/lib" /var/lib
    mount -n -c --bind "$0/log" /var/log
    mount -n -c --bind "$0/mnt" /mnt
    umount -n -a -l -i -c -t fuse,fuse.mooseng || true
    rm -rf /etc/mooseng
    sed -i /^mooseng:/d /etc/passwd /etc/group
    echo "$0" > /proc/sys/kernel/hostname
    ip link set lo up
    echo ready
    exec cat
"#;

/// Machines on one switch. The n-th has the address 10.0.0.n.
pub(super) struct Machines {
    dir: PathBuf,
    all: Vec<(&'static str, Child)>,
}

impl Machines {
    pub(super) fn start(context: &Context, names: &[&'static str]) -> Result<Self> {
        let mut machines = Self { dir: context.scratch.join("machines"), all: Vec::new() };
        fs::create_dir_all(&machines.dir)?;
        let binary = machines.dir.join("mooseng");
        fs::hard_link(&context.binary, &binary).or_else(|_| fs::copy(&context.binary, &binary).map(drop))?;
        let switch = machines.boot("switch")?;
        machines.run("switch", "ip link add bridge0 up type bridge")?;
        for (number, name) in (1..).zip(names) {
            let pid = machines.boot(name)?;
            let cable =
                format!("link add port{number} up master bridge0 type veth peer name eth0 netns {pid}");
            let mut command = Command::new("nsenter");
            command
                .env("PATH", PATH)
                .arg(format!("--net=/proc/{switch}/ns/net"))
                .arg("ip")
                .args(cable.split(' '));
            shell::stdout(&mut command)?;
            machines.run(name, &format!("ip addr add 10.0.0.{number}/24 dev eth0 && ip link set eth0 up"))?;
        }
        Ok(machines)
    }

    fn boot(&mut self, name: &'static str) -> Result<u32> {
        let mut command = Command::new("unshare");
        command.args([
            "--net",
            "--uts",
            "--pid",
            "--mount",
            "--propagation=private",
            "--mount-proc",
            "--kill-child",
        ]);
        command.args(["sh", "-ec", BOOT, name]).env("PATH", PATH).current_dir(&self.dir);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("run unshare")?;
        let (pid, output, mut line) = (child.id(), child.stdout.take(), String::new());
        self.all.push((name, child));
        BufReader::new(output.context("no output")?).read_line(&mut line)?;
        ensure!(line == "ready\n", "{name} did not boot");
        Ok(pid)
    }

    /// A root shell on a machine, with an empty environment and a strict umask.
    fn shell(&self, machine: &str, line: &str) -> Result<Command> {
        let found = self.all.iter().find(|(name, _)| *name == machine);
        let pid = found.with_context(|| format!("there is no machine {machine}"))?.1.id();
        let mut command = Command::new("nsenter");
        command.env_clear().env("PATH", PATH).args([
            "--target",
            &pid.to_string(),
            "--net",
            "--uts",
            "--mount",
        ]);
        command.arg(format!("--pid=/proc/{pid}/ns/pid_for_children"));
        command.args(["sh", "-c", &format!("umask 077; cd /run; {line}")]);
        Ok(command)
    }

    /// Runs a command line that must succeed, and returns its output.
    pub(super) fn run(&self, machine: &str, line: &str) -> Result<String> {
        shell::stdout_within(&mut self.shell(machine, line)?, LIMIT).with_context(|| format!("on {machine}"))
    }

    /// Runs a command line that must fail for this reason.
    pub(super) fn refuse(&self, machine: &str, line: &str, why: &str) -> Result<()> {
        let done = shell::finish(&mut self.shell(machine, line)?, LIMIT)?;
        let is_refused = !done.status.success() && done.stderr.contains(why);
        ensure!(is_refused, "{machine}# {line}: expected {why:?}, got {}: {}", done.status, done.stderr);
        Ok(())
    }

    /// Repeats a command line until it succeeds.
    pub(super) fn wait_for(&self, machine: &str, line: &str) -> Result<()> {
        let waited = wait::until(LIMIT, line, || Ok(self.run(machine, line).is_ok()));
        waited.or_else(|_| self.run(machine, line).map(drop))
    }

    /// Writes an executable file on a machine.
    pub(super) fn put(&self, machine: &str, path: &str, content: &str) -> Result<()> {
        let mut command =
            self.shell(machine, r#"mkdir -p "${0%/*}" && printf %s "$1" > "$0" && chmod 755 "$0""#)?;
        shell::stdout(command.args([path, content])).map(drop)
    }

    pub(super) fn log_tails(&self) -> String {
        let tail = |(name, _): &(&str, Child)| {
            let logs =
                self.run(name, "find /var/log -name '*.log' -exec tail -v -n 8 {} +").unwrap_or_default();
            format!("--- {name}\n{logs}")
        };
        self.all.iter().map(tail).collect()
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for (_, child) in &mut self.all {
            // Waiting closes its input. With the first process, the kernel ends all others of the machine.
            child.wait().ok();
        }
    }
}
