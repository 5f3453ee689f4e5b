//! Certificates, the CA and the mode change while the cluster serves.

use std::fs;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};

use super::{Bed, expect_content, wait_until_after};
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::suite::load::Load;
use crate::suite::testbed::{LIMIT, write_synced};
use crate::suite::upgrade::{bootstrap_at_version, servers};
use crate::{shell, wait};

const LIFETIME_S: u64 = 8;
/// The last format version without certificates.
const BEFORE_TLS: u32 = 17;
/// The operations that the load must complete in each state.
const OPERATIONS: u64 = 10;

fn daemons() -> impl Iterator<Item = String> {
    servers().chain(["mount".to_owned()])
}

/// Waits until the load has made progress, and fails if it has seen an error.
fn progress(load: &mut Load) -> Result<()> {
    let wanted = load.acknowledged() + OPERATIONS;
    wait::until(LIMIT, "the load to progress", || load.check().map(|()| load.acknowledged() >= wanted))
}

/// Every daemon outlives a short certificate under load. Then all certificates expire while the cluster is stopped.
pub(super) fn renewal(bed: &mut Bed<'_>) -> Result<()> {
    let (pids, mut load) = (bed.cluster.serving_pids(), bed.load()?);
    let old = bed.wait_for("master-1", |_| true)?.authority;
    bed.cluster.admin(&["config", "set", "certificate_lifetime", &format!("{LIFETIME_S}s")])?;
    // A new CA makes every node replace its long-lived certificate.
    bed.cluster.admin(&["cert", "ca", "rotate"])?;
    let first =
        daemons().map(|name| bed.wait_for(&name, |it| it.authority != old)).collect::<Result<Vec<_>>>()?;
    for first in &first {
        let expiry = first.issued_ns + i64::try_from(Duration::from_secs(LIFETIME_S).as_nanos())?;
        bed.wait_for(&first.name, |it| it.id == first.id && it.issued_ns >= expiry)?;
    }
    progress(&mut load)?;
    load.finish()?;
    ensure!(bed.cluster.serving_pids() == pids, "a daemon has restarted");

    let content = Random::seeded(bed.seed).bytes(300_000);
    write_synced(&bed.mounted("before"), &content)?;
    bed.cluster.stop()?;
    wait_until_after(SystemTime::now() + Duration::from_secs(LIFETIME_S + 1))?;
    bed.cluster.launch()?;
    expect_content(&bed.mounted("before"), &content)?;
    write_synced(&bed.mounted("after"), &content)?;
    // The nodes keep their ids.
    first
        .iter()
        .try_for_each(|first| bed.wait_for(&first.name, |it| it.id == first.id && it.connected).map(drop))
}

/// Rotates to the operator's CA while a master, a chunkserver and a client are offline, and retires the old one.
pub(super) fn authority(bed: &mut Bed<'_>) -> Result<()> {
    const OFFLINE: [&str; 2] = ["master-3", "chunkserver-3"];
    let (laptop, forgotten) = (bed.issue("laptop", "client", &[])?, bed.issue("forgotten", "admin", &[])?);
    let old = bed.wait_for("laptop", |_| true)?.authority;
    let (ca, key) = bed.openssl_ca("operator")?;
    let mut load = bed.load()?;
    OFFLINE.iter().try_for_each(|name| bed.cluster.stop_one(name))?;
    bed.cluster.admin(&["cert", "ca", "rotate", "--cert", &ca, "--key", &key, "--timeout", "0"])?;
    bed.wait_for("mount", |it| it.authority != old)?;
    progress(&mut load)?;
    OFFLINE.iter().try_for_each(|name| bed.cluster.restart(name))?;
    // It has no shared key, and knows only the old CA.
    let mount = ExtraMount::start_with_certificate(&bed.cluster, "laptop", &laptop)?;
    for name in daemons().chain(["laptop".to_owned()]) {
        bed.wait_for(&name, |it| it.authority != old)?;
    }
    bed.cluster.refuses(&["cert", "ca", "retire", "--yes"], "--force")?;
    bed.cluster.admin(&["cert", "ca", "retire", "--yes", "--force"])?;
    bed.cluster.refuses(&["cert", "list", "--cert-file", &forgotten], "CA")?;
    shell::stdout(Command::new("openssl").args(["verify", "-CAfile", &ca, &laptop]))?;
    let content = Random::seeded(bed.seed).bytes(300_000);
    write_synced(&mount.point().join("after"), &content)?;
    expect_content(&bed.mounted("after"), &content)?;
    progress(&mut load)?;
    load.finish()?;
    mount.stop()
}

/// A cluster from before TLS goes through all modes while a mount writes.
pub(super) fn switch(bed: &mut Bed<'_>) -> Result<()> {
    let names = bootstrap_at_version(&mut bed.cluster, BEFORE_TLS)?;
    bed.cluster.stop()?;
    for config in names.iter().map(|name| bed.cluster.config(name)) {
        fs::write(&config, fs::read_to_string(&config)?.replace(&format!("level_max = {BEFORE_TLS}\n"), ""))?;
    }
    bed.cluster.launch()?;
    bed.wait_for_status(&format!("format version {BEFORE_TLS}, TLS off"))?;
    let (pids, mut load) = (bed.cluster.serving_pids(), bed.load()?);
    progress(&mut load)?;
    bed.cluster.admin_eventually(&["cluster", "upgrade"])?;
    for mode in ["off", "optional", "required"] {
        bed.cluster.admin_eventually(&["tls", "set", mode])?;
        bed.wait_for_status(&format!("TLS {mode}"))?;
        progress(&mut load)?;
    }
    daemons().try_for_each(|name| bed.wait_for(&name, |it| it.connected).map(drop))?;
    load.finish()?;
    ensure!(bed.cluster.serving_pids() == pids, "a daemon has restarted");
    Ok(())
}
