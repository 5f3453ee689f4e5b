//! Disposable machines on a private switch, which has no route out.
//!
//! Each has its own network, processes and root directory, with overlays of this machine's `/usr` and `/etc`. Nothing
//! that runs there changes the real ones, and all of it ends with the process that made them.

mod control_groups;
mod machine;

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

pub(super) use self::control_groups::sweep;
pub(super) use self::machine::{Init, Machine};
use super::Context;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(180);
const PATH: &str = "/run/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin";
const PROGRAMS: [&str; 8] = ["findmnt", "ip", "mount", "nsenter", "pgrep", "setpriv", "unshare", "useradd"];
/// Installs the package in `/share`. Container images tell dpkg to leave out manuals.
pub(super) const INSTALL: &str = "dpkg --no-triggers --path-include='/*' --install /share/*.deb";

pub(super) struct Machines {
    scratch: PathBuf,
    /// Holds the namespaces that contain the switch and all machines.
    rack: Child,
    all: BTreeMap<String, Machine>,
}

impl Machines {
    /// Returns why no machine can run here.
    pub(super) fn obstacle() -> Option<String> {
        if let Some(missing) = PROGRAMS.iter().find(|program| !shell::has_program(program)) {
            return Some(format!("{missing} is missing"));
        }
        if !Path::new("/sbin").is_symlink() {
            return Some("/sbin is not merged into /usr".into());
        }
        let unshared =
            shell::stdout(Command::new("unshare").args(["--mount", "--net", "--pid", "--fork", "true"]));
        unshared.is_err().then(|| "namespaces need root".into())
    }

    /// Starts the switch.
    pub(super) fn new(context: &Context) -> Result<Self> {
        let scratch = std::path::absolute(&context.scratch)?;
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation=private", "--net", "--pid", "--kill-child", "--mount-proc"]);
        command.args(["sh", "-ec", include_str!("machines/rack.sh")]).env("PATH", PATH);
        let rack = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("run unshare")?;
        let (mut machines, mut line) = (Self { scratch, rack, all: BTreeMap::new() }, String::new());
        BufReader::new(machines.rack.stdout.take().context("no pipe")?).read_line(&mut line)?;
        ensure!(line == "ready\n", "failed to set up the namespaces");
        fs::create_dir_all(machines.share())?;
        fs::set_permissions(machines.share(), fs::Permissions::from_mode(0o755))?;
        Ok(machines)
    }

    /// The directory that every machine has as `/share`.
    pub(super) fn share(&self) -> PathBuf {
        self.scratch.join("share")
    }

    /// Boots a new machine with the address 10.0.0.`number`. It replaces any other of that name.
    pub(super) fn add(&mut self, name: &str, number: u8, init: Init) -> Result<&Machine> {
        self.destroy(name)?;
        let root = tempfile::Builder::new().prefix(&format!("{name}-")).tempdir_in(&self.scratch)?.keep();
        let mut assemble = self.in_rack(&root, include_str!("machines/assemble.sh"));
        shell::stdout(assemble.arg(name).arg(number.to_string()))?;
        self.boot(name, root, init)
    }

    /// Gives a machine the interface `eth1` with this address and prefix length.
    pub(super) fn connect_to_second_switch(&self, name: &str, address: &str) -> Result<()> {
        let script = format!(
            "ip link add second-{name} up master second type veth peer name eth1 netns {name}
             ip -n {name} address add {address} dev eth1; ip -n {name} link set eth1 up"
        );
        shell::stdout(&mut self.in_rack(&self.scratch, &script)).map(drop)
    }

    /// Returns a command that runs QEMU with an interface on the switch.
    pub(super) fn on_switch(&self, emulator: &Command, number: u8) -> Command {
        let script = format!(
            "ip tuntap add tap{number} mode tap; ip link set tap{number} up master switch
             exec \"$@\" -netdev tap,id=switch,ifname=tap{number},script=no,downscript=no \
                 -device virtio-net-pci,netdev=switch,romfile=,mac=52:54:00:00:00:{number:02x}"
        );
        let mut command = self.in_rack(&self.scratch, &script);
        command.arg(emulator.get_program()).args(emulator.get_args());
        command
    }

    /// Sets a file below `/proc/sys/net` of a machine, which `systemd-nspawn` shows it read-only.
    pub(super) fn set_network_sysctl(&self, name: &str, key: &str, value: u32) -> Result<()> {
        let script = format!("nsenter --net=/run/netns/{name} sh -c 'echo {value} >/proc/sys/net/{key}'");
        shell::stdout(&mut self.in_rack(&self.scratch, &script)).map(drop)
    }

    /// Cuts a machine's power for good.
    pub(super) fn destroy(&mut self, name: &str) -> Result<()> {
        let Some(machine) = self.all.remove(name) else { return Ok(()) };
        machine.cut_power()?;
        let unplug = format!("ip link delete to-{name}; ip netns delete {name}");
        shell::stdout(&mut self.in_rack(&self.scratch, &unplug)).map(drop)
    }

    /// Shuts machines with systemd down in this order, and then boots them in the opposite one.
    pub(super) fn reboot(&mut self, names: &[&str]) -> Result<()> {
        let mut stopped = Vec::new();
        for name in names {
            let machine = self.all.remove(*name).with_context(|| format!("there is no machine {name}"))?;
            stopped.push((name, machine.shut_down()?));
        }
        stopped.into_iter().rev().try_for_each(|(name, root)| self.boot(name, root, Init::Systemd).map(drop))
    }

    fn boot(&mut self, name: &str, root: PathBuf, init: Init) -> Result<&Machine> {
        let mut script = String::new();
        if init == Init::Systemd {
            script = control_groups::create(&self.scratch)?;
        }
        let mut command =
            self.in_rack(&root, &format!("{script}exec nsenter --net=/run/netns/{name} \"$@\""));
        let machine = Machine::boot(name, root, init, &mut command)?;
        Ok(self.all.entry(name.to_owned()).or_insert(machine))
    }

    fn in_rack(&self, directory: &Path, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        for (option, file) in [("mount", "mnt"), ("net", "net"), ("pid", "pid_for_children")] {
            command.arg(format!("--{option}=/proc/{}/ns/{file}", self.rack.id()));
        }
        command.args(["env", "-C"]).arg(directory).args(["sh", "-ec", script, "sh"]);
        command.env_clear().env("PATH", PATH);
        command
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.all.keys().map(String::as_str)
    }

    pub(super) fn get(&self, name: &str) -> Result<&Machine> {
        self.all.get(name).with_context(|| format!("there is no machine {name}"))
    }

    /// Runs a script that must succeed, and returns its output. The strict umask exposes files without a mode of their
    /// own.
    pub(super) fn run(&self, name: &str, script: &str) -> Result<String> {
        self.get(name)?.run(&format!("umask 077; {script}"))
    }

    /// Runs a script that must fail for this reason.
    pub(super) fn refuse(&self, name: &str, script: &str, why: &str) -> Result<()> {
        let done = self.get(name)?.attempt(&format!("umask 077; {script}"))?;
        let is_refused = !done.status.success() && done.stderr.contains(why);
        ensure!(is_refused, "{name}# {script}: expected {why:?}, got {}: {}", done.status, done.stderr);
        Ok(())
    }

    /// Repeats a script until it succeeds.
    pub(super) fn wait_for(&self, name: &str, script: &str) -> Result<()> {
        self.get(name)?.until(script)
    }

    pub(super) fn log_tails(&self) -> String {
        self.all.values().map(Machine::log_tails).collect()
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        drop(self.rack.stdin.take());
        if !wait::quietly(LIMIT, || !matches!(self.rack.try_wait(), Ok(None))) {
            self.rack.kill().ok();
        }
        sweep(&self.scratch);
    }
}
