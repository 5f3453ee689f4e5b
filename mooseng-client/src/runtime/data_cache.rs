//! Caches read-ahead pieces until the program or the kernel has consumed them. The size is bounded in bytes.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Condvar;
use mooseng_types::{CellId, InodeId};
use parking_lot::Mutex;

use crate::Result;
use crate::file::write::buffer::PIECE_SIZE;
use crate::interrupt::{self, POLL_INTERVAL};

/// Identifies a piece by file, MiB index and file state. A local write or another client's change starts a new state,
/// which hides older pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct PieceKey {
    pub(crate) inode: InodeId,
    pub(crate) state: u64,
    pub(crate) number: u64,
}

#[derive(Debug, Default)]
struct Inner {
    /// `None` while it is being read.
    pieces: HashMap<PieceKey, Option<Bytes>>,
    /// Insertion order; may name pieces that are gone.
    order: VecDeque<PieceKey>,
    /// Pieces being read that a reader waits for. The others need no wake-up.
    awaited: HashSet<PieceKey>,
    /// Claimed pieces whose fetch has not started. A reader that takes one over removes it.
    queued: HashSet<PieceKey>,
    /// Pieces that a reader has taken over, until their job leaves the queue.
    abandoned: HashSet<PieceKey>,
}

/// How long a fetch takes in one cell: a moving average.
#[derive(Debug, Default)]
pub(crate) struct FetchTime(Mutex<Duration>);

impl FetchTime {
    pub(crate) fn note(&self, took: Duration) {
        let mut average = self.0.lock();
        *average = (*average * 7 + took) / 8;
    }

    pub(crate) fn get(&self) -> Duration {
        *self.0.lock()
    }
}

/// The cache.
#[derive(Debug)]
pub(crate) struct DataCache {
    pieces_max: usize,
    inner: Mutex<Inner>,
    loaded: Condvar,
}

/// The claim to fetch one piece. If it is dropped without a result, waiting readers fetch the data themselves.
#[derive(Debug)]
pub(crate) struct Loading {
    cache: Arc<DataCache>,
    key: PieceKey,
}

impl DataCache {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            pieces_max: bytes_max / PIECE_SIZE as usize,
            inner: Mutex::default(),
            loaded: Condvar::default(),
        })
    }

    /// Claims a missing piece. Returns `None` if it is cached or being read, or the cache is full.
    pub(crate) fn claim(self: &Arc<Self>, key: PieceKey) -> Option<Loading> {
        let mut inner = self.inner.lock();
        let pieces_max = inner.limit_for(key.inode.cell(), self.pieces_max);
        if inner.pieces.contains_key(&key) || !inner.evict_if_full(pieces_max) {
            return None;
        }
        inner.pieces.insert(key, None);
        inner.order.push_back(key);
        inner.queued.insert(key);
        Some(Loading { cache: Arc::clone(self), key })
    }

    /// The piece, after waiting for it if it is being read. A fetch that is stuck in the queue, behind those of other
    /// files, is cancelled: the caller reads for itself.
    pub(crate) fn get(&self, key: PieceKey) -> Result<Option<Bytes>> {
        let waits = |inner: &mut Inner| {
            let is_loading = matches!(inner.pieces.get(&key), Some(None)) && !inner.abandoned.contains(&key);
            if is_loading {
                inner.awaited.insert(key);
            }
            is_loading
        };
        loop {
            let mut inner = self.inner.lock();
            if !self.loaded.wait_while_for(&mut inner, waits, POLL_INTERVAL).timed_out() {
                return Ok(inner.pieces.get(&key).cloned().flatten());
            }
            if inner.queued.remove(&key) {
                inner.abandoned.insert(key);
            }
            drop(inner);
            interrupt::check()?;
        }
    }

    /// Drops a fully read piece, which the kernel now caches.
    pub(crate) fn taken(&self, key: PieceKey) {
        self.inner.lock().remove(key);
    }
}

impl Inner {
    /// Returns the size of the cache for a claim in `cell`. Unfinished fetches of other cells, which may be stalled,
    /// count for at most half of it.
    fn limit_for(&self, cell: CellId, pieces_max: usize) -> usize {
        if self.pieces.len() < pieces_max {
            return pieces_max;
        }
        let foreign = self.pieces.iter().filter(|(key, data)| data.is_none() && key.inode.cell() != cell);
        pieces_max + foreign.count().saturating_sub(pieces_max / 2)
    }

    fn remove(&mut self, key: PieceKey) {
        if matches!(self.pieces.get(&key), Some(Some(_))) {
            self.pieces.remove(&key);
        }
    }

    /// Drops the oldest pieces that are not being read until one more fits.
    fn evict_if_full(&mut self, pieces_max: usize) -> bool {
        let mut remaining = self.order.len();
        while self.pieces.len() >= pieces_max || self.order.len() > 2 * pieces_max {
            let Some(oldest) = self.order.pop_front() else { break };
            match self.pieces.get(&oldest) {
                Some(None) => self.order.push_back(oldest),
                _ => self.remove(oldest),
            }
            remaining -= 1;
            if remaining == 0 {
                break;
            }
        }
        self.pieces.len() < pieces_max
    }
}

impl Loading {
    /// The fetch starts. Returns `false` if a reader has taken the piece over meanwhile.
    pub(crate) fn start(&self) -> bool {
        let mut inner = self.cache.inner.lock();
        inner.abandoned.remove(&self.key);
        inner.queued.remove(&self.key)
    }

    /// Stores the fetched piece.
    pub(crate) fn complete(self, data: Bytes) {
        if let Some(slot) = self.cache.inner.lock().pieces.get_mut(&self.key) {
            *slot = Some(data);
        }
    }
}

impl Drop for Loading {
    fn drop(&mut self) {
        let mut inner = self.cache.inner.lock();
        if matches!(inner.pieces.get(&self.key), Some(None)) {
            inner.pieces.remove(&self.key);
        }
        inner.queued.remove(&self.key);
        inner.abandoned.remove(&self.key);
        let is_awaited = inner.awaited.remove(&self.key);
        drop(inner);
        if is_awaited {
            self.cache.loaded.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> PieceKey {
        PieceKey { inode: InodeId::from_raw(1), state: 0, number }
    }

    #[test]
    fn eviction_takes_oldest_piece_but_none_being_fetched() {
        let cache = DataCache::new(2 << 20);
        let loading = cache.claim(key(0)).unwrap();
        cache.claim(key(1)).unwrap().complete(Bytes::from_static(b"1"));
        cache.claim(key(2)).unwrap().complete(Bytes::from_static(b"2"));
        assert_eq!(cache.get(key(1)).unwrap(), None);
        assert_eq!(cache.get(key(2)).unwrap().unwrap(), "2");
        assert!(cache.claim(key(2)).is_none());
        loading.complete(Bytes::from_static(b"0"));
        assert_eq!(cache.get(key(0)).unwrap().unwrap(), "0");
    }

    #[test]
    fn reader_waits_for_fetch_and_wakes_if_it_is_dropped() {
        let cache = DataCache::new(8 << 20);
        for brings in [true, false] {
            let loading = cache.claim(key(brings.into())).unwrap();
            assert!(loading.start());
            let other = Arc::clone(&cache);
            let reader = std::thread::spawn(move || other.get(key(brings.into())).unwrap());
            if brings {
                loading.complete(Bytes::from_static(b"x"));
            } else {
                drop(loading);
            }
            assert_eq!(reader.join().unwrap().is_some(), brings);
        }
    }

    #[test]
    fn reader_takes_over_queued_fetch() {
        let cache = DataCache::new(8 << 20);
        let queued = cache.claim(key(0)).unwrap();
        assert_eq!(cache.get(key(0)).unwrap(), None);
        assert!(!queued.start());
        drop(queued);
        assert!(cache.claim(key(0)).unwrap().start());
    }

    #[test]
    fn interrupt_ends_wait_for_running_fetch() {
        let cache = DataCache::new(8 << 20);
        let running = cache.claim(key(0)).unwrap();
        assert!(running.start());
        let waited = interrupt::within(Duration::ZERO, || cache.get(key(0)));
        assert!(matches!(waited, Err(crate::ClientError::Interrupted)));
        running.complete(Bytes::from_static(b"0"));
        assert_eq!(cache.get(key(0)).unwrap().unwrap(), "0");
    }

    #[test]
    fn claim_fails_while_all_pieces_are_being_fetched() {
        let cache = DataCache::new(1 << 20);
        let _loading = cache.claim(key(0)).unwrap();
        assert!(cache.claim(key(1)).is_none());
        assert!(DataCache::new(0).claim(key(0)).is_none());
    }

    #[test]
    fn stalled_cell_leaves_others_half_of_the_cache() {
        let cache = DataCache::new(4 * PIECE_SIZE as usize);
        let claim_all = |cell| -> Vec<Loading> {
            let inode = CellId::from_raw(cell).root();
            (0..9).filter_map(|number| cache.claim(PieceKey { inode, state: 0, number })).collect()
        };
        let (stalled, healthy) = (claim_all(1), claim_all(2));
        assert_eq!((stalled.len(), healthy.len()), (4, 2));
    }
}
