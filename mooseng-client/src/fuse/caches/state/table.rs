//! The states of the open files, and of a bounded number of other objects.

use std::time::Duration;

use ahash::HashMap;
use mooseng_types::InodeId;

use super::ObjectState;
use super::length::Length;
use super::sent::Sent;
use crate::pure::eviction::EvictionFilter;

/// The objects in one table, unless more are open.
const OBJECTS_MAX: usize = 8192;
/// The fewest insertions between two evictions.
const EVICTION_GAP: usize = OBJECTS_MAX / 16;

#[derive(Debug, Default)]
pub(crate) struct Table {
    objects: HashMap<InodeId, ObjectState>,
    /// The number of objects after the last eviction.
    kept: usize,
    /// Until this time the kernel may cache attributes that have no record. `None` if it has never got any.
    unrecorded_until: Option<Duration>,
    /// Until this time an object without a record may have just changed.
    suspect_until: Duration,
    /// Whether an earlier process of the mount has sent the unrecorded attributes. An open may have waited for this
    /// process for any length of time, so `unrecorded_until` does not bound their use.
    is_inherited: bool,
}

impl Table {
    /// Records that an earlier process may have sent any attributes, which the kernel caches until then.
    pub(crate) fn inherit(&mut self, until: Duration) {
        self.unrecorded_until = Some(until);
        self.is_inherited = true;
    }

    /// Returns an object's state, which begins with the first question about it.
    pub(crate) fn state(&mut self, inode: InodeId, now: Duration) -> &mut ObjectState {
        let is_full = self.objects.len() >= OBJECTS_MAX.max(self.kept + EVICTION_GAP);
        if is_full && !self.objects.contains_key(&inode) {
            self.evict(now);
        }
        self.objects.entry(inode).or_insert_with(|| {
            let length = match self.unrecorded_until {
                None => Length::NEW,
                Some(until) if now < until => Length::UNRECORDED,
                Some(_) => Length::EXPIRED,
            };
            let until = if self.is_inherited { Some(Duration::MAX) } else { self.unrecorded_until };
            ObjectState {
                suspect_until: self.suspect_until,
                ..ObjectState::new(Sent::unrecorded(until), length)
            }
        })
    }

    /// Evicts some closed objects, preferably idle ones: those that have not just changed and whose attributes the
    /// kernel no longer caches. Evicting any other extends `unrecorded_until` or `suspect_until`, which apply to all
    /// objects without a record.
    fn evict(&mut self, now: Duration) {
        let is_idle = |state: &ObjectState| {
            state.suspect_until < now && state.sent.until().is_none_or(|until| until < now)
        };
        self.evict_some(is_idle);
        if self.objects.len() + EVICTION_GAP > OBJECTS_MAX {
            self.evict_some(|_| true);
        }
        self.kept = self.objects.len();
        self.is_inherited = false;
    }

    fn evict_some(&mut self, may_go: impl Fn(&ObjectState) -> bool) {
        let mut filter = EvictionFilter::default();
        let mut cached_until = self.unrecorded_until.unwrap_or_default();
        self.objects.retain(|_, state| {
            if state.is_open() || !may_go(state) || filter.keeps() {
                return true;
            }
            if state.sent.is_known() {
                cached_until = cached_until.max(state.sent.until().unwrap_or_default());
            }
            self.suspect_until = self.suspect_until.max(state.suspect_until);
            false
        });
        self.unrecorded_until = Some(cached_until);
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{Attributes, FileKind};

    use super::*;
    use crate::fuse::caches::state::AttrOutcome;
    use crate::pure::file::Pages;

    const SECOND: Duration = Duration::from_secs(1);

    fn send(table: &mut Table, number: u64, now: Duration) -> Attributes {
        let attr = Attributes::new(InodeId::from_raw(number), FileKind::File);
        table.state(attr.inode, now).record_reply(&attr, AttrOutcome::MayDiscard, 0, now, now + SECOND);
        attr
    }

    #[test]
    fn full_table_keeps_open_files_and_most_others() {
        let mut table = Table::default();
        let open = send(&mut table, 1, SECOND).inode;
        table.state(open, SECOND).add_handle();
        for number in 2..100_000 {
            send(&mut table, number, Duration::from_millis(number));
            assert!(table.objects.len() <= OBJECTS_MAX);
            assert!(table.objects.len() >= (number as usize).min(OBJECTS_MAX * 3 / 4));
        }
        assert!(table.objects[&open].sent.is_known());
    }

    #[test]
    fn only_an_evicted_object_in_use_makes_the_next_open_refresh() {
        for (pause, needs_refresh) in [(Duration::ZERO, true), (2 * SECOND, false)] {
            let mut table = Table::default();
            let sent: Vec<_> =
                (1..=OBJECTS_MAX as u64).map(|number| send(&mut table, number, SECOND)).collect();
            let now = SECOND + pause;
            send(&mut table, 0, now);
            let evicted = sent.iter().find(|attr| !table.objects.contains_key(&attr.inode)).unwrap();
            let opening = table.state(evicted.inode, now).open(evicted, Pages::Unknown, false, now);
            assert_eq!(opening.needs_refresh, needs_refresh);
        }
    }
}
