//! Waits for closes that the kernel has yet to report, before a lock of this mount refuses a call here or elsewhere.
//!
//! A close releases locks, but may return before the mount has handled the kernel's report of it. A call that follows
//! the close must not be refused by such a lock. For another client's call, the leader first sends the holder a
//! *probe*, which asks whether its locks still stand.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::InodeId;
use mooseng_types::lock::{Lock, POLL};

use super::LockService;

/// How often to look for the kernel's report of a close, which is queued before the close returns. Unlike a time, a
/// count grows with the load that delays the report's handler.
const REPORT_CHECKS: usize = 50;
const CHECK_EVERY: Duration = Duration::from_millis(1);

/// Tells whether a lock on the file may have ended with a close. With a lock, only those that conflict with it count.
pub(crate) type MayBeClosed = Box<dyn Fn(InodeId, Option<Lock>) -> bool + Send + Sync>;

impl LockService {
    /// Connects the service to the mount's record of handles.
    pub(crate) fn watch_closes(&self, may_be_closed: MayBeClosed) {
        self.may_be_closed.get_or_init(|| may_be_closed);
    }

    /// Runs `call` once the earlier closes of locks that conflict with `wanted` are known. Does not block.
    pub(crate) fn after_closes(
        self: &Arc<Self>,
        inode: InodeId,
        wanted: Lock,
        call: impl FnOnce() + Send + 'static,
    ) {
        if !self.may_be_closed(inode, Some(wanted)) {
            return call();
        }
        let service = Arc::clone(self);
        let until = self.clock.monotonic() + POLL;
        self.close_waiters.submit_or_run(move || {
            service.wait_while(until, REPORT_CHECKS, || service.may_be_closed(inode, Some(wanted)));
            call();
        });
    }

    /// Answers a probe once the masters have only those locks of the file that programs still hold. The leader repeats a
    /// probe that gets no answer.
    pub(super) fn answer_probe(self: &Arc<Self>, inode: InodeId, ticket: u64) {
        let service = Arc::clone(self);
        let until = self.clock.monotonic() + POLL;
        self.close_waiters.try_submit(move || {
            service.wait_while(until, REPORT_CHECKS, || service.may_be_closed(inode, None));
            let are_releases_done =
                service.wait_while(until, usize::MAX, || service.inspect(|locks| locks.is_releasing(inode)));
            if are_releases_done && let Err(error) = service.masters.locks().answer_probe(inode, ticket) {
                tracing::debug!(%inode, %error, "failed to confirm locks; the leader will ask again");
            }
        });
    }

    fn may_be_closed(&self, inode: InodeId, wanted: Option<Lock>) -> bool {
        self.may_be_closed.get().is_some_and(|may_be_closed| may_be_closed(inode, wanted))
    }

    /// Waits while `condition` holds, until the time `until` or for at most `checks` checks. Returns whether the
    /// condition has ended within those limits.
    fn wait_while(&self, until: Duration, mut checks: usize, condition: impl Fn() -> bool) -> bool {
        while condition() {
            checks -= 1;
            if checks == 0 || self.clock.monotonic() >= until {
                return false;
            }
            self.clock.sleep(CHECK_EVERY);
        }
        true
    }
}
