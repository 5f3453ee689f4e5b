//! Buffers for TLS records. A connection owns a small one, and borrows a large one while it transfers bulk data.

use parking_lot::Mutex;

use super::record::SEALED_MAX;

/// The size that an idle connection keeps for each direction. Most metadata frames fit.
pub(super) const SMALL: usize = 2 << 10;
/// Records per system call. A batch stays in the processor's second-level cache between cipher and kernel.
pub(super) const BATCH_RECORDS: usize = 16;
/// The size of a borrowed buffer: a batch, with a frame header and a key update.
pub(super) const LARGE: usize = BATCH_RECORDS * SEALED_MAX + SMALL;
/// Unused large buffers that the process keeps.
const POOLED_MAX: usize = 32;

static POOL: Mutex<Vec<Box<[u8]>>> = Mutex::new(Vec::new());

/// A queue of bytes in one slice.
#[derive(Default)]
pub(super) struct Buffer {
    own: Box<[u8]>,
    /// A large slice from the pool. While there is one, it holds the bytes in place of `own`.
    borrowed: Option<Box<[u8]>>,
    /// The filled bytes are those from `start` to `end`.
    start: usize,
    end: usize,
}

impl Buffer {
    /// Creates a buffer that holds `bytes`, which must be fewer than [`LARGE`].
    pub(super) fn with(bytes: &[u8]) -> Self {
        Self { own: bytes.into(), borrowed: None, start: 0, end: bytes.len() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.start == self.end
    }

    pub(super) fn len(&self) -> usize {
        self.end - self.start
    }

    pub(super) fn filled(&mut self) -> &mut [u8] {
        &mut self.borrowed.as_mut().unwrap_or(&mut self.own)[self.start..self.end]
    }

    /// The space after the filled bytes.
    pub(super) fn space(&mut self) -> &mut [u8] {
        &mut self.borrowed.as_mut().unwrap_or(&mut self.own)[self.end..]
    }

    /// Adds the first `count` bytes of the space to the filled bytes.
    pub(super) fn commit(&mut self, count: usize) {
        self.end += count;
    }

    /// Removes the first `count` filled bytes.
    pub(super) fn consume(&mut self, count: usize) {
        self.start += count;
    }

    /// Moves the filled bytes to the start of a slice of at least `size` bytes, or [`LARGE`] if that is less.
    pub(super) fn reserve(&mut self, size: usize) {
        let filled = self.start..self.end;
        let length = self.len();
        if let Some(borrowed) = &mut self.borrowed {
            borrowed.copy_within(filled, 0);
        } else if size <= self.own.len() {
            self.own.copy_within(filled, 0);
        } else if size.max(length) <= SMALL {
            let mut own = vec![0; SMALL].into_boxed_slice();
            own[..length].copy_from_slice(&self.own[filled]);
            self.own = own;
        } else {
            let pooled = POOL.lock().pop();
            let mut borrowed = pooled.unwrap_or_else(|| vec![0; LARGE].into());
            borrowed[..length].copy_from_slice(&self.own[filled]);
            self.borrowed = Some(borrowed);
        }
        self.start = 0;
        self.end = length;
    }

    /// Keeps only as much memory as the filled bytes need, or [`SMALL`].
    pub(super) fn shrink(&mut self) {
        let length = self.len();
        if let Some(borrowed) = self.borrowed.take() {
            let filled = &borrowed[self.start..self.end];
            match self.own.get_mut(..length) {
                Some(own) => own.copy_from_slice(filled),
                None => self.own = filled.into(),
            }
            self.start = 0;
            self.end = length;
            let mut pool = POOL.lock();
            if pool.len() < POOLED_MAX {
                pool.push(borrowed);
            }
        }
        if length == 0 && self.own.len() > SMALL {
            *self = Self::default();
        }
    }

    /// The memory that the buffer holds.
    #[cfg(test)]
    pub(super) fn size(&self) -> usize {
        self.own.len() + self.borrowed.as_ref().map_or(0, |borrowed| borrowed.len())
    }
}
