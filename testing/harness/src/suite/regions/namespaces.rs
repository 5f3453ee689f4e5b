//! A network namespace for each region, joined pairwise by wires that delay every packet (Debian's `wirefilter`).
//!
//! The namespaces have no names and no device outside them. Each helper process ends with its standard input, so a killed
//! run leaves nothing behind.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::regions::{REGIONS, number, others};
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(20);

pub(super) struct Namespaces {
    /// First one process that holds each region's namespace, then the wires.
    children: Vec<Child>,
}

impl Namespaces {
    /// Fails without the necessary privileges.
    pub(super) fn create() -> Result<Self> {
        let (mut namespaces, own) = (Self { children: Vec::new() }, fs::read_link("/proc/self/ns/net")?);
        for region in REGIONS {
            let holder = namespaces.spawn(Command::new("unshare").args(["--net", "cat"]))?;
            wait::until(LIMIT, "a network namespace", || {
                ensure!(holder.try_wait()?.is_none(), "`unshare --net` failed");
                Ok(fs::read_link(format!("/proc/{}/ns/net", holder.id())).is_ok_and(|net| net != own))
            })?;
            namespaces.ip(region, "link set lo up")?;
            namespaces.ip(region, &format!("address add {}/32 dev lo", Self::address(region)))?;
        }
        Ok(namespaces)
    }

    /// Lays the wires. The device that leads to a region has its name.
    pub(super) fn connect(mut self, rtt: Duration) -> Result<Self> {
        for one in REGIONS {
            let other = others(one)[0];
            let plug = |from, to| format!("nsenter {} vde_plug tap://{to}", self.option(from));
            let (left, right, delay) = (plug(one, other), plug(other, one), rtt.as_millis() / 2);
            let script =
                format!("dpipe {left} = wirefilter -d {delay} = {right} </dev/null & read end; kill $!");
            self.spawn(Command::new("sh").args(["-c", &script]))?;
            for (from, to) in [(one, other), (other, one)] {
                let up = format!("link set {to} address {} up", hardware_address(number(from)));
                wait::until(LIMIT, "a wire", || Ok(self.ip(from, &up).is_ok()))?;
                self.ip(
                    from,
                    &format!("route add {} dev {to} src {}", Self::address(to), Self::address(from)),
                )?;
                self.set_cut(from, to, false)?;
            }
        }
        Ok(self)
    }

    /// Limits each direction of each wire to a rate, in the notation of `tc`.
    pub(super) fn limit(self, rate: &str) -> Result<Self> {
        for (from, to) in REGIONS.into_iter().flat_map(|from| others(from).map(|to| (from, to))) {
            let args = format!("qdisc add dev {to} root tbf rate {rate} burst 32k latency 100ms");
            shell::stdout_within(self.command(from, "tc").args(args.split(' ')), LIMIT)?;
        }
        Ok(self)
    }

    pub(super) fn address(region: &str) -> String {
        format!("10.78.{}.1", number(region))
    }

    /// A command that runs `program` in a region. The process is the program itself, with its pid.
    pub(super) fn command(&self, region: &str, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(self.option(region)).arg("--").arg(program);
        command
    }

    /// Cuts or restores one direction. Frames to a wrong hardware address vanish without an error.
    pub(super) fn set_cut(&self, from: &str, to: &str, cut: bool) -> Result<()> {
        let (address, hardware) = (Self::address(to), hardware_address(if cut { 0 } else { number(to) }));
        self.ip(from, &format!("neighbour replace {address} lladdr {hardware} dev {to} nud permanent"))
    }

    fn option(&self, region: &str) -> String {
        format!("--net=/proc/{}/ns/net", self.children[number(region) - 1].id())
    }

    fn ip(&self, region: &str, args: &str) -> Result<()> {
        shell::stdout_within(self.command(region, "ip").args(args.split(' ')), LIMIT).map(drop)
    }

    fn spawn(&mut self, command: &mut Command) -> Result<&mut Child> {
        command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        self.children.push(command.spawn().with_context(|| format!("start {}", shell::describe(command)))?);
        self.children.last_mut().context("no child")
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for child in self.children.iter_mut().rev() {
            drop(child.stdin.take());
            if !wait::quietly(LIMIT, || !matches!(child.try_wait(), Ok(None))) {
                shell::kill_group(child);
            }
        }
    }
}

fn hardware_address(number: usize) -> String {
    format!("02:00:00:00:00:{number:02x}")
}
