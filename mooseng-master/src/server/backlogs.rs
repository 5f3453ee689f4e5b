//! The thread that keeps the groups' backlogs on disk: purged entries that a lagging master still needs.
//!
//! A backlog is a file without a name, which is never synced. It ends with the process, like the leadership that it serves.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};

use bytes::Bytes;
use mooseng_env::Threads;
use mooseng_meta::cells::CELLS_MAX;
use mooseng_protocol::pb;
use mooseng_types::CellId;
use parking_lot::Mutex;
use prost::Message as _;

use super::Inbox;
use crate::core::MasterCore;
use crate::raft::{BacklogWork, Block, Message};
use crate::wire;

/// The name of a file between its creation and its removal.
const NAME: &str = "backlog.tmp";
/// The limits on the jobs in the queue, and on their blocks of up to 1 MiB. Further work is dropped, which is safe: the
/// group repeats a read, and sends a snapshot instead of a missing block.
const QUEUE_MAX: usize = 4 * CELLS_MAX;
const QUEUED_BLOCKS_MAX: usize = 256;

type Job = (CellId, Arc<Mutex<BacklogFile>>, BacklogWork);

/// A handle to the thread. Dropping it stops the thread.
pub(super) struct Backlogs {
    files: BTreeMap<CellId, Arc<Mutex<BacklogFile>>>,
    jobs: SyncSender<Job>,
    queued_blocks: Arc<AtomicUsize>,
}

impl Backlogs {
    pub(super) fn start(threads: &Threads, inbox: &Arc<Inbox>, data: PathBuf) -> io::Result<Self> {
        let (jobs, queue) = sync_channel::<Job>(QUEUE_MAX);
        let queued_blocks = Arc::<AtomicUsize>::default();
        let inbox = Arc::clone(inbox);
        let queued = Arc::clone(&queued_blocks);
        threads.spawn("backlog", move || {
            for (cell, file, work) in queue {
                let mut file = file.lock();
                match work {
                    BacklogWork::Append(blocks) => {
                        queued.fetch_sub(blocks.len(), Relaxed);
                        if let Err(error) = blocks.into_iter().try_for_each(|block| file.append(&data, block)) {
                            tracing::warn!(%cell, %error, "failed to write the backlog; a lagging master will need a snapshot");
                            *file = BacklogFile::default();
                        }
                    }
                    BacklogWork::Read(peer, index) => {
                        let block = file.read(index).inspect_err(|error| {
                            tracing::warn!(%cell, %peer, %error, "failed to read the backlog; sending a snapshot");
                        });
                        inbox.backlog_read(cell, peer, block.ok());
                    }
                    // Closing a large file takes long, so it is this thread that drops it.
                    BacklogWork::Discard => *file = BacklogFile::default(),
                }
            }
        })?;
        Ok(Self { files: BTreeMap::new(), jobs, queued_blocks })
    }

    /// Passes the groups' work to the thread.
    pub(super) fn perform(&mut self, core: &mut MasterCore, now: std::time::Duration) {
        let stopped: Vec<CellId> =
            self.files.keys().copied().filter(|cell| core.groups.get(*cell).is_none()).collect();
        for cell in stopped {
            self.submit(cell, BacklogWork::Discard);
        }
        for (cell, work) in core.take_backlog_work(now) {
            self.submit(cell, work);
        }
    }

    fn submit(&mut self, cell: CellId, work: BacklogWork) {
        let (file, blocks) = match &work {
            BacklogWork::Discard => (self.files.remove(&cell).unwrap_or_default(), 0),
            BacklogWork::Append(_) if self.queued_blocks.load(Relaxed) > QUEUED_BLOCKS_MAX => return,
            BacklogWork::Append(blocks) => (Arc::clone(self.files.entry(cell).or_default()), blocks.len()),
            BacklogWork::Read(..) => (self.files.get(&cell).cloned().unwrap_or_default(), 0),
        };
        self.queued_blocks.fetch_add(blocks, Relaxed);
        if self.jobs.try_send((cell, file, work)).is_err() {
            self.queued_blocks.fetch_sub(blocks, Relaxed);
        }
    }
}

/// The blocks of one group, in the order of the log.
#[derive(Debug, Default)]
struct BacklogFile {
    file: Option<File>,
    places: Vec<Place>,
}

#[derive(Clone, Copy, Debug)]
struct Place {
    /// The block holds the entries after `after`, up to `last`.
    after: u64,
    last: u64,
    offset: u64,
    length: usize,
    checksum: u32,
}

impl BacklogFile {
    fn append(&mut self, dir: &Path, block: Block) -> io::Result<()> {
        let last = block.last().0;
        let Block { after: (after, log_term), entries } = block;
        // A block is stored as a Raft message, to reuse that encoding.
        let message = Message { index: after, log_term, entries, ..Message::default() };
        let bytes = wire::message_to_wire(message).encode_to_vec();
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(create_unnamed(&dir.join(NAME))?),
        };
        let offset = self.places.last().map_or(0, |place| place.offset + place.length as u64);
        file.write_all_at(&bytes, offset)?;
        self.places.push(Place {
            after,
            last,
            offset,
            length: bytes.len(),
            checksum: crc32c::crc32c(&bytes),
        });
        Ok(())
    }

    /// Returns the block that holds the entry at `index`.
    fn read(&self, index: u64) -> io::Result<Block> {
        let place = self.places.get(self.places.partition_point(|place| place.last < index));
        let Some(file) = &self.file else {
            return Err(io::Error::other(format!("entry {index} is missing")));
        };
        let Some(place) = place.filter(|place| place.after < index) else {
            return Err(io::Error::other(format!("entry {index} is missing")));
        };
        let mut bytes = vec![0; place.length];
        file.read_exact_at(&mut bytes, place.offset)?;
        if crc32c::crc32c(&bytes) != place.checksum {
            return Err(io::Error::other(format!("the block with entry {index} is damaged")));
        }
        let message =
            wire::read_message(pb::RaftMessage::decode(Bytes::from(bytes))?).map_err(io::Error::other)?;
        Ok(Block { after: (message.index, message.log_term), entries: message.entries })
    }
}

fn create_unnamed(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
    fs::remove_file(path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::LogEntry;

    fn block(after: u64) -> Block {
        let entry = |index| LogEntry { term: 3, index, kind: 0, data: vec![index as u8; 50].into() };
        Block { after: (after, 2), entries: (after + 1..=after + 10).map(entry).collect() }
    }

    #[test]
    fn file_returns_only_intact_blocks_and_has_no_name() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = BacklogFile::default();
        for after in [10, 20, 40] {
            file.append(dir.path(), block(after)).unwrap();
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let read = [10, 11, 20, 21, 31, 40, 50, 51].map(|index| file.read(index).ok());
        let expected = [None, Some(10), Some(10), Some(20), None, None, Some(40), None];
        assert_eq!(read, expected.map(|after| after.map(block)));
        file.file.as_ref().unwrap().write_all_at(&[0xff], 30).unwrap();
        assert!(file.read(11).is_err() && file.read(21).is_ok());
    }
}
