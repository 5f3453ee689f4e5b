//! The step that writes a stream, whose pieces are in flight in two chunks at once.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use mooseng_types::CHUNK_SIZE;
use rustix::fs::OFlags;

use super::access::Via;
use super::run::{Run, Weather};
use super::state;
use super::swarm::Element;
use crate::wait;

const NAME: &str = "stream";
const MIB: usize = 1 << 20;
const LENGTH: u64 = 24 << 20;
/// The file begins with a hole, so that a short stream reaches the second chunk.
const START: u64 = CHUNK_SIZE - LENGTH / 2;
/// With these faults, a stream would find no space or take minutes.
const OBSTACLES: [Element; 4] = [Element::Full, Element::FullTrash, Element::SlowLink, Element::PacketLoss];

impl Run<'_> {
    /// One thread writes a new file while another flushes it. Whatever length the other mount sees has the right bytes.
    pub(super) fn stream(&mut self) -> Result<bool> {
        if self.weather != Weather::Calm && OBSTACLES.iter().any(|fault| self.has(*fault)) {
            return Ok(false);
        }
        let number = self.random.index(2);
        self.note(format_args!("write a stream via mount {number}, and follow it via the other"));
        let bytes = self.bytes(LENGTH);
        let path = self.access.path(Via::Mount(number), NAME);
        let writer = File::create_new(&path)?;
        writer.sync_all()?;
        // The kernel's cache has rare zeros of its own at a moving end (docs/design/races.md).
        let follower = File::options()
            .read(true)
            .custom_flags(OFlags::DIRECT.bits().cast_signed())
            .open(self.access.path(Via::Mount(1 - number), NAME))?;

        let is_written = AtomicBool::new(false);
        let is_synced = AtomicBool::new(false);
        let wrong = std::thread::scope(|scope| {
            let following = scope.spawn(|| follow(&follower, &bytes, &is_synced));
            let syncing = scope.spawn(|| {
                let synced = keep_flushing(&writer, &is_written);
                is_synced.store(true, Ordering::SeqCst);
                synced
            });
            let written = write(&writer, &bytes);
            is_written.store(true, Ordering::SeqCst);
            written?;
            syncing.join().map_err(|_| anyhow!("the syncing thread panicked"))??;
            following.join().map_err(|_| anyhow!("the follower panicked"))?
        })?;
        // After a change of leader, the follower may see an old length for a while.
        if let Some(wrong) = wrong
            && self.weather != Weather::Failover
        {
            self.finding(format_args!("stream, {wrong}"));
        }

        // The model does not know this file, so it must leave nothing in the trash.
        writer.set_len(0)?;
        fs::remove_file(&path)?;
        self.access.sync_names(Via::Mount(number), "")?;
        Ok(true)
    }
}

fn write(file: &File, bytes: &[u8]) -> Result<()> {
    for (number, piece) in bytes.chunks(MIB).enumerate() {
        file.write_all_at(piece, START + (number * MIB) as u64)?;
    }
    Ok(())
}

/// Flushes again and again, and syncs after the last write.
fn keep_flushing(file: &File, is_written: &AtomicBool) -> Result<()> {
    loop {
        let is_last = is_written.load(Ordering::SeqCst);
        // The kernel blocks the writer during an `fsync`, but not during the close of another descriptor.
        drop(file.try_clone()?);
        if is_last {
            return Ok(file.sync_all()?);
        }
    }
}

/// Reads up to the end until the file is synced. Describes the first read that differs from `bytes`.
fn follow(file: &File, bytes: &[u8], is_synced: &AtomicBool) -> Result<Option<String>> {
    let mut buffer = vec![0; MIB];
    let mut seen = 0;
    while seen < bytes.len() {
        let is_complete = is_synced.load(Ordering::SeqCst);
        let offset = START + seen as u64;
        let count = file.read_at(&mut buffer, offset)?;
        let wanted = if is_complete { MIB } else { count };
        let expected = &bytes[seen..bytes.len().min(seen + wanted)];
        if let Some(wrong) = state::difference(offset, expected, &buffer[..count]) {
            return Ok(Some(wrong));
        }
        seen += count;
        if count == 0 {
            wait::sleep(Duration::from_micros(300))?;
        }
    }
    Ok(None)
}
