//! Holds the kernel's requests to the mount's rate limits (docs/design/rate-limits.md).

use fuser::OpenFlags;
use mooseng_protocol::rate_limit::Resource;
use mooseng_types::InodeId;

use super::calls::{Call, Kind, Phase, Request};
use super::reply::Reply;
use crate::Result;
use crate::fuse::Router;
use crate::pure::file::write::append;
use crate::runtime::recording::Operation::{OnNames, Plain};
use crate::runtime::throttle::{AfterWait, Throttle};

/// The limits for which a request waits. The numbers are bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cost {
    Nothing,
    /// It may need the masters. Its requests are charged when they are sent.
    Requests,
    Read(u64),
    Write(u64),
    /// A write that may need the masters too.
    WriteAndRequests(u64),
    /// A write that is charged, but must not wait.
    UrgentWrite(u64),
}

impl Router {
    pub(crate) fn throttle(&self) -> &Throttle {
        &self.namespace.resources().identity.throttle
    }

    /// Returns the cost of a request that carries no data.
    pub(crate) fn cost_of(&self, request: &Request) -> Cost {
        match request.kind {
            // `umount` asks for the attributes of the root, and must not wait for a limit.
            Kind::Query
                if request.operation == Plain("getattr") && request.objects[0] == self.current_root().0 =>
            {
                Cost::Nothing
            }
            Kind::Query | Kind::Change if self.take_retry_pass(request.thread) => Cost::Nothing,
            Kind::Query | Kind::Change => Cost::Requests,
            // Write-back is charged without waiting, so a sync waits until that debt is paid.
            Kind::Sync => Cost::WriteAndRequests(0),
            // A close must not wait, because it releases locks, and a killed process waits for it.
            _ => Cost::Nothing,
        }
    }

    /// Whether the kernel is repeating a call that has met a replaced file. If so, this spends one of the retry's
    /// exemptions from the limits. The kernel repeats a call only once, and would report `ESTALE` if the file were
    /// replaced again during a wait.
    fn take_retry_pass(&self, thread: u32) -> bool {
        if !self.throttle().is_limited() {
            return false;
        }
        self.cells.all().iter().any(|fs| fs.stale_retries.take_pass(thread, fs.now()))
    }

    /// Whether such a repeated call has reached one of the request's objects, and so may wait for it in the kernel.
    fn may_block_retry(&self, request: &Request) -> bool {
        if request.kind != Kind::Change && request.operation != OnNames("lookup") {
            return false;
        }
        let Some(fs) = self.cells.get(request.cell()) else { return false };
        request.objects.iter().any(|object| fs.stale_retries.may_wait_for(*object, fs.now()))
    }

    pub(crate) fn cost_of_write(&self, request: &Request, flags: OpenFlags, length: u64) -> Cost {
        let appends = flags.0 & libc::O_APPEND != 0;
        // Recalls, unlocks, unmounts and dying processes wait for write-back, and no signal ends that wait. Other
        // clients' appends wait for the rest of a record, and would tear it if that came late.
        if request.kind == Kind::WriteBack || (appends && self.awaits_rest_of_append(request.objects[0])) {
            Cost::UrgentWrite(length)
        } else if appends || flags.0 & libc::O_DSYNC != 0 {
            Cost::WriteAndRequests(length)
        } else {
            Cost::Write(length)
        }
    }

    fn awaits_rest_of_append(&self, inode: InodeId) -> bool {
        if !self.throttle().is_limited() {
            return false;
        }
        let Some(fs) = self.cells.get(inode.cell()) else { return false };
        fs.client.inodes.get(inode).is_some_and(|inode| append::awaits_rest(&inode.lock().file, fs.now()))
    }

    /// Waits until the limits allow a request.
    pub(crate) fn pace<R: Reply>(&self, request: &Request, cost: Cost, call: &Call<'_, R>) -> Result<()> {
        let throttle = self.throttle();
        let wait = |resource, cost| throttle.wait(resource, cost, || self.patience(request, call));
        match cost {
            Cost::Nothing => Ok(()),
            Cost::Requests => wait(Resource::Requests, 0),
            Cost::Read(length) => wait(Resource::Read, length),
            Cost::Write(length) => wait(Resource::Write, length),
            Cost::WriteAndRequests(length) => {
                wait(Resource::Requests, 0)?;
                wait(Resource::Write, length)
            }
            Cost::UrgentWrite(length) => {
                throttle.charge(Resource::Write, length);
                Ok(())
            }
        }
    }

    /// Decides whether a request that is held by a limit goes on waiting, or passes because something else depends on
    /// it.
    fn patience<R: Reply>(&self, request: &Request, call: &Call<'_, R>) -> Result<AfterWait> {
        call.note_throttled();
        if self.calls.phase() != Phase::Serving || self.succession.gate.is_closed() {
            return Ok(AfterWait::Overtake);
        }
        if self.may_block_retry(request) {
            return Ok(AfterWait::Overtake);
        }
        // The kernel holds locks for the request, which can hold up an invalidation that another client waits for. The
        // request goes on waiting only if it holds up none.
        if !self.kernel.pending.is_held_up_by(&request.objects) {
            return Ok(AfterWait::Wait);
        }
        // Read-ahead fails instead of passing. The kernel then asks only for the page that the program needs, so that
        // little passes the limit.
        call.refuse_read_ahead()?;
        Ok(AfterWait::Overtake)
    }
}
