//! Maintains the connections to the masters; the messages are built in `control/heartbeat.rs`. Only the cells' leaders send commands.
//! They also supply the list of masters, which the configuration only seeds.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::{FsDisk, Threads};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{Agent, FrameStream, Mux, PathExchange};
use mooseng_protocol::{pb, schema};
use parking_lot::Mutex;

use crate::control::cell_epochs::{CellEpochs, StatedEpochs};
use crate::control::epoch::Epoch;
use crate::control::heartbeat::{HeartbeatState, MasterMessage, Reporter};
use crate::control::marks::MarkFile;
use crate::control::master_list::MasterList;
use crate::control::reconnect::Reconnect;
use crate::error::StartError;
use crate::identity::clones;
use crate::runtime::connection::Service;
use crate::runtime::dispatch::Dispatcher;

/// For each step of the handshake. Both timeouts leave room for the longest round trip between regions.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The retry delay for a master of another cluster, which will keep refusing.
const FOREIGN_BACK_OFF: Duration = Duration::from_secs(15);

/// The pause after an incremental report, in which the results of a batch of commands gather for the next one.
const REPORT_PAUSE: Duration = Duration::from_millis(2);

/// State shared by all links.
#[derive(Debug)]
pub(crate) struct LinkContext {
    pub(crate) reporter: Reporter,
    pub(crate) dispatcher: Dispatcher,
    pub(crate) caller: Caller,
    /// Equal for the servers of one machine; 0 if unknown.
    pub(crate) machine: u64,
    pub(crate) heartbeat: Duration,
    /// The masters in the configuration.
    pub(crate) configured: BTreeSet<String>,
    /// The masters last reported by a leader.
    pub(crate) discovered: Mutex<MasterList>,
    /// The master that last replied as a leader.
    pub(crate) leader: Mutex<String>,
    pub(crate) epoch: Arc<Epoch>,
    pub(crate) cell_epochs: Arc<CellEpochs>,
    /// The data directory.
    pub(crate) data: PathBuf,
    /// A random number, never 0, by which the leader distinguishes this process from a clone with the same identity.
    pub(crate) instance: u64,
    /// Why the server has stopped by itself.
    pub(crate) refusal: Arc<Mutex<Option<StartError>>>,
}

impl LinkContext {
    fn wanted(&self) -> BTreeSet<String> {
        &self.configured | &self.discovered.lock().addresses()
    }

    fn stop_as_clone(&self, reason: &str) {
        let error = clones::record(&FsDisk, &self.data, reason);
        tracing::error!(%error, "stopping");
        *self.refusal.lock() = Some(error);
        self.reporter.events.stop();
    }

    /// Returns the masters, the leader first.
    fn leader_first(&self) -> Vec<String> {
        let mut masters = Vec::from_iter(self.wanted());
        let leader = self.leader.lock();
        masters.sort_by_key(|master| *master != *leader);
        masters
    }
}

/// Maintains a link to every master, and the certificate, until shutdown.
pub(crate) fn maintain_links(context: &Arc<LinkContext>) {
    let threads = Threads::default();
    let mut running = BTreeSet::new();
    let mut agent = None;
    // This thread stores the timeline marks (`control/marks.rs`), so that a slow disk delays no heartbeat.
    let mut mark_file = MarkFile::load(Arc::new(FsDisk), &context.data, &context.reporter.marks);
    while !context.reporter.events.stopping() {
        if agent.is_none() {
            let for_agent = Arc::clone(context);
            agent = Agent::start(context.caller.clone(), move || for_agent.leader_first())
                .inspect_err(
                    |error| tracing::error!(%error, "failed to start the certificate agent; retrying"),
                )
                .ok();
        }
        let wanted = context.wanted();
        running.retain(|master| wanted.contains(master));
        for master in wanted {
            if !running.insert(master.clone()) {
                continue;
            }
            let for_link = Arc::clone(context);
            let name = master.clone();
            if let Err(error) = threads.spawn("master-link", move || run(&for_link, &name)) {
                tracing::error!(%error, "failed to start a master link thread; retrying");
                running.remove(&master);
            }
        }
        context.reporter.events.wait_for_stop(context.heartbeat);
        mark_file.update(&context.reporter.marks, context.dispatcher.service().clock.monotonic());
    }
    threads.join();
    // `Duration::MAX` makes the write due, however recent the last one was.
    mark_file.update(&context.reporter.marks, Duration::MAX);
}

/// Maintains the link to `master` until shutdown or until it leaves the group.
fn run(context: &Arc<LinkContext>, master: &str) {
    let mut reconnect = Reconnect::default();
    let clock = &context.dispatcher.service().clock;
    // Whether the last logged failure was a denied credential; `None` if none was logged since the last connection.
    let mut logged = None;
    while !context.reporter.events.stopping() && context.wanted().contains(master) {
        let stated = Arc::default();
        let reason = match connect(context, master, &stated) {
            Ok((mux, paths)) => {
                tracing::info!(master, "connected to master");
                logged = None;
                let connected = clock.monotonic();
                let ended = exchange(context, master, &mux, paths.as_ref(), &stated);
                mux.close();
                reconnect.connection_ended(clock.monotonic().saturating_sub(connected));
                ended
            }
            Err(error) => {
                let node = context.dispatcher.service().credentials.endpoint.node();
                // A master that was restored from a backup may lack the current security policy. If it wants the one
                // that this server offers, another attempt is worthwhile soon.
                if FrameStream::offer_policy(master, node, &error, CONNECT_TIMEOUT) {
                    reconnect = Reconnect::default();
                }
                Err(error)
            }
        };
        let Err(error) = reason else { continue };
        let foreign = matches!(error, CallError::Rejected { .. });
        let is_denied = matches!(error, CallError::Denied { .. });
        let endpoint = &context.dispatcher.service().credentials.endpoint;
        if is_denied && let Err(error) = endpoint.node().reload() {
            tracing::debug!(%error, "failed to read certificate_file again");
        }
        // Repeated failures are logged once. A revocation first closes the link and then denies the credential, so a
        // change between a denial and any other failure is logged too.
        if logged != Some(is_denied) {
            logged = Some(is_denied);
            if foreign {
                tracing::error!(master, %error, "master refuses this server: correct masters, cluster_id or key_file");
            } else if is_denied {
                tracing::error!(master, %error, "master refuses this server's credential; retrying");
            } else {
                tracing::warn!(master, %error, "master is unreachable; retrying");
            }
        }
        context.reporter.events.wait_for_stop(if foreign {
            FOREIGN_BACK_OFF
        } else {
            reconnect.next_pause()
        });
    }
}

fn connect(
    context: &Arc<LinkContext>,
    master: &str,
    stated: &Arc<Mutex<StatedEpochs>>,
) -> Result<(Arc<Mux>, Option<PathExchange>), CallError> {
    let for_push = Arc::clone(context);
    let stated = Arc::clone(stated);
    let on_push = move |kind: u16, body: Bytes| {
        let stated = stated.lock();
        for_push.dispatcher.dispatch(kind, &body, |cell| for_push.cell_epochs.obeys(&stated, cell));
    };
    let own = &context.caller.hello;
    let caller = context.caller.with_hello(pb::Hello { epoch: context.epoch.highest(), ..own.clone() });
    let (mux, reply) = Mux::connect(master, &caller, CONNECT_TIMEOUT, on_push)?;
    if reply.cluster_id != own.cluster_id {
        let message = "the master belongs to another cluster".to_owned();
        return Err(CallError::Rejected { message });
    }
    context.epoch.observe(reply.epoch)?;
    context.dispatcher.service().chain.note_master();
    // A follower may be behind, so a reply without regions does not show that the cluster has none. Only the leader's
    // heartbeat replies clear them.
    if reply.regions.is_some() {
        context.dispatcher.learn_regions(reply.regions.as_ref());
    }
    Ok((mux, PathExchange::with(&caller, &reply)))
}

fn send_report(
    mux: &Mux,
    state: &mut HeartbeatState,
    report: &pb::ChunkReportRequest,
) -> Result<(), CallError> {
    let result = match state.extended_report(report) {
        Some(extended) => mux.call(&extended, &[], CALL_TIMEOUT),
        None => mux.call(report, &[], CALL_TIMEOUT),
    };
    state.on_report_result(result.is_ok());
    result.map(drop)
}

/// Adds what only the runtime knows.
fn complete_heartbeat(context: &LinkContext, request: pb::HeartbeatRequest) -> schema::HeartbeatRequest {
    let Service { cluster_clock, credentials, audit, peer_probes, .. } = context.dispatcher.service();
    schema::HeartbeatRequest {
        fetching: context.dispatcher.fetching(),
        clock_skew_ms: cluster_clock.skew_ms(),
        policy: credentials.endpoint.node().policy().map(|policy| policy.version().into()),
        actions: audit.batch(),
        peers: peer_probes.latencies(),
        ..request.into()
    }
}

/// Sends registration, heartbeats and reports until the connection ends.
fn exchange(
    context: &LinkContext,
    master: &str,
    mux: &Mux,
    paths: Option<&PathExchange>,
    stated: &Mutex<StatedEpochs>,
) -> Result<(), CallError> {
    let mut heartbeat_state = HeartbeatState::default();
    let reporter = &context.reporter;
    let Service { clock, cluster_clock, credentials, audit, .. } = context.dispatcher.service();
    let mut sent = Duration::ZERO;
    while !reporter.events.stopping() && !heartbeat_state.must_reconnect() {
        match heartbeat_state.next(reporter) {
            MasterMessage::Register(request) => {
                let request = schema::RegisterServerRequest {
                    instance: context.instance,
                    machine: context.machine,
                    ..request.into()
                };
                let reply = mux.call(&request, &[], CALL_TIMEOUT);
                match &reply {
                    Err(CallError::NotLeader { leader }) => context.discovered.lock().hint(leader.as_slice()),
                    Ok(reply) if !reply.refusal.is_empty() => {
                        context.stop_as_clone(&reply.refusal);
                        break;
                    }
                    _ => {}
                }
                heartbeat_state.on_register_reply(reporter, reply.map(Into::into))?;
            }
            MasterMessage::Beat(request) => {
                let request = complete_heartbeat(context, request);
                if let Some(paths) = paths {
                    paths.send_if_due(mux);
                }
                sent = clock.monotonic();
                let reply = mux.call(&request, &[], CALL_TIMEOUT)?;
                audit.replied(request.actions.map(|batch| batch.id), &reply);
                context.epoch.observe(reply.epoch)?;
                let epochs = context.cell_epochs.observe(&reply.cells);
                *stated.lock() = epochs;
                if reply.holds_deletions {
                    cluster_clock.hold_deletions(sent);
                }
                if reply.leader {
                    cluster_clock.learn(&**clock, sent, reply.wall_ns);
                    master.clone_into(&mut context.leader.lock());
                }
                credentials.endpoint.policy_seen(reply.policy);
                heartbeat_state.on_heartbeat_reply(reporter, &reply);
                learn_from_reply(context, &reply);
            }
            MasterMessage::Report(request) => {
                send_report(mux, &mut heartbeat_state, &request)?;
                if !request.full {
                    reporter.events.wait_for_stop(REPORT_PAUSE);
                }
                heartbeat_state.yield_to_heartbeat(clock.monotonic() >= sent + context.heartbeat);
            }
            MasterMessage::Wait => {
                heartbeat_state.wait(reporter, context.heartbeat);
                if mux.is_closed() {
                    return Err(CallError::Unavailable {
                        message: "the master closed the connection".into(),
                    });
                }
                heartbeat_state.start_round();
            }
        }
    }
    Ok(())
}

/// Updates the list of masters from a heartbeat reply, and applies a leader's settings.
fn learn_from_reply(context: &LinkContext, reply: &pb::HeartbeatReply) {
    if reply.leader {
        context.dispatcher.leader_replied();
        // The leader of another cell may lag behind the root cell, and then has old settings too.
        let is_current = context.discovered.lock().learn(reply);
        if is_current {
            context.dispatcher.apply_settings(reply);
        }
    } else {
        context.discovered.lock().hear_follower(reply);
    }
}
