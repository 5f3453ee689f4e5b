//! What `mooseng status` says while data moves apart, and while it is repaired.

use std::fs;

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::{HEAL_LIMIT, QUERY_LIMIT};
use crate::cluster::{Cluster, Options};
use crate::random::Random;
use crate::suite::Context;
use crate::{shell, wait};

const FILES: usize = 36;
/// Too large to be packed.
const FILE_BYTES: usize = 1200 << 10;
/// The server that gets a host of its own.
const MOVING: &str = "chunkserver-3";
/// Its transfers outlast the checks, however busy the machine is.
const SLOW_BYTES_PER_S: &str = "20000";

pub(super) fn check(context: &Context) -> Result<()> {
    let mut cluster = Cluster::start(&Options { masters: 1, ..context.options_for(1) })?;
    let content = Random::seeded(1).bytes(FILE_BYTES);
    for number in 0..FILES {
        fs::write(cluster.mount_point().join(number.to_string()), &content)?;
    }
    // Leases end with the mount.
    cluster.remount()?;
    await_status(&cluster, "one machine to count as safe", |status| status["safety"] == "safe")?;

    cluster.replace(MOVING, |cluster| {
        cluster.change_host(MOVING, "127.0.0.1", "127.0.0.3")?;
        cluster.set_key(MOVING, "fetch_bytes_per_s", SLOW_BYTES_PER_S)
    })?;
    await_status(&cluster, "a warning of data on one host", |status| {
        status["safety"] == "degraded" && status["summary"].to_string().contains("host")
    })?;

    cluster.kill("chunkserver-1")?;
    await_status(&cluster, "an estimate of the repair", |status| {
        status["repair_left_s"].is_u64()
            && status["activity"].to_string().contains("full redundancy in about")
    })?;

    cluster.restart("chunkserver-1")?;
    cluster.replace(MOVING, |cluster| cluster.set_key(MOVING, "fetch_bytes_per_s", "0"))?;
    await_status(&cluster, "the data to be safe on two hosts", |status| {
        status["safety"] == "safe" && status["repair_left_s"].is_null()
    })?;
    cluster.stop()
}

fn await_status(cluster: &Cluster, what: &str, is_expected: impl Fn(&Value) -> bool) -> Result<()> {
    let mut status = Value::Null;
    let waited = wait::until(HEAL_LIMIT, what, || {
        // The exit code is not 0 while data is at risk.
        let done = shell::finish(&mut cluster.mooseng(&["status", "--json"]), QUERY_LIMIT)?;
        status = serde_json::from_str(&done.stdout).with_context(|| done.stderr.clone())?;
        Ok(is_expected(&status))
    });
    waited.with_context(|| format!("last status: {status}\n{}", cluster.log_tails()))
}
