//! Background tasks of a client process: session keep-alive, open-file reports, recalls, and release of idle leases and
//! closed files.

use std::time::Duration;

use mooseng_client::file::{Flush, LeaseRelease, WriteBack};
use mooseng_protocol::pb;
use mooseng_protocol::recall::{Recall, Recalled};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_types::{FsError, InodeId};
use prost::Message as _;

use super::process::Process;
use crate::bug::Bug;

const KEEP: Duration = Duration::from_millis(60);
const POLL_INTERVAL: Duration = Duration::from_millis(30);
const RESUME_TIMEOUT: Duration = Duration::from_millis(300);

impl Process {
    /// Sends keep-alives and the open-file list to the leader, indefinitely.
    pub(super) async fn keep_alive(self) {
        loop {
            self.port.sleep(KEEP).await;
            let session = self.session();
            let renewals = self.memory().renewals;
            if session == 0 {
                continue;
            }
            let hint = self.memory().leader_hint.now();
            let (list, read_epoch, sent) = {
                let mut memory = self.memory();
                let now = Some((hint.term, session, memory.cache.epoch()));
                let due = memory.listed_under != now || !memory.opens.list_holds();
                (due.then(|| memory.opens.list()), memory.cache.epoch(), self.port.now())
            };
            let read_epoch = if self.oracle.borrow().read_leases { read_epoch } else { 0 };
            let (is_listed, flushed_attempt) = (list.is_some(), self.memory().flushed_attempt);
            let request = pb::ResumeSessionRequest {
                session,
                open_inodes: list
                    .iter()
                    .flat_map(|list| list.inodes.iter().map(|inode| inode.raw()))
                    .collect(),
                list_follows: list.is_some(),
                as_of: list.as_ref().map_or(0, |list| match self.bug {
                    Some(Bug::OverstateOpenList) => u64::MAX,
                    _ => list.as_of,
                }),
                read_epoch,
                recent_losses: 0,
                traffic: None,
                flushed_attempt,
                flush_error: String::new(),
                delegated: if is_listed {
                    [self.dirty_files(), self.dirty_directories()].concat()
                } else {
                    Vec::new()
                },
            };
            let master = hint.leader.strip_prefix('m').and_then(|digits| digits.parse().ok()).unwrap_or(1);
            self.port.note(|| format!("to master {master}: {request:?}"));
            match self.port.call_master(master, &request, self.port.across(RESUME_TIMEOUT, 3)).await {
                Ok(reply) => {
                    self.resumed(read_epoch, sent, &reply);
                    self.learn_regions(reply.regions.as_ref());
                    let mut memory = self.memory();
                    if memory.leader_hint.term() == hint.term {
                        memory.leader_hint.claimed(&hint.leader);
                    }
                    let term = memory.leader_hint.term();
                    if list.is_some() {
                        memory.listed_under = Some((term, session, read_epoch));
                    }
                }
                Err(CallError::Refused(FsError::SessionExpired)) => {
                    // If renewal fails, the next request retries it.
                    drop(self.renew(session, renewals).await);
                }
                Err(CallError::NotLeader { leader: Some(address) }) => {
                    self.memory().leader_hint.hinted(hint.term, &address, self.port.now());
                }
                // A mount that reads from followers, or locks under a delegation, may have no other request that would find
                // the next leader.
                Err(_) if self.uses_locks() || self.memory().timers.is_wan() => {
                    self.port.hang_up(master);
                    let mut memory = self.memory();
                    memory.leader_hint.silent(hint.term, &hint.leader, self.port.now());
                    memory.listed_under = None;
                }
                Err(_) => self.memory().listed_under = None,
            }
        }
    }

    /// Receives and acknowledges recalls and invalidations, indefinitely.
    pub(super) async fn receive_recalls(self) {
        loop {
            self.port.sleep(POLL_INTERVAL).await;
            while let Some((master, kind, body)) = self.port.next_push() {
                if kind == pb::Forget::KIND
                    && let Ok(forget) = pb::Forget::decode(body.clone())
                {
                    self.invalidate(master, &forget);
                }
                if kind == pb::LockNotice::KIND
                    && let Ok(notice) = pb::LockNotice::decode(body.clone())
                {
                    self.lock_notice(&notice);
                }
                if kind == pb::Recall::KIND
                    && let Ok(recall) = pb::Recall::decode(body)
                    && let Ok(recall) = Recall::try_from(recall)
                    && self.memory().recalls.accept(recall)
                {
                    let Recall { session, number, .. } = recall;
                    let request = pb::AcknowledgeRecallRequest { session: session.raw(), number };
                    self.port.send_to_master(master, &request);
                }
            }
        }
    }

    /// Serves recalls indefinitely. This is a separate task, so that the waiting client is not blocked by this client's
    /// other work.
    pub(super) async fn serve_recalls(self) {
        loop {
            self.port.sleep(POLL_INTERVAL).await;
            while let Some(what) = self.next_recall() {
                let served = self.recalled(what).await;
                let mut memory = self.memory();
                if served {
                    memory.recalls.served(what);
                } else {
                    memory.recalls.defer(what, self.port.now());
                }
            }
        }
    }

    fn next_recall(&self) -> Option<Recalled> {
        self.memory().recalls.next(self.port.now())
    }

    /// Periodically releases idle leases and files that no program has open.
    pub(super) async fn release_idle(self) {
        let mut until_idle = self.port.rng(|rng| rng.ms(300, 2500));
        loop {
            self.port.sleep(POLL_INTERVAL).await;
            // Errors are reported to the programs that wrote.
            drop(self.release_closed().await);
            until_idle = until_idle.saturating_sub(POLL_INTERVAL);
            if until_idle.is_zero() && !self.is_scripted() {
                until_idle = self.port.rng(|rng| rng.ms(300, 2500));
                self.release_random_leases().await;
            }
        }
    }

    /// Commits and syncs expired dirty data, for ever.
    pub(super) async fn write_back(self) {
        if self.is_scripted() {
            return std::future::pending().await;
        }
        let age = self.port.rng(|rng| rng.ms(300, 5000));
        loop {
            self.port.sleep(age / 4).await;
            for inode in self.known() {
                let now = self.port.now();
                let is_known = self.known().contains(&inode);
                let expired =
                    is_known.then(|| self.with(inode, |file| WriteBack::of_expired(file, age, now)));
                if let Some(expired) = expired.flatten() {
                    // The file keeps the error for the programs that wrote.
                    drop(self.run(inode, expired).await);
                }
            }
        }
    }

    /// Serves a recall. Returns `false` if the lease cannot be released yet.
    async fn recalled(&self, what: Recalled) -> bool {
        let Recalled::Chunk { inode, index } = what;
        let now = self.port.now();
        if !self.known().contains(&inode) {
            drop(self.release_leases(inode, &[index]).await);
            return true;
        }
        let give_back = self.with(inode, |file| LeaseRelease::recalled(file, index, now));
        let Some(give_back) = give_back else { return false };
        drop(self.run(inode, give_back).await);
        true
    }

    async fn release_random_leases(&self) {
        let known = self.known();
        let Some(inode) = self.port.rng(|rng| rng.pick(&known).copied()) else { return };
        self.release_file_leases(inode).await;
    }

    /// Flushes a file and releases its write leases.
    pub(super) async fn release_file_leases(&self, inode: InodeId) {
        let now = self.port.now();
        let flush = self.with(inode, |file| Flush::new(file, false, now));
        if self.run(inode, flush).await.is_err() {
            return;
        }
        let give_back = self.with(inode, |file| LeaseRelease::new(file, None, now));
        drop(self.run(inode, give_back).await);
    }
}
