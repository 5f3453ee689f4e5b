//! Lock calls that wait for no holder, such as `F_SETLK`. Programs expect no `EINTR` from them, so their interrupts are
//! deferred until the caller has a fatal signal.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The calls in progress by request id, each with its thread and whether the kernel has interrupted it.
#[derive(Debug, Default, Clone)]
pub(crate) struct Killable(Arc<Mutex<BTreeMap<u64, (u32, bool)>>>);

/// Removes a call when it is dropped.
pub(crate) struct Watch(Killable, u64);

impl Killable {
    pub(crate) fn watch(&self, id: u64, thread: u32) -> Watch {
        self.0.lock().insert(id, (thread, false));
        Watch(self.clone(), id)
    }

    /// Records the kernel's interrupt. Returns `false` if there is no such call.
    pub(crate) fn interrupt(&self, id: u64) -> bool {
        self.0.lock().get_mut(&id).map(|(_, is_interrupted)| *is_interrupted = true).is_some()
    }

    /// Returns the id and the thread of each interrupted call.
    pub(crate) fn interrupted(&self) -> Vec<(u64, u32)> {
        let calls = self.0.lock();
        let interrupted = calls.iter().filter(|(_, (_, is_interrupted))| *is_interrupted);
        interrupted.map(|(id, (thread, _))| (*id, *thread)).collect()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_interrupt_lasts_until_the_call_ends() {
        let calls = Killable::default();
        let watches = [1, 2].map(|id| calls.watch(id, 7));
        assert!(calls.interrupt(1) && !calls.interrupt(3));
        assert_eq!(calls.interrupted(), [(1, 7)]);
        assert_eq!(calls.interrupted(), [(1, 7)], "the signal may become fatal later");
        drop(watches);
        assert!(!calls.interrupt(1));
    }
}
