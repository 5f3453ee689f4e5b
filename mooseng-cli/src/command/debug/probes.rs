//! Runs the queries of a bundle as parallel processes under one deadline, so that no frozen daemon can hold it up.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use clap::ValueEnum as _;
use mooseng_env::{Clock as _, SystemClock};
use rustix::fs::{MemfdFlags, memfd_create};

use super::Bundle;
use crate::layout::ADMIN_KEY;
use crate::machine::Machine;
use crate::machine::service::has_systemd;
use crate::{Target, admin, output};

/// The commands whose JSON output is collected.
const QUERIES: [&str; 12] = [
    "status",
    "health",
    "events",
    "session list",
    "server list",
    "disk list",
    "chunk matrix",
    "scrub status",
    "balance status",
    "class list",
    "config list",
    "region list",
];
const OUTPUT_BYTES_MAX: u64 = 8 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running query.
struct Probe {
    name: String,
    child: Child,
    stdout: File,
    stderr: File,
}

pub(super) fn collect(bundle: &mut Bundle, target: &Target, machine: &Machine, timeout: Duration) {
    let mut commands = queries(bundle, target).unwrap_or_else(|error| {
        bundle.missed("the cluster's state", &format!("{error:#}"));
        Vec::new()
    });
    if target.data.is_none() && has_systemd(machine) {
        let mut journal = Command::new("journalctl");
        journal.args(["--no-pager", "--output=short-iso", "--lines=10000", "--unit=mooseng-*"]);
        commands.push(("logs/journal.log".into(), journal));
    }
    let mut probes = Vec::new();
    for (name, command) in commands {
        match Probe::start(name.clone(), command) {
            Ok(probe) => probes.push(probe),
            Err(error) => bundle.missed(&name, &error.to_string()),
        }
    }
    // The clock starts at zero here, so `timeout` is one deadline for all queries.
    let clock = SystemClock::default();
    for mut probe in probes {
        while matches!(probe.child.try_wait(), Ok(None)) && clock.monotonic() < timeout {
            clock.sleep(POLL_INTERVAL);
        }
        match probe.finish() {
            Ok(content) => bundle.add(probe.name, &content),
            Err(error) => bundle.missed(&probe.name, &error.to_string()),
        }
    }
}

/// Adds the cluster's status, and returns the queries. They name only the masters that have replied.
fn queries(bundle: &mut Bundle, target: &Target) -> anyhow::Result<Vec<(String, Command)>> {
    let status = admin::cluster_status(&admin::masters(target)?)?;
    bundle.add("cluster/cluster-status.json".into(), output::json_text(&status)?.as_bytes());
    let (silent, replied): (Vec<_>, Vec<_>) =
        status.masters.iter().partition(|master| master.role == "unreachable");
    for master in &silent {
        bundle.missed(&format!("the state of {}", master.name), "it does not reply");
    }
    let masters: Vec<&str> = replied.iter().map(|master| master.address.as_str()).collect();
    // The queries get their masters from the environment and have no `--data`, so they need the path of its admin key.
    let data_admin_key = match &target.data {
        Some(data) if target.master.is_empty() && target.cert_file.is_none() => Some(data.join(ADMIN_KEY)),
        _ => None,
    };
    let program = std::env::current_exe()?;
    let key_file = target.key_file.clone().or(data_admin_key);
    let query = |words: &str| {
        let mut command = Command::new(&program);
        command.args(words.split(' ')).arg("--json").env("MOOSENG_MASTER", masters.join(","));
        command.envs(key_file.iter().map(|path| ("MOOSENG_KEY_FILE", path)));
        command.envs(target.cert_file.iter().map(|path| ("MOOSENG_CERT_FILE", path)));
        command.envs(
            target
                .transport
                .to_possible_value()
                .map(|value| ("MOOSENG_TRANSPORT", value.get_name().to_owned())),
        );
        (format!("cluster/{}.json", words.replace(' ', "-")), command)
    };
    Ok(QUERIES.into_iter().map(query).collect())
}

impl Probe {
    fn start(name: String, mut command: Command) -> io::Result<Self> {
        // The output goes to files in memory, because a full pipe would block a query until its turn to be read.
        let buffer = || memfd_create("output", MemfdFlags::CLOEXEC).map(File::from);
        let stdout = buffer()?;
        let stderr = buffer()?;
        let child =
            command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?).spawn()?;
        Ok(Self { name, child, stdout, stderr })
    }

    /// Returns the output, or ends a query that still runs. An unhealthy cluster is no failure of the query.
    fn finish(&mut self) -> io::Result<Vec<u8>> {
        let Some(status) = self.child.try_wait()? else {
            self.child.kill()?;
            self.child.wait()?;
            return Err(io::Error::other("no reply in time (see --timeout)"));
        };
        let read = |mut file: &File| {
            let mut content = Vec::new();
            file.rewind()?;
            file.take(OUTPUT_BYTES_MAX).read_to_end(&mut content).map(|_| content)
        };
        let content = read(&self.stdout)?;
        // With `--json`, a command that fails prints an error report, which has the key `exit_code`.
        let is_error = serde_json::from_slice::<serde_json::Value>(&content)
            .is_ok_and(|record| record.get("exit_code").is_some());
        if is_error || (content.is_empty() && !status.success()) {
            let errors = read(&self.stderr)?;
            return Err(io::Error::other(
                String::from_utf8_lossy(&errors)
                    .lines()
                    .next_back()
                    .unwrap_or("failed")
                    .trim_start_matches("mooseng: "),
            ));
        }
        Ok(content)
    }
}
