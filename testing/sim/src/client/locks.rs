//! A program that appends to one file under a lock, and the client's side of the lock protocol.

use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use mooseng_client::rpc::Kind;
use mooseng_protocol::pb::{self, LockOutcome};
use mooseng_types::lock::POLL;
use mooseng_types::{FsError, INLINE_MAX};

use super::process::{Process, Result};
use super::{Client, Expired};
use crate::bug::Bug;
use crate::invariants::lock_is_exclusive;

const NAME: &str = "locked";
/// How often the client looks for notices.
const TICK: Duration = Duration::from_millis(10);

/// The lock state of a process.
#[derive(Debug, Default)]
pub(super) struct LockState {
    inode: u64,
    /// The session to which the lock and the delegation belong.
    session: u64,
    held: Option<pb::Lock>,
    is_delegated: bool,
    /// Whether a task is changing this state. Only one may.
    is_busy: bool,
    /// The file's size when the holder last looked.
    size: u64,
    is_recalled: bool,
    is_ready: bool,
}

impl LockState {
    pub(super) fn notified(&mut self, notice: &pb::LockNotice) {
        self.is_recalled |= !notice.recalled.is_empty();
        self.is_ready |= !notice.ready.is_empty();
    }
}

impl Process {
    /// Runs `work` while no other task uses the lock state. What an ended session held is forgotten first.
    async fn with_locks<T>(&self, work: impl Future<Output = T>) -> T {
        while self.memory().locks.is_busy {
            self.port.sleep(TICK).await;
        }
        let session = self.session();
        {
            let locks = &mut self.memory().locks;
            if std::mem::replace(&mut locks.session, session) != session {
                (locks.held, locks.is_delegated) = (None, false);
            }
            locks.is_busy = true;
        }
        let done = work.await;
        self.memory().locks.is_busy = false;
        done
    }

    /// Returns the delegation whenever it is recalled.
    pub(super) async fn serve_lock_recalls(self) {
        loop {
            // The task that receives the notice runs earlier in the same poll.
            let take = || std::mem::take(&mut self.memory().locks.is_recalled);
            std::future::poll_fn(|_| if take() { Poll::Ready(()) } else { Poll::Pending }).await;
            self.with_locks(self.return_delegation()).await;
        }
    }

    async fn return_delegation(&self) {
        let (inode, held) = {
            let locks = &mut self.memory().locks;
            locks.is_delegated = false;
            (locks.inode, locks.held.filter(|_| self.bug != Some(Bug::HideLocks)))
        };
        let file = pb::FileLocks { inode, locks: held.into_iter().collect(), waiting: Vec::new() };
        let request = |meta| pb::ReturnLocksRequest { meta: Some(meta), files: vec![file.clone()] };
        // After a failure the delegation is gone as well, and the program's next request fails in the same way.
        drop(self.numbered(Kind::Bound, "return locks", request).await);
    }

    /// Makes one attempt to set or remove the lock. Returns the ticket if it must wait.
    async fn set_lock(&self, lock: pb::Lock, unlock: bool, ticket: u64) -> Result<Option<u64>> {
        let inode = self.lock_inode();
        let is_delegated = self.memory().locks.is_delegated;
        if !is_delegated {
            let request = |meta| pb::SetLockRequest {
                meta: Some(meta),
                inode,
                lock: Some(lock),
                unlock,
                wait: true,
                ticket,
                delegate: true,
                probe: false,
            };
            let reply = self.numbered(Kind::Bound, "set a lock", request).await?;
            match reply.outcome() {
                LockOutcome::Granted => {}
                LockOutcome::Delegated => self.memory().locks.is_delegated = true,
                _ => return Ok(Some(reply.ticket)),
            }
        }
        self.memory().locks.held = Some(lock).filter(|_| !unlock);
        Ok(None)
    }

    fn lock_inode(&self) -> u64 {
        self.memory().locks.inode
    }

    /// Waits until the leader lets this ticket proceed.
    async fn await_turn(&self, lock: pb::Lock, ticket: u64) -> Result<()> {
        let (inode, action) = (self.lock_inode(), pb::LockQuery::Wait.into());
        loop {
            let until = self.port.now() + POLL;
            while self.port.now() < until && !std::mem::take(&mut self.memory().locks.is_ready) {
                self.port.sleep(TICK).await;
            }
            let request = |session| pb::QueryLockRequest {
                session,
                inode,
                lock: Some(lock),
                action,
                ticket,
                probe: false,
            };
            if self.query_now("wait for a lock", request).await?.outcome() != LockOutcome::Pending {
                return Ok(());
            }
        }
    }

    async fn acquire(&self, lock: pb::Lock) -> Result<()> {
        let mut ticket = 0;
        while let Some(place) = self.with_locks(self.set_lock(lock, false, ticket)).await? {
            ticket = place;
            self.await_turn(lock, ticket).await?;
        }
        Ok(())
    }

    /// Handles a failed request: gives up the lock, and acknowledges its revocation if there is one.
    async fn recover_locks(&self) {
        let mut inodes = Vec::new();
        loop {
            {
                let locks = &mut self.memory().locks;
                (locks.held, locks.is_delegated) = (None, false);
            }
            let request =
                |meta| pb::AcknowledgeRevocationRequest { meta: Some(meta), inodes: inodes.clone() };
            match self.numbered(Kind::Bound, "acknowledge a revocation", request).await {
                Ok(reply) if !reply.revoked.is_empty() => inodes = reply.revoked,
                _ => return,
            }
            self.oracle.borrow_mut().revocations += 1;
        }
    }

    /// Appends a byte under the lock, if one is held. Returns the size that it was appended at.
    async fn append_locked(&self) -> Option<u64> {
        self.memory().locks.held?;
        let (inode, data) = (self.lock_inode(), Bytes::from_static(b"x"));
        let append = pb::WriteInlineRequest { inode, data, append: true, ..Default::default() };
        let request = |meta| pb::WriteInlineRequest { meta: Some(meta), ..append.clone() };
        let mut reply = self.numbered(Kind::Bound, "append under a lock", request).await;
        if let Err(error) = &reply {
            let replays = error.is(FsError::LocksRevoked) && self.bug == Some(Bug::ReplayAfterRevocation);
            self.recover_locks().await;
            if replays {
                reply = self.numbered(Kind::Bound, "append again", request).await;
            }
        }
        Some(reply.ok()?.attr?.size - 1)
    }

    /// Releases the lock. Returns whether the masters confirmed that it was still in force.
    async fn unlock(&self) -> bool {
        let Some(lock) = self.memory().locks.held else { return false };
        let is_done = self.set_lock(lock, true, 0).await.is_ok();
        if !is_done {
            self.recover_locks().await;
        }
        is_done && !self.memory().locks.is_delegated
    }
}

impl Client {
    /// Waits for a lock on the shared file, and notes the file's size.
    pub(super) async fn lock(&mut self, exclusive: bool) -> std::result::Result<(), Expired> {
        let process = self.call.process.clone();
        if process.lock_inode() == 0 {
            let inode = match self.call.create(self.call.root(), NAME, false).await? {
                Ok(attr) => attr.inode,
                Err(_) => self.call.lookup(self.call.root(), NAME).await.map_err(|_| Expired)?.inode,
            };
            process.memory().locks.inode = inode;
        }
        while process.acquire(pb::Lock { exclusive, ..Default::default() }).await.is_err() {
            process.with_locks(process.recover_locks()).await;
        }
        let size = self.locked_size().await?;
        process.memory().locks.size = size;
        Ok(())
    }

    async fn locked_size(&self) -> std::result::Result<u64, Expired> {
        Ok(self.call.getattr(self.call.process.lock_inode()).await.map_err(|_| Expired)?.size)
    }

    /// Appends a byte, which must land where the holder saw the end of the file.
    pub(super) async fn write_locked(&mut self) {
        let process = &self.call.process;
        let seen = process.memory().locks.size;
        if seen >= INLINE_MAX {
            return;
        }
        let Some(at) = process.with_locks(process.append_locked()).await else { return };
        process.memory().locks.size = at + 1;
        self.oracle.borrow_mut().locked_writes += 1;
        lock_is_exclusive(seen, at).into_iter().for_each(|problem| self.report_violation(problem));
    }

    /// Releases the lock. If it was in force until then, the file has the size that the holder expects.
    pub(super) async fn unlock(&mut self) -> std::result::Result<(), Expired> {
        let (process, size) = (&self.call.process, self.locked_size().await?);
        let seen = process.memory().locks.size;
        if process.with_locks(process.unlock()).await {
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
