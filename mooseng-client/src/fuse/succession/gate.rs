//! The gate at which changes wait while a process prepares to hand its mount over. The kernel resends them to the successor.

use std::time::Duration;

use mooseng_env::Condvar;
use parking_lot::Mutex;

use crate::Result;
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::fuse::serving::calls::Kind;

#[derive(Debug, Default)]
struct Lane {
    is_closed: bool,
    passing: usize,
}

/// Has two lanes: 0 for programs' requests, and 1 for the kernel's write-back. A program's request may wait for
/// write-back, so lane 0 closes first.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    lanes: Mutex<[Lane; 2]>,
    changed: Condvar,
}

/// Counts a request as passing, in the lane with this index, until it is dropped.
pub(crate) struct AdmittedRequest<'a>(&'a Gate, usize);

impl Gate {
    /// Waits while the gate is closed. A request that can simply be repeated needs no gate.
    pub(crate) fn pass(&self, kind: &Kind) -> Result<Option<AdmittedRequest<'_>>> {
        let lane = match kind {
            // A sync consumes the errors that it reports, so it cannot simply be repeated.
            Kind::Change | Kind::Sync => 0,
            Kind::WriteBack => 1,
            _ => return Ok(None),
        };
        let mut lanes = self.lanes.lock();
        while lanes[lane].is_closed {
            interrupt::check()?;
            self.changed.wait_for(&mut lanes, POLL_INTERVAL);
        }
        lanes[lane].passing += 1;
        Ok(Some(AdmittedRequest(self, lane)))
    }

    /// Closes the lanes in turn. Returns whether the requests that had passed each have ended within `limit`.
    pub(super) fn close(&self, limit: Duration) -> bool {
        let mut lanes = self.lanes.lock();
        for lane in 0..2 {
            lanes[lane].is_closed = true;
            self.changed.wait_while_for(&mut lanes, |lanes| lanes[lane].passing > 0, limit);
            if lanes[lane].passing > 0 {
                return false;
            }
        }
        true
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.lanes.lock()[0].is_closed
    }

    pub(super) fn open(&self) {
        for lane in self.lanes.lock().iter_mut() {
            lane.is_closed = false;
        }
        self.changed.notify_all();
    }
}

impl Drop for AdmittedRequest<'_> {
    fn drop(&mut self) {
        let lane = &mut self.0.lanes.lock()[self.1];
        lane.passing -= 1;
        if lane.is_closed {
            self.0.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_back_passes_until_changes_have_ended() {
        let gate = Gate::default();
        let passes = |kind| interrupt::within(Duration::ZERO, || gate.pass(&kind).map(drop)).is_ok();
        let change = gate.pass(&Kind::Change).unwrap();
        assert!(!gate.close(Duration::ZERO) && !passes(Kind::Change) && passes(Kind::WriteBack));
        drop(change);
        assert!(gate.close(Duration::ZERO) && !passes(Kind::WriteBack) && passes(Kind::Query));
        gate.open();
        assert!(passes(Kind::Change));
    }
}
