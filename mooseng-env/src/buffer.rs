//! A pool of reusable buffers. Faulting in fresh memory costs about 10 µs per 4 KiB on a virtual machine, more than
//! copying through it. The pool's budget bounds the memory of all requests in flight.

mod pages;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use self::pages::Pages;
use crate::Condvar;

/// The largest buffer, in bytes: a 1 MiB piece that is not block-aligned at either end.
pub const LENGTH_MAX: usize = PIECE + (128 << 10);
/// Buffer size classes, in bytes: two adjacent blocks, a piece's shard in 4+2, a client's piece, and the maximum.
const CLASSES: [usize; 4] = [128 << 10, PIECE / 4, PIECE, LENGTH_MAX];

/// The classes whose buffers are slices of huge pages.
const HUGE_PAGE_CLASSES: [usize; 2] = [1, 2];
const PIECE: usize = 1 << 20;

/// A pool with a budget.
#[derive(Debug)]
pub struct BufferPool {
    state: Mutex<State>,
    returned: Condvar,
    budget_bytes: usize,
}

#[derive(Debug, Default)]
struct State {
    used_bytes: usize,
    free: [Vec<Pages>; CLASSES.len()],
    /// The minimum free count of each class since the last [`BufferPool::trim`].
    idle_min: [usize; CLASSES.len()],
}

/// A buffer from a pool, page-aligned as direct I/O requires.
#[derive(Debug)]
pub struct Buffer {
    /// `Some` until the buffer is dropped.
    pages: Option<Pages>,
    length: usize,
    class: usize,
    pool: Arc<BufferPool>,
}

impl BufferPool {
    /// Creates a pool that has at most `budget_bytes` in use at once.
    pub fn new(budget_bytes: usize) -> Arc<Self> {
        let budget_bytes = budget_bytes.max(LENGTH_MAX);
        Arc::new(Self { state: Mutex::default(), returned: Condvar::default(), budget_bytes })
    }

    /// Returns a buffer of `length` bytes, at most [`LENGTH_MAX`], with arbitrary content. Waits while the budget is
    /// used up.
    pub fn take(self: &Arc<Self>, length: usize) -> Buffer {
        let (length, class) = class_of(length);
        let size = CLASSES[class];
        let full = |state: &mut State| state.used_bytes + size > self.budget_bytes;
        let mut state = self.lock();
        self.returned.wait_while(&mut state, full);
        self.check_out(state, class, length)
    }

    /// Like `take`, without waiting. Memory beyond the budget returns to the kernel after use.
    pub fn take_unbounded(self: &Arc<Self>, length: usize) -> Buffer {
        let (length, class) = class_of(length);
        self.check_out(self.lock(), class, length)
    }

    /// Like `take`, but returns `None` if the budget is used up.
    pub fn try_take(self: &Arc<Self>, length: usize) -> Option<Buffer> {
        let (length, class) = class_of(length);
        let state = self.lock();
        (state.used_bytes + CLASSES[class] <= self.budget_bytes).then(|| self.check_out(state, class, length))
    }

    fn check_out(self: &Arc<Self>, mut state: MutexGuard<'_, State>, class: usize, length: usize) -> Buffer {
        state.used_bytes += CLASSES[class];
        let reused = state.free[class].pop();
        state.idle_min[class] = state.idle_min[class].min(state.free[class].len());
        drop(state);
        let pages = Some(reused.unwrap_or_else(|| self.fresh(class)));
        Buffer { pages, length, class, pool: Arc::clone(self) }
    }

    /// Allocates new memory. The rest of a huge page is kept for later buffers.
    fn fresh(&self, class: usize) -> Pages {
        if !HUGE_PAGE_CLASSES.contains(&class) {
            return Pages::new(CLASSES[class]);
        }
        let (first, others) = Pages::split_huge_page(CLASSES[class]);
        for other in others {
            let _excess = self.keep(&mut self.lock(), class, other);
        }
        first
    }

    /// Keeps memory for reuse. If the pool has enough, gives it back to the caller, who unmaps it outside the lock.
    /// Kept memory counts against the budget, so that all classes together stay below it.
    fn keep(&self, state: &mut State, class: usize, pages: Pages) -> Option<Pages> {
        let kept: usize = state.free.iter().zip(CLASSES).map(|(free, size)| free.len() * size).sum();
        if kept + state.used_bytes + CLASSES[class] > self.budget_bytes {
            return Some(pages);
        }
        state.free[class].push(pages);
        None
    }

    /// Frees the memory that has been unused since the last call.
    pub fn trim(&self) {
        let mut state = self.lock();
        let mut unused = Vec::new();
        for class in 0..CLASSES.len() {
            let idle_min = state.idle_min[class];
            unused.extend(state.free[class].drain(..idle_min));
            state.idle_min[class] = state.free[class].len();
        }
        // Unmapping is slow, so release the lock first.
        drop(state);
        drop(unused);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Returns the clamped length and its size class.
fn class_of(length: usize) -> (usize, usize) {
    let length = length.min(LENGTH_MAX);
    (length, CLASSES.iter().position(|size| length <= *size).unwrap_or(CLASSES.len() - 1))
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.pages.as_deref().map_or(&[], |pages| &pages[..self.length])
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.pages.as_deref_mut().map_or(&mut [], |pages| &mut pages[..self.length])
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut state = self.pool.lock();
        state.used_bytes -= CLASSES[self.class];
        let excess = self.pages.take().and_then(|pages| self.pool.keep(&mut state, self.class, pages));
        drop(state);
        self.pool.returned.notify_all();
        // Unmapping is slow, so it happens outside the lock.
        drop(excess);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    #[test]
    fn pool_reuses_memory_within_budget() {
        let pool = BufferPool::new(2 * LENGTH_MAX);
        let first = pool.take(LENGTH_MAX);
        let place = first.as_ptr();
        drop(first);
        let again = pool.take(PIECE + 1);
        assert_eq!((again.as_ptr(), again.len()), (place, PIECE + 1));

        let other = pool.take(LENGTH_MAX);
        let (got, waits) = sync_channel(1);
        let waiter = {
            let pool = Arc::clone(&pool);
            std::thread::spawn(move || got.send(pool.take(10).len()).unwrap())
        };
        assert!(waits.recv_timeout(Duration::from_millis(50)).is_err(), "the budget is used up");
        assert!(pool.try_take(10).is_none());
        drop(other);
        assert_eq!(waits.recv_timeout(Duration::from_secs(5)).unwrap(), 10);
        waiter.join().unwrap();
    }

    #[test]
    fn two_pieces_share_a_huge_page_within_budget() {
        let pool = BufferPool::new(4 * PIECE);
        let first = pool.take(PIECE);
        let second = pool.take(PIECE);
        assert_eq!(first.as_ptr_range().end, second.as_ptr());

        let small = BufferPool::new(LENGTH_MAX);
        drop(small.take(PIECE));
        let kept = small.lock().free.iter().map(Vec::len).sum::<usize>();
        assert_eq!(kept, 1, "the budget has no space for a second piece");
    }

    #[test]
    fn trim_frees_idle_buffers() {
        let pool = BufferPool::new(8 * LENGTH_MAX);
        let free = || pool.lock().free.iter().map(Vec::len).sum::<usize>();
        drop((0..6).map(|_| pool.take(LENGTH_MAX)).collect::<Vec<_>>());
        pool.trim();
        assert_eq!(free(), 6, "recently used buffers are kept");
        drop((pool.take(LENGTH_MAX), pool.take(LENGTH_MAX)));
        pool.trim();
        assert_eq!(free(), 2);
        pool.trim();
        assert_eq!(free(), 0);
    }
}
