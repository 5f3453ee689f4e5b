//! How much a server may transfer at a time. The [`Limits`] suit one disk, and a slow link. A server with more disks gets
//! more for as long as its transfers end promptly, so that none waits in its queue until it times out.

use std::time::Duration;

use super::Limits;

/// The small copies that a server with one disk may fetch or be the source of at a time, and likewise verify and remove. It
/// handles them in batches, so its rate is this number divided by the time until the leader has the results.
pub(super) const SMALL_MAX: usize = 1024;

/// How a server handles a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Handling {
    /// By itself.
    Single,
    /// In a batch with other small copies.
    Batched,
}

/// A quantity that is in use, and by how much its limit exceeds that of one disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Allowance {
    used: u64,
    extra: u64,
}

/// The transfers of which a server is the target or the source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TransferWindow {
    /// The server's disks beyond the first.
    further_disks: u64,
    bytes: Allowance,
    single: Allowance,
    batched: Allowance,
}

impl Allowance {
    fn has_space(self, base: u64) -> bool {
        self.used < base.saturating_add(self.extra)
    }

    /// Raises the limit by `amount`, up to a ceiling. `base` is the limit of a server with one disk.
    fn grow(&mut self, amount: u64, base: u64, further_disks: u64) {
        // Grow only if at least half the limit is in use. A prompt transfer under less load does not show that the
        // server can take more.
        if 2 * self.used >= base.saturating_add(self.extra) {
            self.extra += amount;
        }
        // Transfers fall on disks at random. With only the base for each, a quarter of the disks would be idle, so each
        // further disk adds up to twice the base.
        self.extra = self.extra.min(base.saturating_mul(2 * further_disks));
    }
}

impl TransferWindow {
    /// Sets the number of the server's working disks.
    pub fn set_disks(&mut self, disks: usize) {
        self.further_disks = disks.saturating_sub(1) as u64;
    }

    /// Whether the server can take another transfer. One of each kind is always allowed. The last may pass the limit on
    /// bytes, or smaller and less urgent ones would take the room before it sufficed for a large one.
    #[must_use]
    pub fn has_space(&self, handling: Handling, limits: &Limits) -> bool {
        let count = match handling {
            Handling::Single => self.single,
            Handling::Batched => self.batched,
        };
        count.used == 0
            || (count.has_space(base_count(handling, limits)) && self.bytes.has_space(limits.fetch_bytes))
    }

    /// Returns the bytes of its transfers for each disk.
    #[must_use]
    pub fn bytes_per_disk(&self) -> u64 {
        self.bytes.used / (self.further_disks + 1)
    }

    /// Adds a transfer.
    pub fn begin(&mut self, handling: Handling, bytes: u64) {
        self.count_mut(handling).used += 1;
        self.bytes.used = self.bytes.used.saturating_add(bytes);
    }

    /// Removes a transfer.
    pub fn end(&mut self, handling: Handling, bytes: u64) {
        let count = self.count_mut(handling);
        count.used = count.used.saturating_sub(1);
        self.bytes.used = self.bytes.used.saturating_sub(bytes);
    }

    /// Adapts the limits to a transfer that has succeeded, or has reached its timeout, after `time`. Call it before
    /// [`Self::end`].
    pub fn adapt(&mut self, handling: Handling, bytes: u64, time: Duration, limits: &Limits) {
        let further_disks = self.further_disks;
        if time < limits.job_timeout / 4 {
            self.count_mut(handling).grow(1, base_count(handling, limits), further_disks);
            self.bytes.grow(bytes, limits.fetch_bytes, further_disks);
        } else if time > limits.job_timeout / 2 {
            let count = self.count_mut(handling);
            count.extra = count.extra.saturating_sub(1);
            self.bytes.extra = self.bytes.extra.saturating_sub(bytes);
        }
    }

    fn count_mut(&mut self, handling: Handling) -> &mut Allowance {
        match handling {
            Handling::Single => &mut self.single,
            Handling::Batched => &mut self.batched,
        }
    }
}

fn base_count(handling: Handling, limits: &Limits) -> u64 {
    match handling {
        Handling::Single => limits.fetches as u64,
        Handling::Batched => limits.fetches.max(SMALL_MAX) as u64,
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::CHUNK_SIZE;

    use super::*;

    /// Completes a thousand transfers at a server that moves `mib_per_s`, and returns how many it may then have.
    fn settle(window: &mut TransferWindow, bytes: u64, mib_per_s: f64) -> u64 {
        let limits = Limits::default();
        for _ in 0..1000 {
            while window.has_space(Handling::Single, &limits) {
                window.begin(Handling::Single, bytes);
            }
            let time = Duration::from_secs_f64((window.bytes.used >> 20) as f64 / mib_per_s);
            window.adapt(Handling::Single, bytes, time, &limits);
            window.end(Handling::Single, bytes);
        }
        window.single.used + 1
    }

    fn with_disks(disks: usize) -> TransferWindow {
        let mut window = TransferWindow::default();
        window.set_disks(disks);
        window
    }

    #[test]
    fn window_grows_to_the_disks_only_as_far_as_the_link_allows() {
        for (disks, mib_per_s, expected) in
            [(1, 1e4, 4), (12, 1e4, 92), (60, 1e4, 476), (60, 110.0, 26), (60, 0.25, 4)]
        {
            assert_eq!(
                settle(&mut with_disks(disks), CHUNK_SIZE, mib_per_s),
                expected,
                "{disks} disks, {mib_per_s} MiB/s"
            );
        }
    }

    #[test]
    fn window_shrinks_when_the_server_slows_down() {
        let mut window = with_disks(12);
        assert_eq!([1e4, 8.0].map(|mib_per_s| settle(&mut window, CHUNK_SIZE, mib_per_s)), [92, 4]);
    }

    #[test]
    fn prompt_short_transfers_earn_no_room_for_long_ones() {
        let mut window = with_disks(12);
        assert!(settle(&mut window, 300 << 10, 4.0) > 100);
        assert_eq!(window.bytes.extra, 0);
    }
}
