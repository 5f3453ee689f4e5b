//! The bounds of the length that the kernel has for a file: the *floor* and the *ceiling*. The kernel may discard the
//! length in any reply, so the mount rarely knows it exactly (docs/design/kernel-cache.md).

use std::ops::RangeInclusive;

/// The ceiling of a length that the kernel has from an earlier process, or whose record was evicted.
const UNKNOWN: u64 = u64::MAX;

/// What the floor rests on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Basis {
    /// The kernel has no length yet, so it will apply the first.
    New,
    /// It may have one that this record does not show.
    Unrecorded,
    /// It has presumably applied the first length of this record.
    Assumed,
    /// The floor rests on no assumption.
    Certain,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Length {
    basis: Basis,
    /// The lower bound. A reply with attributes may be discarded, so it can lower the floor but not raise it.
    floor: u64,
    /// The floor at the last call that had the kernel's lock on the file. The next such call can have seen no less.
    locked_floor: u64,
    /// The upper bound.
    ceiling: u64,
    /// The length that the kernel probably has.
    probable: u64,
    /// Whether `probable` exceeded the file's last known size.
    is_too_long: bool,
    /// Whether a local write since the last short read may make the kernel ignore the end that such a read shows.
    is_disturbed: bool,
}

impl Length {
    const fn with(basis: Basis, ceiling: u64) -> Self {
        Self {
            basis,
            floor: 0,
            locked_floor: 0,
            ceiling,
            probable: 0,
            is_too_long: false,
            is_disturbed: false,
        }
    }

    /// The length of an object that is new to the kernel.
    pub(super) const NEW: Self = Self::with(Basis::New, 0);
    /// The length of an object whose unrecorded attributes have expired or are leased.
    pub(super) const EXPIRED: Self = Self::with(Basis::Unrecorded, 0);
    /// The length of an object whose unrecorded attributes may still be cached.
    pub(super) const UNRECORDED: Self = Self::with(Basis::Unrecorded, UNKNOWN);
    /// The length of a file that was open under an earlier process.
    pub(super) const INHERITED: Self = Self::with(Basis::Certain, UNKNOWN);

    /// Records attributes, which the kernel may apply or discard.
    pub(super) fn send(&mut self, size: u64) {
        self.start_at(size);
        self.lower_floor(size);
        self.raise_ceiling(size);
    }

    /// Records the reply to a `SETATTR`, which the kernel always applies.
    pub(super) fn set(&mut self, size: u64) {
        self.floor = size;
        self.locked_floor = size;
        self.probable = size;
        self.is_too_long = false;
    }

    /// Records an open whose attributes the kernel has too: no recent change can have made it discard them.
    pub(super) fn confirm(&mut self, size: u64) {
        self.start_at(size);
        self.ceiling = size;
        self.probable = size;
        self.is_too_long = false;
    }

    /// Records any other open.
    pub(super) fn open_unconfirmed(&mut self, size: u64) {
        if matches!(self.basis, Basis::New | Basis::Unrecorded) {
            self.start_at(size);
            self.ceiling = UNKNOWN;
        }
    }

    /// Records that the mount has raised the length, at any point of a program's call.
    pub(super) fn raised(&mut self, length: u64) {
        self.floor = self.floor.max(length);
        self.raise_ceiling(length);
    }

    pub(super) fn begin_write(&mut self, end: u64) {
        self.floor = self.floor.max(end);
        self.locked_floor = self.locked_floor.max(end);
        self.ceiling = self.ceiling.max(end);
    }

    /// Records that a call has extended the file to at least `end`.
    pub(crate) fn end_write(&mut self, end: u64) {
        self.probable = self.probable.max(end);
        self.is_disturbed = self.is_too_long;
    }

    /// Forgets the floor after a failed write, for which the kernel does not extend the file.
    pub(crate) fn doubt(&mut self) {
        self.lower_floor(0);
    }

    /// Forgets a floor that is only assumed.
    pub(crate) fn drop_assumption(&mut self) {
        if self.basis != Basis::Certain {
            self.basis = Basis::Certain;
            self.doubt();
        }
    }

    /// Records the file's size.
    pub(crate) fn note_size(&mut self, size: u64) {
        self.is_too_long = self.probable > size;
    }

    /// Records a short read that ends at `end`. Returns whether the kernel may have had a greater length than `size`.
    pub(super) fn end_read(&mut self, end: u64, size: u64) -> bool {
        let needs_lowering = self.is_too_long || self.ceiling == UNKNOWN;
        self.lower_floor(end);
        let was_disturbed = std::mem::take(&mut self.is_disturbed);
        // The read shows the true end and no write has interfered, so the kernel probably lowers its length to it.
        if end == size && !was_disturbed {
            self.probable = self.probable.min(size);
            self.is_too_long = false;
            if self.ceiling == UNKNOWN {
                self.ceiling = size;
            }
        }
        needs_lowering
    }

    /// Returns the lengths that the kernel may have had at the start of a truncation that has just arrived.
    pub(crate) fn begin_truncation(&mut self) -> RangeInclusive<u64> {
        // The truncation may have read the length before a raise that `floor` already includes, so its bound is
        // `locked_floor`. The next call with the kernel's lock comes after that raise.
        let lowest = std::mem::replace(&mut self.locked_floor, self.floor);
        lowest..=self.ceiling
    }

    /// Returns where the kernel's file may end, if that is below `size`.
    pub(crate) fn old_end(&self, size: u64) -> Option<u64> {
        let has_floor = matches!(self.basis, Basis::Assumed | Basis::Certain);
        if has_floor && self.floor < size { Some(self.floor) } else { None }
    }

    /// Whether the kernel was given a length greater than `size`. Only a record with a certain basis and a known
    /// ceiling can show that.
    pub(super) fn was_greater_than(&self, size: u64) -> bool {
        self.basis == Basis::Certain && self.ceiling != UNKNOWN && self.ceiling > size
    }

    pub(crate) fn may_exceed(&self, size: u64) -> bool {
        self.ceiling > size
    }

    /// Whether another client has truncated the file, and no read has reached the new end.
    pub(crate) fn is_too_long(&self) -> bool {
        self.is_too_long
    }

    /// Takes `size` as the floor if it is the first length of this record.
    fn start_at(&mut self, size: u64) {
        self.basis = match self.basis {
            Basis::New => Basis::Certain,
            Basis::Unrecorded => Basis::Assumed,
            Basis::Assumed | Basis::Certain => return,
        };
        self.floor = size;
        self.locked_floor = size;
    }

    fn lower_floor(&mut self, length: u64) {
        self.floor = self.floor.min(length);
        self.locked_floor = self.locked_floor.min(length);
    }

    fn raise_ceiling(&mut self, length: u64) {
        self.ceiling = self.ceiling.max(length);
        self.probable = self.probable.max(length);
    }
}
