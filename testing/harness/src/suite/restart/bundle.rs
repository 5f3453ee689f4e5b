//! Checks that a debug bundle is complete while the leader is frozen, and that it holds no secret.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;

use super::{Context, LIMIT};
use crate::cluster::Cluster;
use crate::shell;
use crate::status::Status;

pub(super) fn check(context: &Context, cluster: &Cluster) -> Result<()> {
    let secrets = plant_secrets(cluster)?;
    let leader = Status::query(cluster.mooseng(&[]))?.leader.context("no leader")?;
    let (pid, archive) = (cluster.pid(&leader)?, context.scratch.join("bundle.tar.gz"));
    shell::signal(pid, Signal::STOP);
    let started = Instant::now();
    // The long timeout is for loaded machines. A query that waited for the frozen master would still be reported.
    let mut command = cluster.mooseng(&["debug", "bundle", "--json", "--timeout", "40s", "--output"]);
    let manifest = shell::stdout_within(command.arg(&archive), LIMIT);
    shell::signal(pid, Signal::CONT);
    println!("restart: the bundle took {} ms with a frozen leader", started.elapsed().as_millis());

    let manifest: Value = serde_json::from_str(&manifest?)?;
    let wanted = Value::from([format!("the state of {leader}: it does not reply")]);
    ensure!(manifest["problems"] == wanted, "the bundle is incomplete: {}", manifest["problems"]);
    ensure!(fs::metadata(&archive)?.permissions().mode() & 0o777 == 0o600, "others can read the bundle");
    let extract = |name: &str| {
        shell::stdout(Command::new("tar").arg("-xzOf").arg(&archive).arg(format!("mooseng-debug{name}")))
    };
    let all = extract("")?.to_lowercase();
    ensure!(!secrets.iter().any(|secret| all.contains(&secret.to_lowercase())), "the bundle holds a secret");
    for (name, text) in [
        ("/logs/chunkserver-1.log", "pasted [redacted]"),
        ("/config/master-1.toml", "# pasted [redacted]"),
        ("/cluster/health.json", "MASTER_DOWN"),
        ("/cluster/disk-list.json", "chunkserver-3"),
        ("/system/processes", "T (stopped)"),
    ] {
        ensure!(extract(name)?.contains(text), "{name} lacks {text:?}");
    }
    Ok(())
}

/// Pastes every kind of secret into a log and a configuration, as a careless operator might. Returns the secrets.
fn plant_secrets(cluster: &Cluster) -> Result<Vec<String>> {
    let key = |name: &str| fs::read_to_string(cluster.data().join(name));
    let token = |noun: &str| shell::stdout(&mut cluster.mooseng(&[noun, "token"]));
    let texts =
        [key("cluster.key")?, key("admin.key")?, key("client.key")?, token("cluster")?, token("grpc")?];
    for path in [cluster.data().join("log/chunkserver-1.log"), cluster.config("master-1")] {
        let mut file = File::options().append(true).open(path)?;
        texts.iter().try_for_each(|text| writeln!(file, "# pasted {}", text.trim()))?;
    }
    // The longest run of letters and digits is the secret part of each.
    let secret = |text: &String| {
        text.split(|letter: char| !letter.is_ascii_alphanumeric())
            .max_by_key(|run| run.len())
            .map(str::to_owned)
    };
    Ok(texts.iter().filter_map(secret).collect())
}
