//! Lock calls that wait for no holder, such as `F_SETLK`. Programs expect no `EINTR` from them, so their interrupts are
//! deferred until the caller has a fatal signal.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The lock calls in progress that only a fatal signal may end.
#[derive(Debug, Default, Clone)]
pub(crate) struct Killable {
    /// The key is the id of the kernel's request.
    calls: Arc<Mutex<BTreeMap<u64, LockCall>>>,
}

#[derive(Debug)]
struct LockCall {
    /// The thread that waits for the reply.
    thread: u32,
    /// Whether the kernel has sent an interrupt, which it does once, for a signal of any kind.
    is_interrupted: bool,
}

/// Keeps a call in its `Killable` until this guard is dropped.
pub(crate) struct Watch {
    killable: Killable,
    id: u64,
}

impl Killable {
    /// Records that `thread` waits for the request `id`.
    pub(crate) fn watch(&self, id: u64, thread: u32) -> Watch {
        self.calls.lock().insert(id, LockCall { thread, is_interrupted: false });
        Watch { killable: self.clone(), id }
    }

    /// Records the kernel's interrupt. Returns `false` if there is no such call.
    pub(crate) fn interrupt(&self, id: u64) -> bool {
        let mut calls = self.calls.lock();
        let Some(call) = calls.get_mut(&id) else { return false };
        call.is_interrupted = true;
        true
    }

    /// Returns the id and the thread of each interrupted call.
    pub(crate) fn interrupted(&self) -> Vec<(u64, u32)> {
        let calls = self.calls.lock();
        calls.iter().filter(|(_, call)| call.is_interrupted).map(|(id, call)| (*id, call.thread)).collect()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.killable.calls.lock().remove(&self.id);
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
