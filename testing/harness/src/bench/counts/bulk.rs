//! Measures the cost of writing a MiB to two copies, and of reading one.
//!
//! Memory copies are derived from measurements: two per pass through a socket and one per page cache fill. The fixed
//! ones are added: one across `/dev/fuse` and, for a write, one into the piece.

use std::fs::File;
use std::io::Write as _;

use anyhow::Result;

use super::costs::Costs;
use super::{IDLE, Table};
use crate::bench::{drop_caches, stream};
use crate::cluster::Cluster;
use crate::wait;

/// Allowance for other activity on the machine: less than one extra fill or copy.
const OTHERS: f64 = 0.5;
/// Futex call limit per cold MiB, for the client and for all chunkservers together.
const FUTEXES_MAX: f64 = 4.0;
/// Cold reads: whether short-circuit reads are on, and the limit on memory copies.
const COLD: [(&str, &str, f64); 2] = [("read 1 MiB remote", "false", 4.0), ("read 1 MiB cold", "true", 2.0)];
const SMALL_WRITES: u64 = 200;
/// Bytes transferred before counting, to allocate memory and open connections.
const WARM_UP_BYTES: u64 = 192 << 20;

pub(super) fn count(table: &mut Table<'_>, cluster: &mut Cluster, mib: u64) -> Result<()> {
    let (top, bytes) = (cluster.mount_point().to_owned(), mib << 20);
    // Only root drops caches, and not every file system has direct I/O.
    let kind = rustix::fs::statfs(cluster.data())?.f_type;
    let is_exact = rustix::process::geteuid().is_root()
        && [libc::EXT4_SUPER_MAGIC, libc::XFS_SUPER_MAGIC].contains(&kind);
    if !is_exact {
        crate::skip::note("counting page cache fills needs root, and ext4 or XFS");
    }
    let copies = |table: &mut Table<'_>,
                  name: &str,
                  costs: &Costs,
                  always: f64,
                  (fills_max, copies_max): (f64, f64)| {
        let fills = costs.cached_mib.max(0.0);
        let copies = always + fills + 2.0 * costs.looped_mib;
        println!("{:<18} {copies:>6.2} memory copies, {fills:.2} page cache fills", "");
        if is_exact {
            table.limit(name, "page cache fills", fills, fills_max + OTHERS);
            table.limit(name, "memory copies", copies, copies_max + OTHERS);
        }
    };
    let mut small = File::create(top.join("small writes"))?;
    table.count("write 4 KiB", cluster, || {
        (0..SMALL_WRITES).try_for_each(|_| small.write_all(&[1; 4096]))?;
        Ok(SMALL_WRITES)
    })?;
    drop(small);
    let (warm_up, paths) = (top.join("warm-up"), COLD.map(|(name, ..)| top.join(name)));
    stream::write(&warm_up, WARM_UP_BYTES)?;
    stream::write(&paths[0], bytes)?;
    let costs = table.count("write 1 MiB", cluster, || Ok(stream::write(&paths[1], bytes)?.operations))?;
    copies(table, "write 1 MiB", &costs, 2.0, (0.0, 6.0));
    // Recently written data takes a different read path.
    wait::sleep(IDLE)?;
    for ((name, local_reads, copies_max), path) in COLD.into_iter().zip(&paths) {
        cluster.remount_with("local_reads", local_reads)?;
        rustix::fs::sync();
        drop_caches();
        if table.is_full {
            crate::bench::touch_memory();
        }
        stream::read(&warm_up, WARM_UP_BYTES)?;
        let costs = table.count(name, cluster, || Ok(stream::read(path, bytes)?.operations))?;
        copies(table, name, &costs, 1.0, (1.0, copies_max));
        if table.is_full {
            let [client, _, _, servers] = costs.components;
            table.limit(name, "futex calls", client.futexes.max(servers.futexes), FUTEXES_MAX);
        }
    }
    // The second read within a minute fills the page cache with the copies.
    for _ in 0..2 {
        drop_caches();
        stream::read(&warm_up, WARM_UP_BYTES)?;
    }
    cluster.remount()?;
    table
        .count("read 1 MiB warm", cluster, || Ok(stream::read(&warm_up, WARM_UP_BYTES)?.operations))
        .map(drop)
}
