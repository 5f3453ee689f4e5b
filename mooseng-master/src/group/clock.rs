//! Connects a group to its hybrid clock: stamps entries, and provides the steady time by which retention is measured.
//! `multiregion::hybrid_clock` defines stamps, eras and steady time.

use std::time::Duration;

use mooseng_meta::{ClusterCommand, Command, Entry, MetaState};
use mooseng_types::{FormatVersion, TimeNs};

use super::append::Appender;
use super::{Group, Now, Unready, is_confirmed};
use crate::multiregion::hybrid_clock::{Adjustment, CHECKPOINT_EVERY, HybridClock, later};

/// A group's clocks.
#[derive(Debug)]
pub(super) struct Clocks {
    hybrid: HybridClock,
    /// The term in which this master, as leader, continued the clock from the end of its log.
    resumed_in: Option<u64>,
    /// The time of the first tick, from which steady time counts while the log has no clock.
    first_tick: Option<Now>,
    /// The earliest time of the next checkpoint.
    next_checkpoint: Duration,
}

impl Clocks {
    pub(super) fn new(state: &MetaState, now: Duration) -> Self {
        Self {
            hybrid: HybridClock::new(state.clock(), now),
            resumed_in: None,
            first_tick: None,
            next_checkpoint: now,
        }
    }
}

/// Stamps the leader's entries, and logs the adjustments of its clock.
pub(crate) struct ClockHandler<'a> {
    clocks: &'a mut Clocks,
    log: Appender<'a>,
    leads: bool,
}

impl Group {
    pub(crate) fn clock_handler(&mut self) -> ClockHandler<'_> {
        let leads = self.leads();
        let Self { clocks, node, state, members, config, .. } = self;
        ClockHandler { clocks, log: Appender { node, state, members, own: config.id }, leads }
    }

    /// Returns the steady time, which no step of a wall clock advances.
    #[must_use]
    pub fn steady_time(&self, now: Now) -> TimeNs {
        if has_clock(&self.state) {
            return self.clocks.hybrid.steady(now.mono);
        }
        // Count from the first tick by the monotonic clock, but never get ahead of the wall clock.
        let first = self.clocks.first_tick.unwrap_or(now);
        later(first.wall, now.mono.saturating_sub(first.mono)).min(now.wall)
    }

    /// Returns how far the log's stamps are ahead of this wall time.
    pub(crate) fn stamps_ahead(&self, wall: TimeNs) -> Duration {
        self.clocks.hybrid.ahead(wall)
    }
}

impl ClockHandler<'_> {
    /// Whether this master leads, and has continued the clock from the end of the log in this term.
    fn is_stamping(&self) -> bool {
        self.leads && self.clocks.resumed_in == Some(self.log.node.term())
    }

    /// Follows the applied entries, unless this master has stamped them.
    pub(super) fn follow(&mut self, now: Duration) {
        if !self.is_stamping() {
            self.clocks.hybrid.follow(self.log.state.clock(), now);
        }
    }

    /// Logs a new era or a checkpoint if one is due. A checkpoint records the steady time of an idle log.
    pub(crate) fn poll(&mut self, now: Now) {
        self.clocks.first_tick.get_or_insert(now);
        let needs_era = has_clock(self.log.state) && self.clocks.hybrid.tick(now.mono, now.wall);
        if !has_clock(self.log.state) || !self.leads || !is_confirmed(self.log.node, self.log.state, now.mono)
        {
            return;
        }
        if needs_era {
            // A refused entry is tried again with the next tick.
            drop(self.prepare_stamps(now));
        } else if now.mono >= self.clocks.next_checkpoint
            && self.clocks.hybrid.idle(now.mono) >= CHECKPOINT_EVERY
        {
            self.clocks.next_checkpoint = now.mono + CHECKPOINT_EVERY;
            if self.log.state.has_retention() {
                self.resume_clock(now.mono);
                let mut clock = self.clocks.hybrid;
                let adjustment = clock.checkpoint(now.mono, now.wall);
                // If the entry is refused, the next checkpoint makes up for it.
                drop(self.adjust_clock(clock, adjustment));
            }
        }
    }

    /// Prepares the clock for a batch of entries. If this fails, none may be proposed.
    pub(super) fn prepare_stamps(&mut self, now: Now) -> Result<(), Unready> {
        if !has_clock(self.log.state) || !self.leads {
            return Ok(());
        }
        self.resume_clock(now.mono);
        let state = self.log.state;
        let mut clock = self.clocks.hybrid;
        // Steady time may jump without an entry only if nothing expires by it, and no unapplied entry can change that.
        let is_applied = self.log.node.last_index() == state.applied_index();
        let is_unused = || is_applied && !state.has_retention() && !state.has_reservations();
        match clock.prepare(now.mono, now.wall, is_unused) {
            Some(adjustment) => self.adjust_clock(clock, adjustment)?,
            None => self.clocks.hybrid = clock,
        }
        Ok(())
    }

    /// Returns the stamp of the next entry.
    pub(super) fn stamp(&mut self, now: Now) -> TimeNs {
        if self.is_stamping() { self.clocks.hybrid.stamp(now.mono, now.wall) } else { now.wall }
    }

    /// Proposes an adjustment, and adopts the adjusted clock if the entry is in the log.
    fn adjust_clock(
        &mut self,
        adjusted: HybridClock,
        Adjustment { stamp, steady }: Adjustment,
    ) -> Result<(), Unready> {
        self.log.append(
            Entry { stamp, request: None, command: ClusterCommand::AdjustClock { steady }.into() }.encode(),
        )?;
        let back = self.clocks.hybrid.ahead(stamp);
        if !back.is_zero() {
            tracing::warn!(
                seconds = back.as_secs(),
                "file times were far ahead of the clock; setting them back"
            );
        }
        self.clocks.hybrid = adjusted;
        Ok(())
    }

    /// Continues the clock after the last entry of the log, which a new leader has not necessarily applied.
    fn resume_clock(&mut self, now: Duration) {
        if self.is_stamping() {
            return;
        }
        let mut log = self.log.state.clock();
        let unapplied = self.log.node.entries_after(self.log.state.applied_index());
        // Only entries of kind 0 carry a command, and so a stamp. A new leader's empty entry does not decode.
        for entry in unapplied
            .iter()
            .filter(|entry| entry.kind == 0)
            .filter_map(|entry| Entry::decode(&entry.data).ok())
        {
            match entry.command {
                Command::Cluster(ClusterCommand::AdjustClock { steady }) => log.adjust(entry.stamp, steady),
                _ => log.observe(entry.stamp),
            }
        }
        self.clocks.hybrid.follow(log, now);
        self.clocks.resumed_in = Some(self.log.node.term());
    }
}

/// Whether the format version lets the log carry a clock.
fn has_clock(state: &MetaState) -> bool {
    state.format_version() >= FormatVersion::REGIONS
}
