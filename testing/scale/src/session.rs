//! A synthetic client's session. Like a mount, it has a control connection to every master, for keep-alives and pushes,
//! and one more to the leader for its calls.

use std::time::{Duration, Instant};

use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::Socket;
use mooseng_types::FsError;

use crate::control::Control;
use crate::fleet::Fleet;
use crate::link::{CALL_TIMEOUT, Link, MASTERS, new_caller, pushed, unavailable};
use crate::wait;

/// A call is preceded by a keep-alive if the last one is this old, so that the session's read leases are valid.
const RENEWAL: Duration = Duration::from_secs(1);
/// The pause after a failed attempt is a tenth of the call's time so far, within these bounds.
const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// A session, which is opened by its first call.
pub(crate) struct Session<'a> {
    pub(crate) fleet: &'a Fleet,
    caller: Caller,
    /// 0 until it is open.
    id: u64,
    is_open: bool,
    sequence: u64,
    read_epoch: u64,
    leader: usize,
    /// When the presumed leader last answered a keep-alive.
    resumed: Option<Instant>,
    controls: [Control; MASTERS],
    /// Those to other masters last only until the leader is found, so that the search repeats no handshake.
    calls: [Option<Link>; MASTERS],
}

/// Like a mount, a session passes over a master that cannot take its connection.
fn try_another(error: CallError) -> CallError {
    if matches!(error, CallError::Unavailable { .. }) { CallError::NotLeader { leader: None } } else { error }
}

impl<'a> Session<'a> {
    pub(crate) fn new(fleet: &'a Fleet, name: &str) -> Self {
        let mut caller = new_caller(&fleet.keys, Role::Client, name).enrolling("");
        caller.hello.client_id = mooseng_env::nonce()[..16].to_vec().into();
        Self {
            fleet,
            caller,
            id: 0,
            is_open: false,
            sequence: 0,
            read_epoch: 1,
            leader: 0,
            resumed: None,
            controls: Default::default(),
            calls: Default::default(),
        }
    }

    /// Sends a request to the leader until it is answered or `deadline` passes. Every attempt has the same sequence
    /// number, so a change is made once.
    pub(crate) fn call<R: Rpc>(
        &mut self,
        deadline: Instant,
        request: impl Fn(Option<pb::RequestMeta>) -> R,
    ) -> Result<R::Reply, CallError> {
        self.sequence += 1;
        self.retry(deadline, |this| {
            this.keep_alive()?;
            let meta = pb::RequestMeta { session: this.id, seq: this.sequence, acked_below: this.sequence };
            this.call_once(&request(Some(meta)))
        })
    }

    fn retry<T>(
        &mut self,
        deadline: Instant,
        attempt: impl Fn(&mut Self) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let start = Instant::now();
        loop {
            let error = match attempt(self) {
                Err(error) if Instant::now() < deadline && !wait::is_interrupted() => error,
                outcome => return outcome,
            };
            match &error {
                CallError::Refused(FsError::SessionExpired) => {
                    self.fleet.counters.sessions_lapsed.add(1);
                    (self.is_open, self.resumed) = (false, None);
                    self.read_epoch += 1;
                }
                CallError::NotLeader { leader } => self.follow(leader.as_deref()),
                CallError::Transport(_) => self.follow(None),
                CallError::Unavailable { .. } => {}
                _ => return Err(error),
            }
            self.receive_pushes((start.elapsed() / 10).clamp(RETRY.0, RETRY.1), None);
        }
    }

    /// Turns to the master at `address`, or else to the next one.
    fn follow(&mut self, address: Option<&str>) {
        let leader = address.and_then(|it| self.fleet.master_at(it)).unwrap_or((self.leader + 1) % MASTERS);
        (self.leader, self.resumed) = (leader, None);
    }

    fn call_once<R: Rpc>(&mut self, request: &R) -> Result<R::Reply, CallError> {
        let mut link = match self.calls[self.leader].take() {
            Some(link) => link,
            None => Link::connect(&self.fleet.masters[self.leader], &self.caller).map_err(try_another)?,
        };
        link.pushes.clear();
        let (leader, end) = (self.leader, Instant::now() + CALL_TIMEOUT);
        link.stream.send(request, &[], Duration::ZERO)?;
        // The reply may wait for another client, whose reply waits for this one's acknowledgement.
        while !self.receive_pushes(wait::left(end), Some(link.stream.socket())) && Instant::now() < end {}
        let reply = link.reply::<R>();
        self.calls[leader] = match reply {
            Err(CallError::Transport(_)) => None,
            _ => Some(link),
        };
        let reply = reply?;
        for other in 1..MASTERS {
            self.calls[(self.leader + other) % MASTERS] = None;
        }
        Ok(reply)
    }

    /// Dials the lost control connections. Returns when to call this again.
    fn restore_controls(&mut self) -> Option<Instant> {
        let caller = || self.caller.with_hello(pb::Hello { node_id: self.id, ..self.caller.hello.clone() });
        let controls = self.controls.iter_mut().zip(&self.fleet.masters).filter(|_| self.is_open);
        controls.filter_map(|(control, address)| control.restore(address, caller)).min()
    }

    /// Opens or reclaims the session if necessary, and sends a keep-alive if one is due.
    fn keep_alive(&mut self) -> Result<(), CallError> {
        let read_epoch = self.read_epoch;
        if !self.is_open {
            let pb::Hello { client_id, name, .. } = self.caller.hello.clone();
            let request = pb::OpenSessionRequest { client_id, name, read_epoch, ..Default::default() };
            let id = self.call_once(&request)?.session;
            if id != self.id {
                (self.id, self.sequence, self.controls) = (id, 1, Default::default());
            }
            self.is_open = true;
        }
        if self.resumed.is_some_and(|at| at.elapsed() < RENEWAL) {
            return Ok(());
        }
        self.restore_controls();
        let mut link = self.controls[self.leader].take().map_err(try_another)?;
        let request = pb::ResumeSessionRequest {
            session: self.id,
            list_follows: true,
            read_epoch,
            ..Default::default()
        };
        let reply = link.call(&request);
        if !matches!(reply, Err(CallError::Transport(_))) {
            self.controls[self.leader].link = Some(link);
        }
        self.receive_pushes(Duration::ZERO, None);
        if reply?.read_lease_ms == Some(0) {
            self.read_epoch += 1;
            return Err(unavailable("the read leases have ended"));
        }
        self.resumed = Some(Instant::now());
        Ok(())
    }

    /// Waits until `end`. Meanwhile it answers pushes, restores control connections, and resumes with a new leader.
    pub(crate) fn idle(&mut self, end: Instant) {
        while Instant::now() < end {
            let wake = self.restore_controls().map_or(end, |at| at.min(end));
            self.receive_pushes(wait::left(wake), None);
            if self.resumed.is_none() {
                // The next call reports a failure that persists.
                self.retry(end, Self::keep_alive).ok();
            }
        }
    }

    /// Waits up to `timeout` for something to arrive on a control connection, which it handles, or on `call`. Returns
    /// whether `call` is readable.
    fn receive_pushes(&mut self, timeout: Duration, call: Option<&Socket>) -> bool {
        let is_pending = |link: &mut Link| !link.pushes.is_empty() || link.stream.reader().has_buffered();
        if !self.controls.iter_mut().filter_map(|control| control.link.as_mut()).any(is_pending) {
            let controls =
                self.controls.iter().filter_map(|control| Some(control.link.as_ref()?.stream.socket()));
            let sockets: Vec<_> = call.into_iter().chain(controls).collect();
            match Socket::readable(&sockets, timeout).as_deref() {
                Ok([]) => return false,
                Ok([0, ..]) if call.is_some() => return true,
                _ => {}
            }
        }
        for master in 0..MASTERS {
            let Some(mut link) = self.controls[master].link.take() else { continue };
            self.controls[master].link = self.answer_pushes(&mut link).is_ok().then_some(link);
        }
        false
    }

    /// Acknowledges recalls and invalidations at once, since the client caches nothing.
    fn answer_pushes(&mut self, link: &mut Link) -> Result<(), CallError> {
        link.await_pushes(Duration::ZERO)?;
        for frame in std::mem::take(&mut link.pushes) {
            if let Some(pb::Forget { session, number, read_epoch, .. }) = pushed(&frame) {
                let request =
                    pb::AcknowledgeForgetRequest { session, number, read_epoch, ..Default::default() };
                link.stream.send_one_way(&request)?;
            } else if let Some(pb::Recall { session, number, .. }) = pushed(&frame) {
                link.stream.send_one_way(&pb::AcknowledgeRecallRequest { session, number })?;
            } else if let Some(pb::LeaderChanged { leader_address }) = pushed(&frame) {
                self.follow(Some(&leader_address));
            }
        }
        Ok(())
    }
}
