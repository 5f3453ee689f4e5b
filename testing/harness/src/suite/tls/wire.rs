//! What the network sees, and what it can change, with a proxy on every link.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::SeqCst;

use anyhow::{Result, ensure};

use super::proxy::{MARKER, Proxy};
use super::{Bed, all, expect_content};
use crate::suite::testbed::write_synced;
use crate::suite::upgrade::servers;

/// How far a server's own port is from the one that it announces.
const PORT_SHIFT: u16 = 7;
const FLIPS: u64 = 2;

type Proxies = BTreeMap<String, Proxy>;

pub(super) fn run(bed: &mut Bed<'_>) -> Result<()> {
    let proxies = insert_proxies(bed)?;
    let content = MARKER.repeat(60_000).into_bytes();
    let markers =
        |kind| all(kind).iter().map(|name| proxies[name].traffic.markers.load(SeqCst)).collect::<Vec<_>>();
    write_synced(&bed.mounted(MARKER), &content)?;
    bed.cluster.remount_with("local_reads", "false")?;
    expect_content(&bed.mounted(MARKER), &content)?;
    bed.cluster.admin(&["file", "info", &bed.mounted(MARKER).to_string_lossy()])?;
    let forwarded: u64 = proxies.values().map(|proxy| proxy.traffic.bytes.load(SeqCst)).sum();
    ensure!(forwarded > 3 * content.len() as u64, "two copies and a read took only {forwarded} bytes");
    ensure!([markers("master"), markers("chunkserver")] == [[0; 3]; 2], "a name or content is on the wire");

    altered_bytes(bed, &proxies, &content)?;

    // Without encryption the same check finds both.
    bed.cluster.admin(&["tls", "plaintext", "add"])?;
    bed.cluster.remount()?;
    write_synced(&bed.mounted(&format!("{MARKER}-plain")), &content)?;
    for kind in ["master", "chunkserver"] {
        ensure!(markers(kind).iter().any(|count| *count > 0), "no plaintext reached a {kind}");
    }
    bed.cluster.admin(&["tls", "plaintext", "remove"])?;
    let before = [markers("master"), markers("chunkserver")];
    write_synced(&bed.mounted(&format!("{MARKER}-again")), &content)?;
    ensure!([markers("master"), markers("chunkserver")] == before, "a plaintext connection is still in use");
    Ok(())
}

/// Moves each server to another port, and puts a proxy at the address that it announces.
fn insert_proxies(bed: &mut Bed<'_>) -> Result<Proxies> {
    let mut proxies = Proxies::new();
    for name in servers() {
        let announced: SocketAddr = bed.address(&name)?.parse()?;
        let own = SocketAddr::new(announced.ip(), announced.port() + PORT_SHIFT);
        let config = bed.cluster.config(&name);
        let moved = format!("listen = \"{own}\"\nadvertise = \"{announced}\"");
        fs::write(
            &config,
            fs::read_to_string(&config)?.replace(&format!("listen = \"{announced}\""), &moved),
        )?;
        bed.cluster.kill(&name)?;
        proxies.insert(name, Proxy::start(announced, own)?);
    }
    bed.restart_servers()?;
    bed.wait_for_status("servers  3 of 3 up")?;
    Ok(proxies)
}

/// Flips bits on the way to each chunkserver. They are counted, and the writes arrive intact.
fn altered_bytes(bed: &mut Bed<'_>, proxies: &Proxies, content: &[u8]) -> Result<()> {
    let chunkservers = all("chunkserver");
    chunkservers.iter().for_each(|name| proxies[name].traffic.flips.store(FLIPS, SeqCst));
    let files = ["a", "b", "c"].map(|name| bed.mounted(name));
    files.iter().try_for_each(|file| write_synced(file, content))?;
    let flipped: u64 =
        chunkservers.iter().map(|name| FLIPS - proxies[name].traffic.flips.swap(0, SeqCst)).sum();
    let counted = bed.count(&chunkservers, &["mooseng_tls_bad_records_total"])?;
    // A connection ends at its first bad record, so it may hide a second.
    ensure!((1..=flipped).contains(&counted), "{flipped} bits were flipped, and {counted} records counted");
    bed.cluster.remount()?;
    files.iter().try_for_each(|file| expect_content(file, content))?;
    bed.cluster.admin_eventually(&["fsck"])
}
