//! A guest with its distribution's programs on the machines' switch, and root's shell on it.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::suite::Context;
use crate::suite::kernels::guest::{Guest, Userland};
use crate::suite::kernels::systems::System;
use crate::suite::machines::Machines;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(20 * 60);

pub(super) struct GuestHost {
    name: &'static str,
    shared: PathBuf,
    emulator: Child,
}

impl GuestHost {
    /// Boots with the address 10.0.0.`number`, and with a copy of the machines' `/share`.
    pub(super) fn boot(context: &Context, machines: &Machines, system: System, number: u8) -> Result<Self> {
        let guest = Guest::prepare(context, system, Userland::Distribution)?;
        for entry in fs::read_dir(machines.share())? {
            let entry = entry?;
            fs::hard_link(entry.path(), guest.shared.join(entry.file_name()))?;
        }
        guest.set_job("serve.sh", &[&format!("10.0.0.{number}")])?;
        let console = File::create(guest.shared.join("console.log"))?;
        let mut command = machines.on_switch(&guest.emulator(), number);
        command.stdin(Stdio::null()).stdout(console.try_clone()?).stderr(console);
        let emulator = command.process_group(0).spawn().context("start the guest")?;
        Ok(Self { name: system.name, shared: guest.shared, emulator })
    }

    /// The directory that the guest has as `/share`.
    pub(super) fn share(&self) -> &Path {
        &self.shared
    }

    /// Runs a script that must succeed.
    pub(super) fn run(&self, script: &str) -> Result<()> {
        let read = |name: &str| fs::read_to_string(self.shared.join(name)).unwrap_or_default();
        let status = self.shared.join("status");
        // The guest must not start a script that is half written.
        fs::write(self.shared.join("script.new"), script)?;
        fs::rename(self.shared.join("script.new"), self.shared.join("script"))?;
        let waited = wait::until(LIMIT, "the script to end", || {
            ensure!(shell::is_alive(self.emulator.id()), "the guest has stopped:\n{}", read("console.log"));
            Ok(status.exists())
        });
        let report = || format!("{}# {script}\n{}", self.name, read("output"));
        waited.with_context(report)?;
        ensure!(read("status").trim() == "0", "{}exit code {}", report(), read("status"));
        Ok(fs::remove_file(status)?)
    }
}

impl Drop for GuestHost {
    fn drop(&mut self) {
        shell::kill_group(&mut self.emulator);
    }
}
