//! Caches read-ahead pieces until the program or the kernel has consumed them. The size is bounded in bytes.
//!
//! A *stream* is a sequential reader of a file. A piece that a stream is about to read is never evicted, because it
//! would be fetched twice. The streams share the space.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Condvar;
use mooseng_types::{CellId, InodeId};
use parking_lot::Mutex;

use crate::Result;
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::read::ahead::{IDLE, Position};

/// The cache keeps this much for repeated reads and resting streams. Only active streams use more of its size.
pub(crate) const RESIDENT_BYTES: usize = 64 << 20;
const RESIDENT_PIECES: usize = RESIDENT_BYTES / PIECE_SIZE as usize;
const WAIT_QUEUES: usize = 64;

/// Identifies a piece by file, MiB index and file state. An overwrite or another client's change starts a new state,
/// which hides older pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct PieceKey {
    pub(crate) inode: InodeId,
    pub(crate) state: u64,
    pub(crate) number: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    Queued,
    /// A reader has taken the piece over, but its job is still queued.
    Abandoned,
    Fetching,
    Ready(Bytes),
}

#[derive(Debug)]
struct Piece {
    state: State,
    /// The part of the file.
    range: Range<u64>,
    /// The piece is dropped when this many more bytes have been read.
    unread: u64,
    /// The position of the stream that claimed the piece. It dangles if there was no stream, or the stream has ended.
    stream: Weak<AtomicU64>,
    used: Duration,
    /// Whether a reader waits for the fetch. Other fetches need no wake-up.
    is_awaited: bool,
}

impl Piece {
    fn is_ready(&self) -> bool {
        matches!(self.state, State::Ready(_))
    }

    /// Whether it is being fetched, or was used lately.
    fn is_in_use(&self, now: Duration) -> bool {
        !self.is_ready() || now < self.used + IDLE
    }

    /// Whether its stream is about to read it.
    fn is_needed(&self, now: Duration) -> bool {
        now < self.used + IDLE
            && self.stream.upgrade().is_some_and(|at| at.load(Ordering::Relaxed) < self.range.end)
    }
}

type Pieces = HashMap<PieceKey, Piece>;

/// Why a piece cannot be claimed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// It is cached, or being fetched.
    Present,
    /// The stream has used up its share of the cache.
    Full,
}

/// The cache.
#[derive(Debug)]
pub(crate) struct DataCache {
    pieces_max: usize,
    pieces: Mutex<Pieces>,
    /// Each is signalled for some of the pieces. With only one, every fetch would wake all waiting readers.
    loaded: [Condvar; WAIT_QUEUES],
}

/// The claim to fetch one piece. If it is dropped without a result, waiting readers fetch the data themselves.
#[derive(Debug)]
pub(crate) struct Loading {
    cache: Arc<DataCache>,
    key: PieceKey,
    data: Option<Bytes>,
}

impl DataCache {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            pieces_max: bytes_max / PIECE_SIZE as usize,
            pieces: Mutex::default(),
            loaded: std::array::from_fn(|_| Condvar::default()),
        })
    }

    /// Claims a range of a piece for a stream. Without a stream, the piece is kept for repeated reads while there is room.
    pub(crate) fn claim(
        self: &Arc<Self>,
        key: PieceKey,
        range: Range<u64>,
        stream: Option<&Position>,
        now: Duration,
    ) -> std::result::Result<Loading, Refusal> {
        let mut pieces = self.pieces.lock();
        if pieces.get(&key).is_some_and(|piece| !piece.is_ready() || piece.range.start <= range.start) {
            return Err(Refusal::Present);
        }
        // A stream may hold up to twice the free space. Each of its pieces has a weak reference to it, so the weak
        // count gives their number without a search of the cache.
        let free = self.pieces_max.saturating_sub(pieces.len());
        let has_room = stream.is_some_and(|stream| Arc::weak_count(stream) < 2 * free);
        if !has_room {
            self.make_room(&mut pieces, key.inode.cell(), stream, now)?;
        }
        // Without a stream the piece serves repeated reads, so no amount of reading drops it.
        let unread = if stream.is_some() { range.end - range.start } else { u64::MAX };
        let stream = stream.map(Arc::downgrade).unwrap_or_default();
        pieces
            .insert(key, Piece { state: State::Queued, range, unread, stream, used: now, is_awaited: false });
        Ok(Loading { cache: Arc::clone(self), key, data: None })
    }

    /// Evicts pieces for a claim, unless the claimant already has twice the space that remains.
    fn make_room(
        &self,
        pieces: &mut Pieces,
        cell: CellId,
        stream: Option<&Position>,
        now: Duration,
    ) -> std::result::Result<(), Refusal> {
        let limit = self.limit_for(pieces, cell);
        let is_kept = |piece: &Piece| match stream {
            Some(_) => !piece.is_ready() || piece.is_needed(now),
            // Random reads of more data than fits would otherwise fetch a whole piece each.
            None => piece.is_in_use(now),
        };
        let owner = stream.map(Arc::downgrade).unwrap_or_default();
        let kept = pieces.values().filter(|piece| is_kept(piece));
        let own = kept.clone().filter(|piece| piece.stream.ptr_eq(&owner)).count();
        let mut free = limit.saturating_sub(kept.count());
        if stream.is_none() {
            free = free.min(RESIDENT_PIECES.saturating_sub(own));
        }
        if own >= 2 * free {
            return Err(Refusal::Full);
        }
        // One place is left for the piece that is being claimed.
        evict(pieces, limit - 1, is_kept);
        Ok(())
    }

    /// Evicts the idle pieces beyond [`RESIDENT_BYTES`]. To be called about once a second.
    pub(crate) fn trim(&self, now: Duration) {
        let evicted = evict(&mut self.pieces.lock(), RESIDENT_PIECES, |piece| piece.is_in_use(now));
        // Returning their memory may be slow, so it happens without the lock.
        drop(evicted);
    }

    /// Returns a range of the file from a piece, after waiting for its fetch. A fetch that is stuck in the queue, behind
    /// those of other files, is cancelled: the caller reads for itself.
    pub(crate) fn read(&self, key: PieceKey, range: Range<u64>, now: Duration) -> Result<Option<Bytes>> {
        // This predicate also marks the piece as awaited, so that the end of its fetch wakes this reader.
        let waits = |pieces: &mut Pieces| {
            pieces.get_mut(&key).is_some_and(|piece| {
                piece.is_awaited = true;
                matches!(piece.state, State::Queued | State::Fetching)
            })
        };
        loop {
            let mut pieces = self.pieces.lock();
            if !self.loaded(key).wait_while_for(&mut pieces, waits, POLL_INTERVAL).timed_out() {
                return Ok(consume(&mut pieces, key, range, now));
            }
            if let Some(piece) = pieces.get_mut(&key).filter(|piece| piece.state == State::Queued) {
                piece.state = State::Abandoned;
            }
            drop(pieces);
            interrupt::check()?;
        }
    }

    /// Returns the condition variable that is signalled when this piece's fetch ends.
    fn loaded(&self, key: PieceKey) -> &Condvar {
        // The streams of different files often stand at the same offset.
        let hash = key.inode.raw().wrapping_mul(31).wrapping_add(key.number);
        &self.loaded[hash as usize % WAIT_QUEUES]
    }

    /// Returns the size of the cache for a claim in `cell`. Unfinished fetches of other cells, which may be stalled,
    /// count for at most half of it.
    fn limit_for(&self, pieces: &Pieces, cell: CellId) -> usize {
        let foreign = pieces.iter().filter(|(key, piece)| !piece.is_ready() && key.inode.cell() != cell);
        self.pieces_max + foreign.count().saturating_sub(self.pieces_max / 2)
    }
}

/// Removes the least recently used pieces that are not kept, until `remaining` are left.
fn evict(pieces: &mut Pieces, remaining: usize, is_kept: impl Fn(&Piece) -> bool) -> Vec<Piece> {
    let surplus = pieces.len().saturating_sub(remaining);
    if surplus == 0 {
        return Vec::new();
    }
    let evictable = pieces.iter().filter(|(_, piece)| !is_kept(piece));
    let mut by_age: Vec<(Duration, PieceKey)> = evictable.map(|(key, piece)| (piece.used, *key)).collect();
    by_age.sort_unstable_by_key(|(used, _)| *used);
    by_age.iter().take(surplus).filter_map(|(_, key)| pieces.remove(key)).collect()
}

/// Reads from a piece, and drops it once the kernel has all of it.
fn consume(pieces: &mut Pieces, key: PieceKey, range: Range<u64>, now: Duration) -> Option<Bytes> {
    let piece = pieces.get_mut(&key)?;
    let State::Ready(data) = &piece.state else { return None };
    let within_piece =
        range.start.checked_sub(piece.range.start)? as usize..(range.end - piece.range.start) as usize;
    let data = data.slice_ref(data.get(within_piece)?);
    piece.unread = piece.unread.saturating_sub(data.len() as u64);
    piece.used = now;
    if piece.unread == 0 {
        pieces.remove(&key);
    }
    Some(data)
}

impl Loading {
    /// The fetch starts. Returns `false` if a reader has taken the piece over meanwhile.
    pub(crate) fn start(&self) -> bool {
        let mut pieces = self.cache.pieces.lock();
        let queued = pieces.get_mut(&self.key).filter(|piece| piece.state == State::Queued);
        let Some(piece) = queued else { return false };
        piece.state = State::Fetching;
        true
    }

    /// Stores the fetched range.
    pub(crate) fn complete(mut self, data: Bytes) {
        self.data = Some(data);
    }
}

impl Drop for Loading {
    fn drop(&mut self) {
        let mut pieces = self.cache.pieces.lock();
        let Some(piece) = pieces.get_mut(&self.key) else { return };
        let is_awaited = piece.is_awaited;
        match self.data.take() {
            Some(data) => piece.state = State::Ready(data),
            None => drop(pieces.remove(&self.key)),
        }
        drop(pieces);
        if is_awaited {
            self.cache.loaded(self.key).notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> PieceKey {
        PieceKey { inode: InodeId::from_raw(1), state: 0, number }
    }

    impl DataCache {
        fn claim_one(self: &Arc<Self>, key: PieceKey) -> Option<Loading> {
            self.claim(key, 0..2, Some(&Position::default()), Duration::ZERO).ok()
        }

        fn get(&self, key: PieceKey) -> Result<Option<Bytes>> {
            self.read(key, 0..1, Duration::ZERO)
        }
    }

    #[test]
    fn streams_share_the_cache_and_keep_unread_pieces() {
        let cache = DataCache::new(9 << 20);
        let streams: [Position; 4] = Default::default();
        let fill = |stream: usize, now| {
            let claim = |number| {
                cache.claim(key(stream as u64 * 100 + number), 0..1, Some(&streams[stream]), now).ok()
            };
            (0..9).map_while(claim).map(|claim| claim.complete(Bytes::from_static(b"x"))).count()
        };
        assert_eq!([0, 1, 2, 3].map(|stream| fill(stream, Duration::ZERO)), [6, 2, 1, 0]);
        assert!(cache.get(key(0)).unwrap().is_some() && cache.get(key(0)).unwrap().is_none());
        assert_eq!(fill(3, IDLE), 6);
    }

    #[test]
    fn only_active_streams_use_more_than_the_resident_size() {
        let cache = DataCache::new(300 << 20);
        let stream = Position::default();
        let fill = |first: u64, stream: Option<&Position>| {
            let claim = |number| cache.claim(key(number), 0..1, stream, Duration::ZERO).ok();
            (first..).map_while(claim).map(|loading| loading.complete(Bytes::from_static(b"x"))).count()
        };
        assert_eq!(fill(0, Some(&stream)), 200);
        assert_eq!(fill(1000, None), 43);
        cache.trim(IDLE / 2);
        assert_eq!(cache.pieces.lock().len(), 243);
        cache.trim(IDLE);
        assert_eq!(cache.pieces.lock().len(), RESIDENT_PIECES);
    }

    #[test]
    fn eviction_takes_oldest_piece_but_none_being_fetched() {
        let cache = DataCache::new(2 << 20);
        let loading = cache.claim_one(key(0)).unwrap();
        cache.claim_one(key(1)).unwrap().complete(Bytes::from_static(b"1"));
        cache.claim_one(key(2)).unwrap().complete(Bytes::from_static(b"2"));
        assert_eq!(cache.get(key(1)).unwrap(), None);
        assert_eq!(cache.get(key(2)).unwrap().unwrap(), "2");
        assert!(cache.claim_one(key(2)).is_none());
        loading.complete(Bytes::from_static(b"0"));
        assert_eq!(cache.get(key(0)).unwrap().unwrap(), "0");
    }

    #[test]
    fn reader_waits_for_fetch_and_wakes_if_it_is_dropped() {
        let cache = DataCache::new(8 << 20);
        for brings in [true, false] {
            let loading = cache.claim_one(key(brings.into())).unwrap();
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
        let queued = cache.claim_one(key(0)).unwrap();
        assert_eq!(cache.get(key(0)).unwrap(), None);
        assert!(!queued.start());
        drop(queued);
        assert!(cache.claim_one(key(0)).unwrap().start());
    }

    #[test]
    fn interrupt_ends_wait_for_running_fetch() {
        let cache = DataCache::new(8 << 20);
        let running = cache.claim_one(key(0)).unwrap();
        assert!(running.start());
        let waited = interrupt::within(Duration::ZERO, || cache.get(key(0)));
        assert!(matches!(waited, Err(crate::ClientError::Interrupted)));
        running.complete(Bytes::from_static(b"0"));
        assert_eq!(cache.get(key(0)).unwrap().unwrap(), "0");
    }

    #[test]
    fn claim_fails_while_all_pieces_are_being_fetched() {
        let cache = DataCache::new(1 << 20);
        let _loading = cache.claim_one(key(0)).unwrap();
        assert!(cache.claim_one(key(1)).is_none());
        assert!(DataCache::new(0).claim_one(key(0)).is_none());
    }

    #[test]
    fn stalled_cell_leaves_others_half_of_the_cache() {
        let cache = DataCache::new(4 * PIECE_SIZE as usize);
        let claim_all = |cell| -> Vec<Loading> {
            let inode = CellId::from_raw(cell).root();
            (0..9).filter_map(|number| cache.claim_one(PieceKey { inode, state: 0, number })).collect()
        };
        let stalled = claim_all(1);
        let healthy = claim_all(2);
        assert_eq!((stalled.len(), healthy.len()), (4, 2));
    }
}
