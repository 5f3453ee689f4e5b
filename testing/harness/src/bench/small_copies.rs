//! `bench --suite small-copies`: writes many small files through a mount, and measures the memory of real chunkservers
//! and the rate at which they replace the copies of a lost one.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::{BenchArgs, IDLE, usage};
use crate::chunks::Chunks;
use crate::cluster::{Cluster, Options};
use crate::wait;

const SERVERS: u32 = 4;
/// Just too long to be stored inline.
const FILE_BYTES: usize = 5000;
const DIRECTORY_FILES: u64 = 1000;
const LIMIT: Duration = Duration::from_secs(3600);
/// Each poll starts a process, which takes CPU time from the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The silence after which the leader replaces the copies of endangered chunks.
const REPAIR_AFTER: Duration = Duration::from_secs(8);

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let (binary, data, mount) = (args.binary(root)?, scratch.join("data"), scratch.join("mnt"));
    let options =
        Options { binary, data, mount, port_base: args.port_base, masters: 3, chunkservers: SERVERS };
    let cluster = Cluster::start(&options)?;
    measure(&cluster, if args.tiny { args.files() / 100 } else { args.files() })
        .with_context(|| cluster.log_tails())
}

fn measure(cluster: &Cluster, files: u64) -> Result<()> {
    let pids = (1..=SERVERS).map(|number| cluster.pid(&format!("chunkserver-{number}")));
    let (pids, mut mib) = (pids.collect::<Result<Vec<_>>>()?, Vec::new());
    // The first quarter also fills buffers and caches, so only the growth after it counts.
    for numbers in [0..files / 4, files / 4..files] {
        numbers.clone().try_for_each(|number| write(cluster.mount_point(), number))?;
        wait::sleep(IDLE)?;
        poll(cluster, "the files to be stored", |chunks| {
            chunks.is_at_goal() && chunks.total() == numbers.end
        })?;
        mib.push(usage::rss_mib(&pids));
    }
    let per_copy = (mib[1] - mib[0]) * f64::from(1 << 20) / (2 * (files - files / 4)) as f64;
    println!(
        "{SERVERS} chunkservers have {:.0} MiB for {} copies, {per_copy:.0} bytes per further copy",
        mib[1],
        2 * files
    );

    let (killed, mut lost) = (Instant::now(), 0);
    cluster.kill("chunkserver-1")?;
    poll(cluster, "the copies to be replaced", |chunks| {
        lost = chunks.count("endangered").max(lost);
        lost > 0 && chunks.undergoal() == Some(0)
    })?;
    let rate = lost as f64 / killed.elapsed().saturating_sub(REPAIR_AFTER).as_secs_f64();
    println!(
        "{lost} lost copies were replaced after {:.1?}: {rate:.0} a second after the first {REPAIR_AFTER:?}",
        killed.elapsed()
    );
    Ok(())
}

fn write(mount: &Path, number: u64) -> Result<()> {
    wait::check_interrupt()?;
    let directory = mount.join((number / DIRECTORY_FILES).to_string());
    if number.is_multiple_of(DIRECTORY_FILES) {
        std::fs::create_dir(&directory)?;
    }
    Ok(std::fs::write(directory.join(number.to_string()), [1; FILE_BYTES])?)
}

fn poll(cluster: &Cluster, what: &str, mut is_done: impl FnMut(&Chunks) -> bool) -> Result<()> {
    wait::until(LIMIT, what, || {
        wait::sleep(POLL_INTERVAL)?;
        Ok(is_done(&Chunks::query(cluster)?))
    })
}
