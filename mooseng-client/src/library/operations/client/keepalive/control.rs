//! The control connection to one master, which carries keep-alives and receives pushes.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::rpc_metrics::Outcome;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{Mux, PathExchange};
use mooseng_protocol::{pb, schema};
use prost::Message as _;

use crate::library::operations::Client;
use crate::library::operations::keepalive_events::{ConnectOutcome, Event, Events};
use crate::library::operations::locks::LockService;
use crate::pure::rpc::silence::Silence;
use crate::runtime::AckChannel;
use crate::runtime::failure::PanicGuard;
use crate::runtime::master::MasterClient;
use crate::runtime::recall::{RecallHandler, Wake};
use crate::runtime::trace::Link;
use crate::runtime::write_recalls::WriteRecallHandler;

/// Longest retry delay for a lost or failed control connection. Until then, a restarted master can neither notify this
/// client nor be queried. The delay is random, because all clients lose a master at the same moment.
const RECONNECT: Duration = Duration::from_millis(700);
/// That delay doubles this often while the master answers but cannot take the connection, as when it is being rebuilt.
/// Each attempt then costs it a handshake.
const DOUBLINGS_MAX: u32 = 2;
/// How often a pending call checks whether the leader has changed.
const SLICE: Duration = Duration::from_millis(50);

/// The kind of the last push, with which the reader reports the end of the connection.
const CONNECTION_ENDED: u16 = 0;

/// A connection for pushes from a master. The client keeps one to each master, because any may become leader.
pub(super) struct Control {
    pub(super) address: String,
    pub(super) mux: Option<Arc<Mux>>,
    paths: Option<PathExchange>,
    /// Another thread is connecting, so a host that is down delays only that thread.
    connecting: bool,
    /// An unreachable master is not retried before this time.
    retry_at: Duration,
    silence: Silence,
    /// The number of consecutive attempts that the master has turned away, up to [`DOUBLINGS_MAX`].
    refusals: u32,
}

/// Sends the request and waits for the reply while `keep_waiting` returns true.
fn call(
    masters: &MasterClient,
    mux: &Arc<Mux>,
    request: &schema::ResumeSessionRequest,
    keep_waiting: impl Fn() -> bool,
) -> std::result::Result<schema::ResumeSessionReply, CallError> {
    let (sender, receiver) = sync_channel(1);
    let timeout = masters.timers().keep_alive();
    let metrics = masters.metrics();
    let link = Link::to(mux.peer());
    let mut trace = metrics.enter::<schema::ResumeSessionRequest>(link);
    mux.start(request, &[], move |reply| {
        // An error means that the caller has stopped waiting.
        drop(sender.try_send(reply));
    });
    for _ in 0..timeout.as_millis() / SLICE.as_millis() {
        match receiver.recv_timeout(SLICE) {
            Ok(reply) => {
                metrics.leave(trace, link, Outcome::of(&reply));
                return reply;
            }
            Err(RecvTimeoutError::Timeout) if keep_waiting() => metrics.waiting(&mut trace, link),
            Err(_) => break,
        }
    }
    metrics.leave(trace, link, Outcome::Lost);
    let deadline_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    Err(TransportError::TimedOut { peer: mux.peer().to_owned(), deadline_ms }.into())
}

impl Control {
    pub(super) fn new(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            mux: None,
            paths: None,
            connecting: false,
            retry_at: Duration::ZERO,
            silence: Silence::default(),
            refusals: 0,
        }
    }

    /// Sends a keep-alive, unless there is no connection. While this thread waits for a frozen leader, it reconnects to
    /// no other master.
    pub(super) fn call(
        &mut self,
        masters: &MasterClient,
        request: &schema::ResumeSessionRequest,
        term: u64,
    ) -> Option<std::result::Result<schema::ResumeSessionReply, CallError>> {
        let is_working = || !masters.failure().has_occurred();
        let mux = self.mux.as_ref().filter(|mux| !mux.is_closed() && is_working())?;
        let result = call(masters, mux, request, || masters.watch().term() == term && is_working());
        if !matches!(result, Err(CallError::Transport(TransportError::TimedOut { .. }))) {
            self.silence = Silence::default();
            return Some(result);
        }
        // A network path can block the replies and recalls while keep-alives still reach the master and renew the
        // leases. Other clients would then wait for a recall for as long as this connection stays, so a silent one is
        // closed.
        let silent_for = self.silence.timed_out(mux.traffic().received_bytes, masters.now());
        if silent_for >= masters.timers().silent_control() {
            mux.close();
        }
        Some(result)
    }

    /// Records the end of a connection attempt.
    pub(super) fn connected(&mut self, outcome: ConnectOutcome) {
        self.connecting = false;
        self.refusals =
            if matches!(outcome, ConnectOutcome::Refused) { DOUBLINGS_MAX.min(self.refusals + 1) } else { 0 };
        if let ConnectOutcome::Connected(mux, paths) = outcome {
            self.mux = Some(mux);
            self.silence = Silence::default();
            self.paths = paths;
        }
    }

    /// Reports broken network paths to the master, and asks it for the servers' addresses, if that is due.
    pub(super) fn exchange_paths(&self) {
        if let (Some(mux), Some(paths)) = (&self.mux, &self.paths) {
            paths.send_if_due(mux);
        }
    }

    fn is_lost(&self) -> bool {
        !self.connecting && self.mux.as_ref().is_none_or(|mux| mux.is_closed())
    }

    /// Returns the time until the next connection attempt, if one is scheduled.
    pub(super) fn reconnects_in(&self, now: Duration) -> Option<Duration> {
        let left = self.retry_at.checked_sub(now)?;
        if self.is_lost() { Some(left) } else { None }
    }

    pub(super) fn keep_connected(
        &mut self,
        client: &Client,
        masters: &Arc<MasterClient>,
        events: &Events,
        now: Duration,
    ) {
        if !self.is_lost() || now < self.retry_at {
            return;
        }
        self.retry_at = now + masters.jittered(RECONNECT * (1 << self.refusals));
        let address = self.address.clone();
        let masters = Arc::clone(masters);
        let events = events.clone();
        let channel = AckChannel::new(Arc::clone(masters.metrics()), Arc::clone(masters.failure()));
        let meta_cache = Arc::clone(&client.meta_cache);
        let dirty_files = Arc::clone(&client.queues.dirty_files);
        let due = events.clone();
        let on_commit_due: Wake = Arc::new(move || due.push(Event::CommitDue));
        let commits = Arc::clone(&client.queues.deferred_commits);
        let recalls = RecallHandler::new(
            meta_cache,
            Arc::downgrade(&client.inodes) as _,
            dirty_files,
            commits,
            on_commit_due,
            &masters,
            channel.clone(),
        );
        let write_recalls = client.queues.write_recalls.handler(channel.clone());
        let locks = Arc::clone(&client.locks);
        self.connecting = client.queues.connectors.try_submit(move || {
            let mux = connect(&address, &masters, &events, recalls, write_recalls, locks, &channel);
            events.must_push(Event::Connected(address, mux));
        });
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        // A queued acknowledgement would keep the connection open.
        if let Some(mux) = &self.mux {
            mux.close();
        }
    }
}

fn connect(
    address: &str,
    masters: &Arc<MasterClient>,
    events: &Events,
    recalls: RecallHandler,
    mut write_recalls: WriteRecallHandler,
    locks: Arc<LockService>,
    channel: &AckChannel,
) -> ConnectOutcome {
    let events = events.clone();
    let watch = Arc::clone(masters.watch());
    let on_quota_notice = masters.quota_listener();
    // The reader's thread owns `on_push`, so any panic there drops the guard.
    let guard = PanicGuard::new(Arc::clone(masters.failure()));
    let on_push = move |kind, body: Bytes| match kind {
        _ if guard.has_failed() => {}
        CONNECTION_ENDED => events.push(Event::ConnectionEnded),
        // `Recall` asks for the write lease of a chunk, and `Forget` for leases on inodes.
        pb::Recall::KIND => write_recalls.handle(body),
        pb::Forget::KIND => recalls.handle(body),
        pb::LockNotice::KIND => locks.notice(body),
        pb::QuotaNotice::KIND => {
            on_quota_notice(body);
            events.push(Event::CommitDue);
        }
        pb::LeaderChanged::KIND => {
            if let Ok(push) = pb::LeaderChanged::decode(body) {
                // Wake callers waiting for the old leader at once; the thread then reports the open files to the new
                // one.
                watch.claimed(&push.leader_address);
                events.push(Event::LeaderChanged);
            }
        }
        _ => {}
    };
    let caller = masters.control_caller();
    let begun = masters.now();
    let connect = || Mux::connect(address, &caller, masters.connect_timeout(), on_push);
    match masters.metrics().pass::<pb::Hello, _>(address, connect) {
        Ok((_, reply)) if !masters.watch().is_current(reply.epoch) => {
            tracing::debug!(address, "ignoring a master from before a forced recovery");
            ConnectOutcome::Failed
        }
        Ok((mux, reply)) => {
            // After a firewall has opened again, TCP may wait for minutes before it retransmits.
            if let Err(error) = mux.set_user_timeout(masters.timers().unacknowledged_control()) {
                tracing::debug!(address, %error, "failed to limit the retransmissions of a control connection");
            }
            channel.connect(&mux);
            masters.watch().add_link(address, reply.master_number, &mux);
            masters.note_connected(address, &reply, masters.now().saturating_sub(begun));
            // All cells share one view of the network, so only the root cell's connections exchange paths.
            let is_root = caller.hello.cell == 0;
            ConnectOutcome::Connected(mux, if is_root { PathExchange::with(&caller, &reply) } else { None })
        }
        Err(error) => {
            tracing::debug!(address, %error, "no control connection");
            if matches!(error, CallError::Denied { .. }) && *masters.leader().0 == *address {
                masters.credentials().refused(masters.now(), &error.to_string());
            }
            if matches!(error, CallError::Unavailable { .. }) {
                ConnectOutcome::Refused
            } else {
                ConnectOutcome::Failed
            }
        }
    }
}
