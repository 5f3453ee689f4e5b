//! The sync rate of the disk below all targets. Ratios to a peer that does not sync depend on it.

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;

const TIME: Duration = Duration::from_secs(1);

/// Prints how often a file in the directory can be extended by 4 KiB and synced.
pub(super) fn print_sync_rate(directory: &Path) -> Result<()> {
    let (mut file, start, mut syncs) = (tempfile::tempfile_in(directory)?, Instant::now(), 0.0);
    while start.elapsed() < TIME {
        file.write_all(&[1; 4096]).and_then(|()| file.sync_data())?;
        syncs += 1.0;
    }
    println!("disk: {:.0} appends of 4 KiB with fdatasync per second", syncs / start.elapsed().as_secs_f64());
    Ok(())
}
