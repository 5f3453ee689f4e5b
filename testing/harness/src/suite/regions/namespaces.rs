//! A network namespace for each region, joined pairwise by wires that delay every packet (Debian's `wirefilter`).
//!
//! Each wire ends with its standard input, so a killed run leaves nothing behind.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::network::Namespace;
use crate::regions::{REGIONS, number, others};
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(20);

pub(super) struct Namespaces {
    /// In the order of [`REGIONS`].
    regions: Vec<Namespace>,
    wires: Vec<Child>,
}

impl Namespaces {
    /// Fails without the necessary privileges.
    pub(super) fn create() -> Result<Self> {
        let mut regions = Vec::new();
        for region in REGIONS {
            let namespace = Namespace::create()?;
            namespace.run(&format!("ip address add {}/32 dev lo", Self::address(region)))?;
            regions.push(namespace);
        }
        Ok(Self { regions, wires: Vec::new() })
    }

    /// Lays the wires. The device that leads to a region has its name.
    pub(super) fn connect(mut self, rtt: Duration) -> Result<Self> {
        for one in REGIONS {
            let other = others(one)[0];
            let plug = |from, to| {
                format!("nsenter --net={} vde_plug tap://{to}", self.namespace(from).path().display())
            };
            let (left, right, delay) = (plug(one, other), plug(other, one), rtt.as_millis() / 2);
            let script =
                format!("dpipe {left} = wirefilter -d {delay} = {right} </dev/null & read end; kill $!");
            self.lay_wire(Command::new("sh").args(["-c", &script]))?;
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
        self.namespace(region).command(program)
    }

    /// Cuts or restores one direction. Frames to a wrong hardware address vanish without an error.
    pub(super) fn set_cut(&self, from: &str, to: &str, cut: bool) -> Result<()> {
        let (address, hardware) = (Self::address(to), hardware_address(if cut { 0 } else { number(to) }));
        self.ip(from, &format!("neighbour replace {address} lladdr {hardware} dev {to} nud permanent"))
    }

    fn namespace(&self, region: &str) -> &Namespace {
        &self.regions[number(region) - 1]
    }

    fn ip(&self, region: &str, args: &str) -> Result<()> {
        self.namespace(region).run(&format!("ip {args}"))
    }

    fn lay_wire(&mut self, command: &mut Command) -> Result<()> {
        command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        self.wires.push(command.spawn().with_context(|| format!("start {}", shell::describe(command)))?);
        Ok(())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for child in &mut self.wires {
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
