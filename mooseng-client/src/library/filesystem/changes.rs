//! Orders the calls on an object.
//!
//! Changes exclude each other, as under the kernel's inode locks: the client could otherwise accept a change under a
//! delegation that its own concurrent request makes invalid. Other calls wait only for abandoned ones, so that they show
//! their outcome. A call is *abandoned* if its caller has returned at a deadline or a cancellation while it still runs.

use mooseng_types::InodeId;
use parking_lot::{Condvar, Mutex};
use smallvec::SmallVec;

use crate::Result;
use crate::common::interrupt::{self, Interrupt, POLL_INTERVAL};

#[derive(Debug)]
struct Entry {
    id: u64,
    token: Option<Interrupt>,
    objects: SmallVec<InodeId, 4>,
    /// Syncs and closes exclude nothing, unless they are abandoned.
    is_exclusive: bool,
    is_running: bool,
}

impl Entry {
    fn is_abandoned(&self) -> bool {
        self.is_running && self.token.as_ref().is_some_and(Interrupt::is_raised)
    }

    /// Whether the change `id` of these objects must wait for this entry. Changes begin in the order of their arrival.
    fn blocks(&self, id: u64, objects: &[InodeId]) -> bool {
        let is_ahead = self.is_exclusive && (self.is_running || self.id < id);
        (is_ahead || self.is_abandoned())
            && self.id != id
            && self.objects.iter().any(|object| objects.contains(object))
    }
}

#[derive(Debug, Default)]
struct State {
    /// At most one for each thread.
    entries: Vec<Entry>,
    next_id: u64,
    abandoned_ends: u64,
}

/// The changes and syncs that run or wait.
#[derive(Debug, Default)]
pub(super) struct Changes {
    state: Mutex<State>,
    ended: Condvar,
}

/// Ends a change or a sync when it is dropped.
pub(super) struct Running<'a> {
    changes: &'a Changes,
    id: u64,
}

impl Changes {
    /// The object of a sync of the whole file system.
    pub(super) const NO_OBJECT: InodeId = InodeId::from_raw(0);

    /// Begins a change once its objects have no other. Fails if this call is abandoned.
    pub(super) fn lock(&self, objects: &[InodeId]) -> Result<Running<'_>> {
        let running = self.add(objects, true);
        let mut state = self.state.lock();
        while state.entries.iter().any(|entry| entry.blocks(running.id, objects)) {
            interrupt::check()?;
            self.ended.wait_for(&mut state, POLL_INTERVAL);
        }
        for entry in &mut state.entries {
            entry.is_running |= entry.id == running.id;
        }
        drop(state);
        // If the call was abandoned before its entry was marked as running, this check stops it. If it is abandoned
        // later, the caller's next call finds the entry and waits for it.
        interrupt::check().map(|()| running)
    }

    /// Begins a sync, unless this call is abandoned.
    pub(super) fn begin_sync(&self, object: InodeId) -> Result<Running<'_>> {
        let running = self.add(&[object], false);
        interrupt::check().map(|()| running)
    }

    pub(super) fn begin_close(&self, object: InodeId) -> Running<'_> {
        self.add(&[object], false)
    }

    fn add(&self, objects: &[InodeId], is_exclusive: bool) -> Running<'_> {
        let mut state = self.state.lock();
        let id = state.next_id;
        let token = interrupt::token();
        state.next_id += 1;
        state.entries.push(Entry {
            id,
            token,
            objects: objects.into(),
            is_exclusive,
            is_running: !is_exclusive,
        });
        Running { changes: self, id }
    }

    /// Waits until no object that `matters` has an abandoned call.
    pub(super) fn await_abandoned(&self, matters: impl Fn(InodeId) -> bool) -> Result<()> {
        let mut state = self.state.lock();
        while state
            .entries
            .iter()
            .any(|entry| entry.is_abandoned() && entry.objects.iter().copied().any(&matters))
        {
            interrupt::check()?;
            self.ended.wait_for(&mut state, POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns how many abandoned calls have ended.
    pub(super) fn abandoned_ends(&self) -> u64 {
        self.state.lock().abandoned_ends
    }
}

impl Running<'_> {
    /// Adds objects to the change. Returns `false` if another change runs on them, because waiting here could deadlock.
    pub(super) fn try_extend(&self, objects: &[InodeId]) -> bool {
        let entries = &mut self.changes.state.lock().entries;
        if entries.iter().any(|other| other.is_running && other.blocks(self.id, objects)) {
            return false;
        }
        if let Some(own) = entries.iter_mut().find(|entry| entry.id == self.id) {
            own.objects.extend(objects);
        }
        true
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut state = self.changes.state.lock();
        let abandoned =
            state.entries.extract_if(.., |entry| entry.id == self.id).filter(Entry::is_abandoned).count();
        state.abandoned_ends += abandoned as u64;
        self.changes.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_an_abandoned_change_delays_reads_of_its_objects() {
        let changes = Changes::default();
        let token = Interrupt::default();
        let [a, b, c] = [2, 3, 4].map(InodeId::from_raw);
        let waits = |object| {
            interrupt::within(Duration::ZERO, || changes.await_abandoned(|changed| changed == object))
                .is_err()
        };
        let running = token.run(|| changes.lock(&[a, b])).unwrap();
        assert_eq!([a, b, c].map(waits), [false; 3]);
        token.raise();
        assert_eq!([a, b, c].map(waits), [true, true, false]);
        drop(running);
        assert_eq!(changes.abandoned_ends(), 1);
        assert!(token.run(|| changes.lock(&[a])).is_err(), "an abandoned call begins no change");
        assert_eq!([a, b, c].map(waits), [false; 3]);
    }

    #[test]
    fn removal_of_a_directory_excludes_a_create_in_it() {
        let changes = Changes::default();
        let [parent, directory] = [2, 3].map(InodeId::from_raw);
        let _sync = changes.begin_sync(directory).unwrap();
        let [removal, create] = [parent, directory].map(|inode| changes.lock(&[inode]).unwrap());
        assert!(!removal.try_extend(&[directory]));
        drop(create);
        assert!(removal.try_extend(&[directory]));
        assert!(interrupt::within(POLL_INTERVAL, || changes.lock(&[directory])).is_err());
        drop(removal);
        assert!(changes.lock(&[parent, directory]).is_ok());
    }
}
