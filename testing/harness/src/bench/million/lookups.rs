//! Measures the leader's lookup latency, for a working set that fits its cache and for all objects.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::masters::Masters;
use crate::bench::wire;
use crate::shell;
use crate::status::{CachedTable, Status};

/// Each master's cache of metadata.
const CACHE: &str = "256MiB";
/// Number of objects whose attributes fit in the cache.
const WORKING_SET: u64 = 300_000;
const CALLERS: [u32; 2] = [1, 16];
/// Long enough for 16 callers to have the whole working set in memory, and then to be measured.
const SECONDS: [u32; 2] = [20, 5];
const LIMIT: Duration = Duration::from_secs(60);

/// Measures lookups over `objects` objects, of which `first` is among the first.
pub(super) fn measure(masters: &Masters, load: &Path, first: u64, objects: u64) -> Result<()> {
    shell::stdout_within(masters.mooseng().args(["config", "set", "cache_bytes", CACHE]), LIMIT)?;
    println!("attribute lookups, {CACHE} of cache:");
    for (what, count) in [("working set", WORKING_SET.min(objects)), ("all objects", objects)] {
        query(masters, load, CALLERS[1], first, count, SECONDS[0])?;
        for callers in CALLERS {
            let before = attributes(masters)?;
            let output = query(masters, load, callers, first, count, SECONDS[1])?;
            let after = attributes(masters)?;
            let (hits, misses) = (after.hits - before.hits, after.misses - before.misses);
            let [operations, seconds, p50, p99] =
                ["operations=", "seconds=", "p50_us=", "p99_us="].map(|key| wire::value(&output, key));
            println!(
                "  {what}, {count}: {callers} callers {:.0}/s, p50 {:.0} us, p99 {:.0} us; {:.1} % from the cache, {:.1} us for each of the others",
                operations? / seconds?,
                p50?,
                p99?,
                100.0 * hits as f64 / (hits + misses).max(1) as f64,
                (after.load_us - before.load_us) as f64 / misses.max(1) as f64
            );
        }
    }
    Ok(())
}

fn query(
    masters: &Masters,
    load: &Path,
    callers: u32,
    first: u64,
    count: u64,
    seconds: u32,
) -> Result<String> {
    let mut command = Command::new(load);
    command.arg(masters.client_key()).arg(masters.addresses());
    command.args([callers.into(), first, count, seconds.into()].map(|number: u64| number.to_string()));
    shell::stdout_within(&mut command, LIMIT).with_context(|| masters.log_tails())
}

/// Returns the leader's attribute cache statistics.
fn attributes(masters: &Masters) -> Result<CachedTable> {
    let status = Status::query(masters.mooseng())?;
    let leader = status.masters.into_iter().find(|master| master.role == "leader").context("no leader")?;
    leader
        .cache
        .into_iter()
        .find(|table| table.table == "inodes")
        .context("the leader reports no inode cache")
}
