//! Maintains the connections to the masters; the messages are built in `control/heartbeat.rs`. Only the leader sends commands. The
//! leader also supplies the list of masters, which the configuration only seeds.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Threads;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::Mux;

use crate::control::epoch::Epoch;
use crate::control::heartbeat::{HeartbeatState, MasterMessage, Reporter};
use crate::runtime::connection::Service;
use crate::runtime::dispatch::Dispatcher;

/// Maximum number of masters in a cluster.
const MASTERS_MAX: usize = 16;
/// For each step of the handshake. Both timeouts leave room for the longest round trip between regions.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const BACK_OFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));
/// The retry delay for a master of another cluster, which will keep refusing.
const FOREIGN_BACK_OFF: Duration = Duration::from_secs(15);

/// State shared by all links.
#[derive(Debug)]
pub(crate) struct LinkContext {
    pub(crate) reporter: Reporter,
    pub(crate) dispatcher: Dispatcher,
    pub(crate) caller: Caller,
    pub(crate) heartbeat: Duration,
    /// The masters in the configuration.
    pub(crate) configured: BTreeSet<String>,
    /// The masters last reported by the leader.
    pub(crate) discovered: Mutex<BTreeSet<String>>,
    pub(crate) epoch: Epoch,
}

impl LinkContext {
    fn wanted(&self) -> BTreeSet<String> {
        let discovered = self.discovered.lock().unwrap_or_else(PoisonError::into_inner);
        self.configured.union(&discovered).cloned().collect()
    }
}

/// Maintains a link to every master until shutdown.
pub(crate) fn maintain_links(context: &Arc<LinkContext>) {
    let threads = Threads::default();
    let mut running = BTreeSet::new();
    while !context.reporter.events.stopping() {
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
    }
    threads.join();
}

/// Maintains the link to `master` until shutdown or until it leaves the group.
fn run(context: &Arc<LinkContext>, master: &str) {
    let mut back_off = BACK_OFF.0;
    let mut logged = false;
    while !context.reporter.events.stopping() && context.wanted().contains(master) {
        let reason = match connect(context, master) {
            Ok(mux) => {
                tracing::info!(master, "connected to master");
                (back_off, logged) = (BACK_OFF.0, false);
                let ended = exchange(context, &mux);
                mux.close();
                ended
            }
            Err(error) => Err(error),
        };
        let Err(error) = reason else { continue };
        let foreign = matches!(error, CallError::Rejected { .. });
        if !std::mem::replace(&mut logged, true) {
            if foreign {
                tracing::error!(master, %error, "master refuses this server: correct masters, cluster_id or key_file");
            } else {
                tracing::warn!(master, %error, "master is unreachable; retrying");
            }
        }
        context.reporter.events.wait_for_stop(if foreign { FOREIGN_BACK_OFF } else { back_off });
        back_off = (back_off * 2).min(BACK_OFF.1);
    }
}

fn connect(context: &Arc<LinkContext>, master: &str) -> Result<Arc<Mux>, CallError> {
    let for_push = Arc::clone(context);
    let on_push = move |kind: u16, body: Bytes| for_push.dispatcher.dispatch(kind, &body);
    let own = &context.caller.hello;
    let caller = context.caller.with_hello(pb::Hello { epoch: context.epoch.highest(), ..own.clone() });
    let (mux, reply) = Mux::connect(master, &caller, CONNECT_TIMEOUT, on_push)?;
    if reply.cluster_id != own.cluster_id {
        let message = "the master belongs to another cluster".to_owned();
        return Err(CallError::Rejected { message });
    }
    context.epoch.observe(reply.epoch)?;
    // A follower may be behind, so only the leader's heartbeat replies can end the regions.
    if reply.regions.is_some() {
        context.dispatcher.learn_regions(reply.regions.as_ref());
    }
    Ok(mux)
}

/// Sends registration, heartbeats and reports until the connection ends.
fn exchange(context: &LinkContext, mux: &Mux) -> Result<(), CallError> {
    let (mut heartbeat_state, reporter) = (HeartbeatState::default(), &context.reporter);
    while !reporter.events.stopping() {
        match heartbeat_state.next(reporter) {
            MasterMessage::Register(request) => {
                heartbeat_state.on_register_reply(reporter, mux.call(&request, &[], CALL_TIMEOUT))?
            }
            MasterMessage::Beat(mut request) => {
                let Service { clock, cluster_clock, .. } = context.dispatcher.service();
                request.clock_skew_ms = cluster_clock.skew_ms();
                let sent = clock.monotonic();
                let mut reply = mux.call(&request, &[], CALL_TIMEOUT)?;
                context.epoch.observe(reply.epoch)?;
                if reply.leader {
                    cluster_clock.learn(&**clock, sent, reply.wall_ns);
                }
                heartbeat_state.on_heartbeat_reply(reporter, &reply);
                if reply.leader {
                    context.dispatcher.apply_settings(&reply);
                    let masters = reply.masters.drain(..).take(MASTERS_MAX).collect();
                    *context.discovered.lock().unwrap_or_else(PoisonError::into_inner) = masters;
                }
            }
            MasterMessage::Report(request) => {
                let result = mux.call(&request, &[], CALL_TIMEOUT);
                heartbeat_state.on_report_result(result.is_ok());
                result?;
                heartbeat_state.yield_to_heartbeat();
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
