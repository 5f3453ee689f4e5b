//! A reserved chunk id that a small file holds until its commit is answered.

use std::borrow::Borrow;
use std::sync::Arc;

use mooseng_types::ChunkId;
use parking_lot::Mutex;

use crate::pure::writeback::reservations::{Reservations, Slot};

/// A reserved chunk id in use. Its reservation is not returned before it is dropped.
#[derive(Debug)]
pub(crate) struct HeldSlot {
    slot: Option<Slot>,
    pool: Arc<Mutex<Reservations>>,
}

impl HeldSlot {
    /// Wraps an id that `pool` has handed out.
    pub(super) fn new(slot: Slot, pool: Arc<Mutex<Reservations>>) -> Self {
        Self { slot: Some(slot), pool }
    }

    pub(crate) fn slot(&self) -> &Slot {
        self.slot.as_ref().unwrap_or_else(|| unreachable!("only a drop takes the slot"))
    }

    pub(crate) fn chunk(&self) -> ChunkId {
        self.slot().chunk
    }

    /// Stops using the reservation, because the masters have refused this id.
    pub(crate) fn retire(&self) {
        self.pool.lock().retire(&self.slot().reservation);
    }
}

/// A pending write of a small file, which holds its reserved id.
pub(crate) type SmallFile = super::messages::small_file::SmallFile<HeldSlot>;

impl Borrow<Slot> for HeldSlot {
    fn borrow(&self) -> &Slot {
        self.slot()
    }
}

impl Drop for HeldSlot {
    fn drop(&mut self) {
        if let Some(slot) = self.slot.take() {
            self.pool.lock().done(slot);
        }
    }
}
