//! The thread that scrubs the stores of all cells, and reclaims their space while the disk is nearly full. A *pass*
//! reads a whole store to find damage.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use mooseng_env::Threads;
use parking_lot::Mutex;

use super::disk_space::{DiskSpace, Space};
use crate::store::{FjallStore, ScrubCursor, damage};

/// The delay of the first pass, which lets the cache warm up, and the interval between passes.
const FIRST_PASS_AFTER: Duration = Duration::from_secs(60);
const PASS_EVERY: Duration = Duration::from_hours(24);
/// The bytes per second of a scheduled pass, and of one that an administrator or a failure has asked for.
const SCHEDULED_RATE: f64 = (8 << 20) as f64;
const URGENT_RATE: f64 = (100 << 20) as f64;
const POLL_EVERY: Duration = Duration::from_secs(1);
/// Reclaiming pauses for this multiple of the time that it took.
const RECLAIM_PAUSE_FACTOR: u32 = 4;
/// The pause before a compaction that has failed is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The directories of the open stores in which damage was found.
type Damaged = Arc<Mutex<BTreeSet<PathBuf>>>;

/// A handle to the thread and to the measurements of the disk. Dropping it stops both.
#[derive(Debug)]
pub(super) struct Maintenance {
    space: Arc<DiskSpace>,
    damaged: Damaged,
    scrub: SyncSender<f64>,
    _measuring: SyncSender<()>,
}

impl Maintenance {
    pub(super) fn start(threads: &Threads, data: PathBuf) -> io::Result<Self> {
        let (space, measuring) = DiskSpace::start(threads, data.clone())?;
        let (scrub, requests) = sync_channel(1);
        let damaged = Damaged::default();
        let worker =
            Worker { data, space: Arc::clone(&space), damaged: damaged.clone(), passes: BTreeMap::new() };
        threads.spawn("maintenance", move || worker.run(&requests))?;
        Ok(Self { space, damaged, scrub, _measuring: measuring })
    }

    /// Starts a new pass over every store. A rate of 0 means no limit, and `None` the urgent rate.
    pub(super) fn scrub(&self, bytes_per_s: Option<u64>) {
        let rate =
            bytes_per_s.map_or(URGENT_RATE, |rate| if rate == 0 { f64::INFINITY } else { rate as f64 });
        // A full queue already holds a request.
        self.scrub.try_send(rate).ok();
    }

    pub(super) fn space(&self) -> Space {
        self.space.latest()
    }

    /// Returns the directories of the cells whose stores are damaged.
    pub(super) fn damaged(&self) -> Vec<PathBuf> {
        self.damaged.lock().iter().filter_map(|dir| dir.parent().map(Path::to_owned)).collect()
    }
}

struct Worker {
    data: PathBuf,
    space: Arc<DiskSpace>,
    damaged: Damaged,
    /// The position and rate of each unfinished pass, by store. They run one after the other.
    passes: BTreeMap<PathBuf, (ScrubCursor, f64)>,
}

impl Worker {
    fn run(mut self, requests: &Receiver<f64>) {
        let start = Instant::now();
        let mut next_pass = start + FIRST_PASS_AFTER;
        let mut next_step = start;
        let mut next_compaction = start;
        loop {
            let pause = next_step.saturating_duration_since(Instant::now()).min(POLL_EVERY);
            let request = requests.recv_timeout(pause);
            if request == Err(RecvTimeoutError::Disconnected) {
                return;
            }
            let now = Instant::now();
            let mut stores = FjallStore::open_below(&self.data);
            stores.retain(FjallStore::is_current);
            stores.iter().for_each(FjallStore::clean_up_failure);
            self.revoke_views(&stores);
            self.damaged.lock().retain(|dir| stores.iter().any(|store| store.dir() == dir));
            stores.retain(|store| !self.damaged.lock().contains(store.dir()));
            if request.is_ok() || (now >= next_pass && self.passes.is_empty()) {
                let rate = request.unwrap_or(SCHEDULED_RATE);
                self.passes =
                    stores.iter().map(|store| (store.dir().to_owned(), (ScrubCursor::START, rate))).collect();
                next_pass = now + PASS_EVERY;
                next_step = now;
            }
            if now >= next_step {
                next_step = now + self.scrub(&stores);
            }
            if now >= next_compaction {
                let pause = self.compact(&stores);
                next_compaction = Instant::now() + pause.max(now.elapsed() * RECLAIM_PAUSE_FACTOR);
            }
        }
    }

    /// Ends the slow reads that keep replaced tables on a disk which is running short of space.
    fn revoke_views(&self, stores: &[FjallStore]) {
        for store in stores {
            if self.space.latest().has_spare() {
                continue;
            }
            let views = store.revoke_costly_views();
            if views > 0 {
                tracing::warn!(dir = %store.dir().display(), views, "the disk is short of space; ended slow backups, checks or snapshot transfers");
            }
        }
    }

    /// Takes one step of a pass, and returns the time that the rate allows for it.
    fn scrub(&mut self, stores: &[FjallStore]) -> Duration {
        let Some((dir, (mut cursor, rate))) = self.passes.pop_first() else { return POLL_EVERY };
        let Some(store) = stores.iter().find(|store| store.dir() == dir) else { return Duration::ZERO };
        let pause = match store.scrub(&mut cursor) {
            Ok(bytes) => Duration::from_secs_f64(bytes as f64 / rate),
            Err(error) if damage::is_damage(&error) => {
                tracing::error!(dir = %dir.display(), %error, "the metadata store is damaged; asking the other masters for a copy. If there is none, see docs/masters.md");
                self.damaged.lock().insert(dir);
                return Duration::ZERO;
            }
            Err(error) => {
                tracing::warn!(dir = %dir.display(), %error, "failed to scrub the metadata store; retrying");
                RETRY_AFTER
            }
        };
        if cursor == ScrubCursor::Done {
            tracing::info!(dir = %dir.display(), "scrubbed the metadata store; it is intact");
        } else {
            self.passes.insert(dir, (cursor, rate));
        }
        pause
    }

    /// Resumes compactions or reclaims space, and returns the shortest pause after that.
    fn compact(&mut self, stores: &[FjallStore]) -> Duration {
        let mut pause = POLL_EVERY;
        for store in stores {
            let space = self.space.latest();
            if !space.is_full && store.resume_compaction() {
                // A compaction had failed. The storage engine does not report whether damage was the cause, so scrub
                // the store.
                self.passes.entry(store.dir().to_owned()).or_insert((ScrubCursor::START, URGENT_RATE));
                pause = RETRY_AFTER;
            } else if space.is_low() {
                self.space.is_reclaiming.store(true, Ordering::Relaxed);
                if let Err(error) = store.reclaim(space.free_bytes) {
                    tracing::warn!(dir = %store.dir().display(), %error, "failed to compact the metadata store; retrying");
                    store.clean_up_failure();
                    pause = RETRY_AFTER;
                }
                self.space.is_reclaiming.store(false, Ordering::Relaxed);
            }
        }
        pause
    }
}
