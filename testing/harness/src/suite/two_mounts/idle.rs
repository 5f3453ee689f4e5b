//! Checks the first file that a mount opens after its read leases have expired.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::wait;

/// Longer than the leader honours read leases, and shorter than the interval of an idle client's keep-alives.
const PAUSE: Duration = Duration::from_millis(2650);
const OLD: [u8; 9000] = [0; 9000];

/// The reader sees each synced change of the writer at once, whether it has opened or created the file.
pub(super) fn opened_after_a_pause(cluster: &Cluster, writer: &Path) -> Result<()> {
    fs::write(writer.join("idle-opened"), OLD)?;
    for name in ["idle-opened", "idle-created"] {
        let reader = ExtraMount::start(cluster, name, "")?;
        wait::sleep(PAUSE)?;
        let mut options = File::options();
        let read = options.read(true).write(true).create(true).open(reader.point().join(name))?;
        read.write_all_at(&OLD, 0)?;
        read.sync_data()?;
        let (written, mut seen) = (options.open(writer.join(name))?, [0]);
        for byte in 1..10 {
            read.read_exact_at(&mut seen, 0)?;
            ensure!(seen == [byte - 1], "{name}: the reader sees write {} after write {}", seen[0], byte - 1);
            written.write_all_at(&[byte], 0)?;
            written.sync_data()?;
        }
        drop(read);
        reader.stop()?;
    }
    Ok(())
}
