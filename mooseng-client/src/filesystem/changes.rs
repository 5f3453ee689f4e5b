//! Orders calls after the abandoned changes of their objects. A write that has timed out could otherwise replace the
//! data of a later one.

use mooseng_types::InodeId;
use parking_lot::{Condvar, Mutex};

use crate::Result;
use crate::interrupt::{self, Interrupt, POLL_INTERVAL};

/// The changes in progress that their callers may abandon. Each occupies a worker, which bounds their number.
#[derive(Debug, Default)]
pub(super) struct Changes {
    running: Mutex<Vec<(Interrupt, [InodeId; 2])>>,
    ended: Condvar,
}

/// Ends a change when it is dropped.
pub(super) struct Running<'a>(&'a Changes, Interrupt);

impl Changes {
    pub(super) const NO_OBJECT: InodeId = InodeId::from_raw(0);

    /// Begins a change after the abandoned ones of its objects. Fails if this call is abandoned itself.
    pub(super) fn admit(&self, objects: [InodeId; 2]) -> Result<Option<Running<'_>>> {
        self.await_abandoned(|it| objects.contains(&it))?;
        let running = self.begin(objects);
        // Either this check fails, or the caller's next call finds the entry.
        interrupt::check().map(|()| running)
    }

    /// Records a change, if its call has a limit.
    pub(super) fn begin(&self, objects: [InodeId; 2]) -> Option<Running<'_>> {
        let token = interrupt::token()?;
        self.running.lock().push((token.clone(), objects));
        Some(Running(self, token))
    }

    /// Waits until no object that `matters` has an abandoned change.
    pub(super) fn await_abandoned(&self, matters: impl Fn(InodeId) -> bool) -> Result<()> {
        let mut running = self.running.lock();
        while running
            .iter()
            .any(|(token, objects)| token.is_raised() && objects.iter().copied().any(&matters))
        {
            interrupt::check()?;
            self.ended.wait_for(&mut running, POLL_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.lock().retain(|(token, _)| !token.is(&self.1));
        self.0.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_an_abandoned_change_holds_back_calls_on_its_objects() {
        let (changes, token, [a, b, c]) =
            (Changes::default(), Interrupt::default(), [2, 3, 4].map(InodeId::from_raw));
        let waits = |object| {
            interrupt::within(Duration::ZERO, || changes.await_abandoned(|it| it == object)).is_err()
        };
        let running = token.run(|| changes.admit([a, b])).unwrap();
        assert_eq!([a, b, c].map(waits), [false; 3]);
        token.raise();
        assert_eq!([a, b, c].map(waits), [true, true, false]);
        drop(running);
        assert!(token.run(|| changes.admit([a; 2])).is_err(), "an abandoned call begins no change");
        assert_eq!([a, b, c].map(waits), [false; 3]);
    }
}
