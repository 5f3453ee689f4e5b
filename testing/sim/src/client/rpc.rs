//! A client's requests to the masters: retries, request numbers and session renewal.

use std::cell::RefCell;

use mooseng_client::rpc::{AcrossSessions, Kind, Next, RequestIds, Retry, WithinSession};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::InodeId;

use super::process::{POLL_INTERVAL, Process, Result};
use crate::bug::Bug;

/// The number in a master's address.
pub(super) fn number_of(address: &str) -> u64 {
    address.strip_prefix('m').and_then(|digits| digits.parse().ok()).unwrap_or(1)
}

impl Process {
    /// A request that changes nothing.
    pub(crate) async fn query<R: Rpc>(
        &self,
        what: &'static str,
        make: impl Fn(u64) -> R,
    ) -> Result<R::Reply> {
        self.flush_delegated().await?;
        self.query_now(what, make).await
    }

    /// Like `query`, without first sending pending delegated operations.
    pub(super) async fn query_now<R: Rpc>(
        &self,
        what: &'static str,
        make: impl Fn(u64) -> R,
    ) -> Result<R::Reply> {
        let mut request = AcrossSessions::new(Kind::Query, what);
        loop {
            let session = self.session();
            let (result, is_in_doubt) = self.call_in_session(session, what, || make(session)).await;
            if let Some(result) = request.conclude(result, is_in_doubt) {
                return result;
            }
        }
    }

    /// Sends a modifying request; every attempt uses the same number.
    pub(crate) async fn change<R: Rpc>(
        &self,
        kind: Kind,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        self.flush_delegated().await?;
        self.numbered(kind, what, make).await
    }

    /// Like `change`, for a request about a file's data. It may pass operations that wait for chunkservers.
    pub(super) async fn change_data<R: Rpc>(
        &self,
        inode: InodeId,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        let goal = self.memory().delegated_ops.file_goal(inode);
        self.reach(goal).await?;
        self.numbered(Kind::Bound, what, make).await
    }

    /// Like `change`, without first sending pending delegated operations.
    pub(super) async fn numbered<R: Rpc>(
        &self,
        kind: Kind,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        let mut request = AcrossSessions::new(kind, what);
        loop {
            let session = self.session();
            let number = RefCell::new(self.memory().ids.begin());
            let tries = RefCell::new(0u32);
            let meta = || {
                let mut number = number.borrow_mut();
                *tries.borrow_mut() += 1;
                if *tries.borrow() > 1 && self.bug == Some(Bug::FreshNumbers) {
                    self.memory().ids.end(*number);
                    *number = self.memory().ids.begin();
                }
                pb::RequestMeta { session, seq: *number, acked_below: self.memory().ids.acked_below() }
            };
            let (result, is_in_doubt) = self.call_in_session(session, what, || make(meta())).await;
            if self.session() == session {
                self.memory().ids.end(*number.borrow());
            }
            if let Some(result) = request.conclude(result, is_in_doubt) {
                return result;
            }
        }
    }

    /// Tries a request under one session, which is reclaimed if it has lapsed.
    async fn call_in_session<R: Rpc>(
        &self,
        session: u64,
        what: &'static str,
        make: impl Fn() -> R,
    ) -> (Result<R::Reply>, bool) {
        let mut call = WithinSession::default();
        loop {
            let renewals = self.memory().renewals;
            let (result, is_in_doubt) = self.tries(what, &make).await;
            if !call.needs_renewal(&result, is_in_doubt) {
                return (result, call.is_in_doubt());
            }
            if let Err(error) = self.renew(session, renewals).await {
                return (Err(error), call.is_in_doubt());
            }
            if !call.renewed(self.session() == session) {
                return (result, call.is_in_doubt());
            }
        }
    }

    async fn tries<R: Rpc>(&self, what: &'static str, make: impl Fn() -> R) -> (Result<R::Reply>, bool) {
        let mut retry = Retry::new(what, self.port.now(), self.patience());
        loop {
            let hint = self.memory().leader_hint.now();
            let master = number_of(&hint.leader);
            let timeout = self.port.across(self.port.rng(|rng| rng.ms(250, 700)), 4);
            let request = make();
            self.port.note(|| format!("to master {master}: {what}"));
            let reply = self.port.call_master(master, &request, timeout).await;
            let is_from_leader = matches!(reply, Ok(_) | Err(CallError::Refused(_)));
            let index =
                self.port.reply_index().filter(|_| is_from_leader && self.bug != Some(Bug::IgnoreReplyIndex));
            index.into_iter().for_each(|index| self.memory().router.saw(index));
            let error = match reply {
                Ok(reply) => return (Ok(reply), retry.is_in_doubt()),
                Err(error) => error,
            };
            self.port.note(|| format!("{what}: {error}"));
            if matches!(error, CallError::Transport(_)) {
                self.port.hang_up(master);
            }
            let (now, random) = (self.port.now(), self.port.rng(|rng| rng.below(u64::MAX)));
            let (next, _) = retry.failed(&mut self.memory().leader_hint, &hint, &error, false, now, random);
            match next {
                Next::Again => {}
                Next::Pause(time) | Next::Await(time) => self.port.sleep(time).await,
                Next::End(error) => return (Err(error), retry.is_in_doubt()),
            }
        }
    }

    /// Opens the first session, reclaims one that has lapsed, or replaces one that has ended; once, however many tasks
    /// notice.
    pub(crate) async fn renew(&self, expired: u64, renewals: u64) -> Result<()> {
        while self.memory().renewing {
            self.port.sleep(POLL_INTERVAL).await;
        }
        if self.session() != expired || self.memory().renewals != renewals {
            return Ok(());
        }
        self.memory().renewing = true;
        self.memory().lapses += u64::from(expired != 0);
        if self.bug == Some(Bug::NeverReclaim) {
            self.memory().client_id = self.port.rng(|rng| rng.bytes(16));
        }
        let client_id = self.memory().client_id.clone();
        let request = pb::OpenSessionRequest {
            client_id: client_id.into(),
            name: "client".into(),
            replaces: false,
            cell: self.cell.raw().into(),
            read_epoch: 0,
        };
        let (opened, _) = self.tries("open a session", || request.clone()).await;
        self.learn_packing(opened.as_ref().is_ok_and(|opened| opened.packed));
        self.learn_regions(opened.as_ref().ok().and_then(|opened| opened.regions.as_ref()));
        let mut memory = self.memory();
        memory.renewing = false;
        let opened = opened?;
        memory.renewals += 1;
        memory.listed_under = None;
        if opened.session == expired {
            return Ok(());
        }
        memory.lost_after = memory.contact.silence(self.port.now());
        memory.sessions_lost += u64::from(expired != 0);
        memory.renewed = self.port.now();
        memory.sent_before = memory.sent.clone();
        memory.session = opened.session;
        memory.ids = RequestIds::default();
        Ok(())
    }
}
