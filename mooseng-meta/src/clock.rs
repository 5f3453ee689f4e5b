//! The replicated clock: the latest stamp in the log, and its relation to steady time.
//!
//! *Steady time* advances only as fast as a master's monotonic clock has witnessed. Retention times are measured in it,
//! so a step of a wall clock deletes nothing.

use mooseng_types::TimeNs;

/// The state of a cell's clock as of the last entry applied. All zero below format version 14.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogClock {
    /// The number of times that the clock was set back. The pair of era and stamp never decreases.
    pub era: u32,
    /// The latest stamp of this era.
    pub last: TimeNs,
    /// How far stamps are ahead of steady time, in nanoseconds.
    pub offset_ns: i64,
}

impl LogClock {
    /// Converts a stamp to steady time.
    #[must_use]
    pub fn steady(self, stamp: TimeNs) -> TimeNs {
        TimeNs::from_raw(stamp.raw().saturating_sub(self.offset_ns))
    }

    /// Converts steady time to a stamp.
    #[must_use]
    pub fn stamp(self, steady: TimeNs) -> TimeNs {
        TimeNs::from_raw(steady.raw().saturating_add(self.offset_ns))
    }

    /// Records the stamp of an entry.
    pub fn observe(&mut self, stamp: TimeNs) {
        self.last = self.last.max(stamp);
    }

    /// Records that `stamp` corresponds to this steady time. An earlier stamp than the latest begins a new era.
    pub fn adjust(&mut self, stamp: TimeNs, steady: TimeNs) {
        let era = self.era.saturating_add(u32::from(stamp < self.last));
        *self = Self { era, last: stamp, offset_ns: stamp.raw().saturating_sub(steady.raw()) };
    }
}
