//! Keeps a *mark* for each cell: the latest position in the cell's history that its leader has sent to this server.
//!
//! The server sends the marks back to the masters. Masters that find a mark ahead of their own state thereby learn that
//! they were restored from a backup (`docs/design/restore.md`).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Disk;
use mooseng_protocol::pb;
use mooseng_types::ChunkId;
use parking_lot::Mutex;
use prost::Message as _;

/// The file in the data directory: a CRC-32C, and a `HeartbeatReply` with only the marks.
const FILE: &str = "timeline-marks";
/// Limits the syncs for marks that move within their timelines.
const STORE_EVERY: Duration = Duration::from_secs(30);

/// The latest mark of each cell.
#[derive(Debug, Default)]
pub(crate) struct Marks(Mutex<BTreeMap<u32, pb::TimelineMark>>);

impl Marks {
    /// Adopts a leader's marks, except those of an older epoch: a forced recovery has excluded that leader from the
    /// cell.
    pub(crate) fn observe(&self, marks: &[pb::TimelineMark]) {
        let mut known = self.0.lock();
        for mark in marks {
            if known.get(&mark.cell).is_none_or(|known| known.epoch <= mark.epoch) {
                // The bytes are copied, because they are a slice of the connection's buffer and would keep it alive.
                let position = mark.position.to_vec().into();
                known.insert(mark.cell, pb::TimelineMark { position, ..*mark });
            }
        }
    }

    /// Returns the marks, with the highest stored chunk of each cell.
    pub(crate) fn with(&self, highest: &[ChunkId]) -> Vec<pb::TimelineMark> {
        let mut marks = self.0.lock().clone();
        for chunk in highest {
            let cell = chunk.cell().raw().into();
            let mark = marks.entry(cell).or_default();
            mark.cell = cell;
            mark.highest_chunk = chunk.raw();
        }
        marks.into_values().collect()
    }
}

/// The file in which the marks survive a restart.
#[derive(Debug)]
pub(crate) struct MarkFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    stored: Vec<pb::TimelineMark>,
    /// Before this time, only a new timeline causes a write.
    next_write: Duration,
    /// Whether the last write has failed. Only the first failure in a row is logged.
    has_failed: bool,
}

impl MarkFile {
    /// Loads the file in `data` into `marks`. A damaged one is ignored, because the other servers have the same marks.
    pub(crate) fn load(disk: Arc<dyn Disk>, data: &Path, marks: &Marks) -> Self {
        let path = data.join(FILE);
        let read =
            disk.read_whole(&path).and_then(|bytes| decode(&bytes).ok_or(io::ErrorKind::InvalidData.into()));
        let stored = read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "failed to read the masters' marks; their next ones replace them");
            }
            Vec::new()
        });
        marks.observe(&stored);
        Self { disk, path, stored, next_write: Duration::ZERO, has_failed: false }
    }

    /// Stores changed marks: at once if a timeline has begun, and otherwise at intervals.
    pub(crate) fn update(&mut self, marks: &Marks, now: Duration) {
        let reply = pb::HeartbeatReply { marks: marks.with(&[]), ..Default::default() };
        let has_new_timeline =
            reply.marks.iter().map(|mark| mark.timeline).ne(self.stored.iter().map(|mark| mark.timeline));
        if reply.marks == self.stored || (now < self.next_write && !has_new_timeline) {
            return;
        }
        let body = reply.encode_to_vec();
        match self.disk.write_whole(&self.path, &[&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat()) {
            Ok(()) => {
                self.stored = reply.marks;
                self.next_write = now.saturating_add(STORE_EVERY);
                self.has_failed = false;
            }
            Err(error) if !self.has_failed => {
                self.has_failed = true;
                tracing::warn!(path = %self.path.display(), %error, "failed to store the masters' marks; retrying");
            }
            Err(_) => {}
        }
    }
}

fn decode(bytes: &[u8]) -> Option<Vec<pb::TimelineMark>> {
    let (crc, body) = bytes.split_first_chunk()?;
    let reply = pb::HeartbeatReply::decode(body).ok()?;
    (u32::from_le_bytes(*crc) == crc32c::crc32c(body)).then_some(reply.marks)
}

#[cfg(test)]
mod tests {
    use mooseng_env::MemoryDisk;

    use super::*;

    #[test]
    fn marks_of_the_latest_epoch_survive_a_power_cut() {
        let disk = MemoryDisk::new(1 << 20);
        let data = Path::new("/data");
        disk.create_dir_all(data).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        let load = || {
            let marks = Marks::default();
            (MarkFile::load(Arc::new(disk.clone()), data, &marks), marks)
        };
        let mark = |epoch, timeline| pb::TimelineMark { epoch, timeline, ..Default::default() };
        let (mut file, marks) = load();
        for seen in [mark(1, 7), mark(2, 8), mark(1, 9)] {
            marks.observe(&[seen]);
            file.update(&marks, Duration::ZERO);
        }
        disk.power_cut(|| false);
        assert_eq!(
            load().1.with(&[ChunkId::from_raw(5)]),
            [pb::TimelineMark { highest_chunk: 5, ..mark(2, 8) }]
        );

        let mut bytes = disk.read_whole(&data.join(FILE)).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        disk.write_whole(&data.join(FILE), &bytes).unwrap();
        assert_eq!(load().1.with(&[]), [], "a damaged mark would pass for a rollback");
    }
}
