//! A program that appends to one file under a lock, and a runtime for the client's lock core.

use std::collections::{BTreeMap, VecDeque};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use mooseng_client::locks::{Action, CallKind, Conditions, Effect, Job, Locks, Outcome};
use mooseng_client::messages::locks::{self as messages, LockRequest};
use mooseng_client::rpc::Kind;
use mooseng_protocol::pb;
use mooseng_types::lock::{Lock, LockKind, LockMode, LockOwner, LockRange};
use mooseng_types::{FsError, INLINE_MAX, InodeId, SessionId};

use super::process::{Process, Result};
use super::{Client, Expired};
use crate::bug::Bug;
use crate::invariants::lock_is_exclusive;

const NAME: &str = "locked";
/// How often the client looks for work.
const TICK: Duration = Duration::from_millis(10);
const OWNER: LockOwner = LockOwner { session: SessionId::from_raw(0), kind: LockKind::Flock, id: 1 };

/// The lock state of a process.
#[derive(Debug, Default)]
pub(super) struct LockState {
    core: Locks,
    /// The locked file, once the program has found it.
    inode: Option<InodeId>,
    /// The session to which the core's locks belong.
    session: u64,
    /// The session cannot time out before this time.
    confirmed_until: Duration,
    /// A revocation awaits its handling.
    is_revoked: bool,
    /// The number of revocations, and the jobs with that number at their start.
    fences: u64,
    jobs: VecDeque<(Job, u64)>,
    calls: u64,
    replies: BTreeMap<u64, Result<Option<Lock>>>,
    /// The file's size when the holder last looked.
    size: u64,
}

impl LockState {
    /// Records the reply to a keep-alive that was sent at this time.
    pub(super) fn resumed(&mut self, sent: Duration, reply: &pb::ResumeSessionReply) {
        self.confirmed_until = sent + Duration::from_millis(reply.timeout_ms.into()) / 10 * 9;
        self.is_revoked |= reply.locks_revoked;
    }

    fn revoke(&mut self, inode: InodeId, now: Conditions) {
        self.fences += 1;
        self.core.revoke(inode, now);
    }
}

impl Process {
    /// Changes the core, and collects its effects. What an ended session held is revoked first.
    fn update_locks<T>(&self, change: impl FnOnce(&mut LockState, Conditions) -> T) -> T {
        let (session, time, patience) = (self.session(), self.port.now(), self.patience());
        let locks = &mut self.memory().locks;
        let is_confirmed = time < locks.confirmed_until && !locks.is_revoked;
        let now = Conditions { time, is_supported: true, is_confirmed, patience, changes: 0 };
        if std::mem::replace(&mut locks.session, session) != session {
            locks.core.of_session().into_iter().for_each(|inode| locks.revoke(inode, now));
        }
        let result = change(locks, now);
        for effect in locks.core.take_effects() {
            match effect {
                Effect::Reply(id, reply) => drop(locks.replies.insert(id, reply)),
                Effect::Run(job) => locks.jobs.push_back((job, locks.fences)),
            }
        }
        result
    }

    pub(super) fn lock_notice(&self, notice: &pb::LockNotice) {
        self.update_locks(|locks, now| {
            if notice.session == locks.session {
                locks.is_revoked |= notice.revoked;
                notice.ready.iter().for_each(|inode| locks.core.ready(InodeId::from_raw(*inode), now));
                notice.recalled.iter().for_each(|inode| locks.core.recall(InodeId::from_raw(*inode), now));
            }
        });
    }

    /// Runs the core's jobs and handles revocations, from the program's first lock on.
    pub(super) async fn serve_locks(self) {
        std::future::poll_fn(|_| if self.uses_locks() { Poll::Ready(()) } else { Poll::Pending }).await;
        loop {
            self.handle_revocation().await;
            let next = self.update_locks(|locks, now| {
                locks.core.tick(now);
                locks.jobs.pop_front().map(|(job, fences)| (job, fences == locks.fences))
            });
            let Some((job, is_current)) = next else {
                self.port.sleep(TICK).await;
                continue;
            };
            let result = if is_current {
                self.run_lock_job(job.clone()).await
            } else {
                Err(FsError::LocksRevoked.into())
            };
            self.memory().locks.is_revoked |=
                is_current && result.as_ref().is_err_and(|it| it.is(FsError::LocksRevoked));
            self.handle_revocation().await;
            self.update_locks(|locks, now| locks.core.done(job.inode, result, now));
        }
    }

    async fn run_lock_job(&self, mut job: Job) -> Result<Outcome> {
        if let (Action::Return(held), Some(Bug::HideLocks)) = (&mut job.action, self.bug) {
            held.clear();
        }
        let reply = match messages::request(&job) {
            LockRequest::Set(set) => {
                self.numbered(Kind::Bound, "set a lock", |meta| pb::SetLockRequest {
                    meta: Some(meta),
                    ..set
                })
                .await?
            }
            LockRequest::Query(query) => {
                self.query_now("ask about a lock", |session| pb::QueryLockRequest { session, ..query })
                    .await?
            }
            LockRequest::Return(file) => {
                let request = |meta| pb::ReturnLocksRequest { meta: Some(meta), files: vec![file.clone()] };
                return self.numbered(Kind::Bound, "return locks", request).await.map(|_| Outcome::Granted);
            }
        };
        Ok(messages::outcome(reply, SessionId::from_raw(self.session()))?)
    }

    /// Drops the revoked locks, and then acknowledges that.
    async fn handle_revocation(&self) {
        let mut inodes: Vec<u64> = Vec::new();
        while self.memory().locks.is_revoked {
            let request =
                |meta| pb::AcknowledgeRevocationRequest { meta: Some(meta), inodes: inodes.clone() };
            let reply = self.numbered(Kind::Bound, "acknowledge a revocation", request).await;
            inodes = reply.map(|reply| reply.revoked).unwrap_or_default();
            self.update_locks(|locks, now| {
                inodes.iter().for_each(|inode| locks.revoke(InodeId::from_raw(*inode), now));
                locks.is_revoked = !inodes.is_empty();
            });
            self.oracle.borrow_mut().revocations += u64::from(!inodes.is_empty());
        }
    }

    /// Makes a program's call on the whole file.
    async fn call_lock(&self, kind: CallKind, mode: LockMode) -> Result<Option<Lock>> {
        let (inode, lock) = (self.lock_inode(), Lock { owner: OWNER, mode, range: LockRange::ALL, pid: 0 });
        let id = self.update_locks(|locks, now| {
            locks.calls += 1;
            locks.core.call(locks.calls, inode, kind, lock, now);
            locks.calls
        });
        loop {
            if let Some(reply) = self.memory().locks.replies.remove(&id) {
                return reply;
            }
            self.port.sleep(TICK).await;
        }
    }

    pub(super) fn uses_locks(&self) -> bool {
        self.memory().locks.inode.is_some()
    }

    fn lock_inode(&self) -> InodeId {
        self.memory().locks.inode.unwrap_or(InodeId::ROOT)
    }

    fn holds_lock(&self) -> bool {
        let inode = self.lock_inode();
        self.update_locks(|locks, _| locks.core.own_lock(inode, OWNER, LockRange::ALL).is_some())
    }

    /// Appends a byte under the lock, if one is held. Returns the size that it was appended at.
    async fn append_locked(&self) -> Option<u64> {
        self.holds_lock().then_some(())?;
        let (inode, data) = (self.lock_inode().raw(), Bytes::from_static(b"x"));
        let append = pb::WriteInlineRequest { inode, data, append: true, ..Default::default() };
        let request = |meta| pb::WriteInlineRequest { meta: Some(meta), ..append.clone() };
        let mut reply = self.numbered(Kind::Bound, "append under a lock", request).await;
        if reply.as_ref().is_err_and(|error| error.is(FsError::LocksRevoked)) {
            self.memory().locks.is_revoked = true;
            while self.memory().locks.is_revoked {
                self.port.sleep(TICK).await;
            }
            if self.bug == Some(Bug::ReplayAfterRevocation) {
                reply = self.numbered(Kind::Bound, "append again", request).await;
            }
        }
        Some(reply.ok()?.attr?.size - 1)
    }

    /// Releases the lock. Returns whether the masters confirmed that it was still in force.
    async fn unlock(&self) -> bool {
        let is_stored = self.holds_lock() && self.memory().locks.core.delegated().next().is_none();
        self.call_lock(CallKind::Close, LockMode::Exclusive).await.is_ok() && is_stored
    }
}

impl Client {
    /// Waits for a lock on the shared file, and notes the file's size.
    pub(super) async fn lock(&mut self, exclusive: bool) -> std::result::Result<(), Expired> {
        let process = self.call.process.clone();
        if !process.uses_locks() {
            let inode = match self.call.create(self.call.root(), NAME, false).await? {
                Ok(attr) => attr.inode,
                Err(_) => self.call.lookup(self.call.root(), NAME).await.map_err(|_| Expired)?.inode,
            };
            process.memory().locks.inode = Some(InodeId::from_raw(inode));
        }
        let mode = if exclusive { LockMode::Exclusive } else { LockMode::Shared };
        while process.call_lock(CallKind::Wait, mode).await.is_err() {}
        let size = self.locked_size().await?;
        process.memory().locks.size = size;
        Ok(())
    }

    async fn locked_size(&self) -> std::result::Result<u64, Expired> {
        Ok(self.call.getattr(self.call.process.lock_inode().raw()).await.map_err(|_| Expired)?.size)
    }

    /// Appends a byte, which must land where the holder saw the end of the file.
    pub(super) async fn write_locked(&mut self) {
        let process = &self.call.process;
        let seen = process.memory().locks.size;
        if seen >= INLINE_MAX {
            return;
        }
        let Some(at) = process.append_locked().await else { return };
        process.memory().locks.size = at + 1;
        self.oracle.borrow_mut().locked_writes += 1;
        lock_is_exclusive(seen, at).into_iter().for_each(|problem| self.report_violation(problem));
    }

    /// Releases the lock. If it was in force until then, the file has the size that the holder expects.
    pub(super) async fn unlock(&mut self) -> std::result::Result<(), Expired> {
        let (process, size) = (&self.call.process, self.locked_size().await?);
        let seen = process.memory().locks.size;
        if process.unlock().await {
            lock_is_exclusive(seen, size).into_iter().for_each(|problem| self.report_violation(problem));
        }
        Ok(())
    }

    /// Holds a random lock for a while. Some pauses are long enough for another client to get the delegation.
    pub(super) async fn lock_round(&mut self) -> std::result::Result<(), Expired> {
        let port = self.call.port.clone();
        let exclusive = port.rng(|rng| rng.chance(750));
        self.lock(exclusive).await?;
        port.sleep(port.rng(|rng| rng.ms(0, 200))).await;
        if exclusive {
            self.write_locked().await;
        }
        self.unlock().await?;
        port.sleep(port.rng(|rng| if rng.chance(150) { rng.ms(2000, 6000) } else { rng.ms(0, 100) })).await;
        Ok(())
    }
}
