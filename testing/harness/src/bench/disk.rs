//! The disk below all targets: its requests, and its sync rate, on which ratios to a peer that does not sync depend.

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

/// The requests that a block device has completed, for all processes.
#[derive(Clone, Copy)]
pub(super) struct Requests {
    pub(super) reads: Traffic,
    pub(super) writes: Traffic,
}

/// The requests of one direction.
#[derive(Clone, Copy)]
pub(super) struct Traffic {
    requests: u64,
    /// Of 512 bytes, on every device.
    sectors: u64,
}

impl Requests {
    /// Returns the counters of the directory's device, if it has one.
    pub(super) fn below(directory: &Path) -> Option<Self> {
        let device = rustix::fs::stat(directory).ok()?.st_dev;
        let path = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
        let text = std::fs::read_to_string(path).ok()?;
        let field = |index: usize| text.split_whitespace().nth(index)?.parse::<u64>().ok();
        Some(Self {
            reads: Traffic { requests: field(0)?, sectors: field(2)? },
            writes: Traffic { requests: field(4)?, sectors: field(6)? },
        })
    }
}

impl Traffic {
    pub(super) fn mean_kib_since(self, earlier: Self) -> f64 {
        let requests = self.requests.saturating_sub(earlier.requests).max(1);
        self.sectors.saturating_sub(earlier.sectors) as f64 / 2.0 / requests as f64
    }
}
