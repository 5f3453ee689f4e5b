//! Admits changes to a cell according to its role, and holds them while the primary of its junction is switched.
//!
//! A switch makes a mirror the primary. Before it, the leader has each client *flush*: the client holds new changes,
//! saves its dirty data, and reports the outcome. The leader's requests for that are numbered *attempts*.

use std::cell::Cell;

use mooseng_env::Condvar;
use mooseng_types::FsError;
use parking_lot::Mutex;

use crate::Result;
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::pure::cell_map::roles::Access;

thread_local! {
    /// Whether the thread is within an admitted change. A flush waits for that change, so its further steps pass the
    /// gate; they would deadlock otherwise.
    static IS_ADMITTED: Cell<bool> = const { Cell::new(false) };
}

/// The outcome of a flush for a switch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Flushed {
    pub(crate) attempt: u64,
    /// Why something could not be saved.
    pub(crate) error: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct WriteGate {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    access: Access,
    /// The changes in progress.
    admitted: usize,
    /// A thread is flushing.
    is_flushing: bool,
    /// Changes are held for a flush. Until then, the kernel can still write back its pages.
    is_holding: bool,
    flushed: Option<Flushed>,
    /// See [`WriteGate::set_refused`].
    is_refused: bool,
}

impl State {
    fn is_held(&self) -> bool {
        match self.access {
            Access::Writable | Access::Flushing(_) => self.is_holding || self.is_refused,
            access => access == Access::Switching,
        }
    }
}

/// A change in progress. It must stay on its thread. It holds `None` if it is not counted at a gate, as for a step
/// within another change.
#[derive(Debug, Default)]
#[must_use]
pub(crate) struct Admitted<'a>(Option<&'a WriteGate>);

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        let Some(gate) = self.0 else { return };
        IS_ADMITTED.set(false);
        let mut state = gate.state.lock();
        state.admitted -= 1;
        if state.is_holding {
            gate.changed.notify_all();
        }
    }
}

impl WriteGate {
    pub(crate) fn access(&self) -> Access {
        self.state.lock().access
    }

    pub(crate) fn set_access(&self, access: Access) {
        let mut state = self.state.lock();
        if state.access != access {
            state.access = access;
            // The hold ends even if another flush attempt follows, so that the kernel can first write back its pages.
            state.is_holding = false;
            state.flushed = None;
            state.is_refused &= matches!(access, Access::Flushing(_));
            self.changed.notify_all();
        }
    }

    /// Records whether the leader refuses changes. A session that opens late in a switch is not asked to flush, so its
    /// changes are held until the map has caught up.
    pub(crate) fn set_refused(&self, is_refused: bool) {
        self.state.lock().is_refused = is_refused;
        self.changed.notify_all();
    }

    /// Whether changes wait for the outcome of a switch.
    pub(crate) fn is_held(&self) -> bool {
        self.state.lock().is_held()
    }

    /// Admits a change. Returns `None` if it is held, after waiting for at most [`POLL_INTERVAL`].
    pub(crate) fn admit(&self) -> Result<Option<Admitted<'_>>> {
        if IS_ADMITTED.get() {
            return Ok(Some(Admitted(None)));
        }
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| state.is_held(), POLL_INTERVAL);
        if state.is_held() {
            return Ok(None);
        }
        match state.access {
            Access::Mirror => Err(FsError::ReadOnly.into()),
            Access::Superseded | Access::Lost => Err(FsError::Stale.into()),
            _ => Ok(Some(self.enter(&mut state))),
        }
    }

    fn enter(&self, state: &mut State) -> Admitted<'_> {
        state.admitted += 1;
        IS_ADMITTED.set(true);
        Admitted(Some(self))
    }

    /// Returns the attempt that needs a flush, unless one is running. The caller must call [`WriteGate::end_flush`].
    pub(crate) fn begin_flush(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let Access::Flushing(attempt) = state.access else { return None };
        if state.flushed.is_some() || state.is_flushing {
            return None;
        }
        state.is_flushing = true;
        Some(attempt)
    }

    /// Holds new changes, waits for those in progress, and admits the caller alone. `None` if the attempt has ended.
    pub(crate) fn drain(&self, attempt: u64) -> Result<Option<Admitted<'_>>> {
        let mut state = self.state.lock();
        while state.access == Access::Flushing(attempt) {
            state.is_holding = true;
            if state.admitted == 0 {
                return Ok(Some(self.enter(&mut state)));
            }
            interrupt::check()?;
            self.changed.wait_for(&mut state, POLL_INTERVAL);
        }
        Ok(None)
    }

    /// Records the outcome of a flush. Without one, the flush is due again.
    pub(crate) fn end_flush(&self, flushed: Option<Flushed>) {
        let mut state = self.state.lock();
        state.is_flushing = false;
        state.flushed = flushed.filter(|flush| state.access == Access::Flushing(flush.attempt));
    }

    /// Returns the acknowledgement that keep-alives carry.
    pub(crate) fn flushed(&self) -> Option<Flushed> {
        self.state.lock().flushed.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn admits_another_thread(gate: &WriteGate) -> bool {
        std::thread::scope(|scope| scope.spawn(|| gate.admit().unwrap().is_some()).join().unwrap())
    }

    #[test]
    fn flush_waits_for_changes_and_holds_new_ones_until_the_attempt_ends() {
        let gate = WriteGate::default();
        let change = gate.admit().unwrap().unwrap();
        gate.set_access(Access::Flushing(3));
        assert_eq!([gate.begin_flush(), gate.begin_flush()], [Some(3), None]);
        assert!(admits_another_thread(&gate), "the kernel's write-back comes first");
        assert!(interrupt::within(Duration::ZERO, || gate.drain(3)).is_err());
        assert!(gate.admit().unwrap().is_some(), "a step of the change in progress");
        assert!(!admits_another_thread(&gate));
        drop(change);
        assert!(gate.drain(3).unwrap().is_some());
        let flushed = Some(Flushed { attempt: 3, error: None });
        gate.end_flush(flushed.clone());
        assert_eq!((gate.flushed(), gate.begin_flush()), (flushed, None));
        assert!(!admits_another_thread(&gate));
        gate.set_access(Access::Writable);
        assert!(admits_another_thread(&gate) && gate.flushed().is_none());
    }

    #[test]
    fn flush_of_an_earlier_attempt_acknowledges_nothing() {
        let gate = WriteGate::default();
        gate.set_access(Access::Flushing(3));
        gate.begin_flush();
        gate.set_access(Access::Flushing(4));
        assert!(gate.drain(3).unwrap().is_none());
        gate.end_flush(Some(Flushed { attempt: 3, error: None }));
        assert_eq!((gate.flushed(), gate.begin_flush()), (None, Some(4)));
    }

    #[test]
    fn session_that_opens_after_the_freeze_accepts_no_change() {
        let gate = WriteGate::default();
        gate.set_refused(true);
        for outdated in [Access::Writable, Access::Flushing(3)] {
            gate.set_access(outdated);
            assert!(gate.admit().unwrap().is_none());
        }
        gate.set_access(Access::Mirror);
        assert!(gate.admit().is_err());
        gate.set_access(Access::Writable);
        assert!(gate.admit().unwrap().is_some());
    }

    #[test]
    fn refusal_names_the_remedy() {
        let gate = WriteGate::default();
        for (access, error) in [(Access::Mirror, FsError::ReadOnly), (Access::Superseded, FsError::Stale)] {
            gate.set_access(access);
            assert!(gate.admit().unwrap_err().is(error));
        }
    }
}
