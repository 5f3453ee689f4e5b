//! The keep-alive thread: renews the session and its read leases, tracks the leader, and releases idle write leases.
//!
//! All read leases of a client belong to one *epoch*. They all end when a new epoch begins.

mod control;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, FsError, InodeId, SessionId};

use self::control::Control;
use super::Client;
use crate::library::operations::keepalive_events::{ConnectOutcome, Event, EventReceiver, Events};
use crate::pure::cache::MetaCache;
use crate::runtime::master::{MasterClient, Session};
use crate::runtime::write_gate::Flushed;

/// Interval for reporting closed files to the masters; a large backlog is sent sooner.
const RELEASE_INTERVAL: Duration = Duration::from_millis(200);
/// First retry delay for a leader that cannot serve yet; it doubles on each retry. Other clients' changes wait for
/// this.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Interval for releasing idle leases and restoring lost connections.
const TICK: Duration = Duration::from_secs(1);
/// Longest time the masters wait for the kernel to invalidate an epoch. After a leader change, all other clients wait
/// too.
const INVALIDATION_WAIT: Duration = Duration::from_millis(20);

/// The circumstances under which a leader has received the list of open files. If any changes, it needs the list again.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ReportScope {
    /// The term of the leader hint.
    term: u64,
    session: SessionId,
    read_epoch: u64,
}

/// A keep-alive that is being sent.
struct Outgoing {
    request: schema::ResumeSessionRequest,
    scope: ReportScope,
    session_timeout: Duration,
    /// The flush for a switch that the request reports.
    flushed: Option<Flushed>,
    /// The leases count from this time, so that they end here before they end at the leader.
    sent: Duration,
}

/// Whether another keep-alive must follow at once.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Done,
    /// The read leases had expired, and can be reacquired.
    Repeat,
}

/// The state of the keep-alive thread.
struct KeepAlive<'a> {
    masters: &'a Arc<MasterClient>,
    events: &'a Events,
    controls: Vec<Control>,
    /// Set once a leader has the list of open files.
    reported_for: Option<ReportScope>,
    /// The session's renewal count at that time.
    renewals: u64,
    /// When the leader last received a keep-alive; `None` if one is due now.
    last_alive: Option<Duration>,
    /// Delay before retrying a leader that could not serve yet.
    retry_delay: Option<Duration>,
    /// The read-lease epoch in which the open files were last revalidated.
    revalidated_epoch: u64,
    /// That revalidation was incomplete and must be repeated.
    revalidation_failed: Arc<AtomicBool>,
    /// The leader term for which connections were opened in advance.
    warm_term: u64,
    /// The flush for a switch that the leader last heard of.
    flushed: Option<Flushed>,
}

/// The thread's body; returns on a stop event or when the client fails or is dropped.
pub(crate) fn run(
    client: &Weak<Client>,
    masters: &Arc<MasterClient>,
    events: &Events,
    receiver: &EventReceiver,
) {
    let mut keepalive = KeepAlive {
        masters,
        events,
        controls: Vec::new(),
        reported_for: None,
        renewals: 0,
        last_alive: None,
        retry_delay: None,
        revalidated_epoch: MetaCache::FIRST_EPOCH,
        revalidation_failed: Arc::default(),
        warm_term: 0,
        flushed: None,
    };
    let mut last_tick = Duration::ZERO;
    let mut pause = Duration::ZERO;
    loop {
        let event = receiver.next(pause);
        let Some(client) = client.upgrade() else { return };
        if masters.failure().has_occurred() {
            return;
        }

        let mut waiting_open = None;
        match event {
            Ok(Event::LeasesWanted(sender)) => waiting_open = Some(sender),
            Ok(Event::Stop) | Err(RecvTimeoutError::Disconnected) => return,
            Ok(Event::Connected(address, outcome)) => keepalive.connected(&address, outcome),
            Ok(Event::LeaderChanged | Event::ConnectionEnded | Event::CommitDue)
            | Err(RecvTimeoutError::Timeout) => {}
        }

        // Other clients' recalls may be waiting for deferred commits and for quota credit, so those go first.
        let now = client.clock.monotonic();
        client.data_sync.send_deferred_commits(now);
        client.quotas.return_due(now);

        if keepalive.keep_alive(&client, now) == Round::Repeat {
            keepalive.keep_alive(&client, now);
        }
        // Dropping the sender wakes the open that has been waiting for the read leases.
        drop(waiting_open);
        pause = keepalive.next_pause(now);

        keepalive.revalidate_open_files(&client);
        keepalive.warm_up(&client);
        client.queues.dirty_files.acknowledge_despite_stalls(masters.op_queue());
        client.handles.release_closed_soon();
        client.admission.follow_export(now);
        client.background.commit_mapped(now);
        if now.saturating_sub(last_tick) >= TICK {
            last_tick = now;
            tick(&client, now);
        }
    }
}

/// Releases idle leases, connections and memory, and adapts the pools of threads.
fn tick(client: &Client, now: Duration) {
    let masters = &client.masters;
    client.background.release_idle(now);

    let has_stalls = client.inodes.all().iter().any(|inode| inode.lock().file.is_stalled());
    client.queues.flushers.tick(now);
    client.reader.tick(now);
    client.queues.add_spare_threads(has_stalls);
    client.locks.workers.add_spare_threads(has_stalls);

    client.access_times.send_soon(now);
    masters.contents.lock().trim(now);
    client.queues.reservations.maintain();
    masters.close_idle_connections(now);
    if masters.leader_silence() > masters.session().timeout / 2 {
        masters.watch().add_masters(masters.credentials().remembered.reload());
    }
    client.chunks.trim();
    client.inodes.trim_memory();
}

impl KeepAlive<'_> {
    fn connected(&mut self, address: &str, outcome: ConnectOutcome) {
        let Some(control) = self.controls.iter_mut().find(|control| control.address == address) else {
            return;
        };
        control.connected(outcome);
    }

    /// Returns how long the thread may sleep if no event arrives.
    fn next_pause(&self, now: Duration) -> Duration {
        let reconnects = self.controls.iter().filter_map(|control| control.reconnects_in(now));
        reconnects.fold(self.retry_delay.unwrap_or(RELEASE_INTERVAL), Duration::min)
    }

    /// Revalidates the open files that have no read leases, and may have changed without notice: in a new epoch, and after
    /// an open while the leases had expired.
    fn revalidate_open_files(&mut self, client: &Arc<Client>) {
        let epoch = client.meta_cache.enter().epoch();
        if !client.meta_cache.are_leased() {
            return;
        }
        let has_unleased = client.inodes.opens().take_unleased();
        let has_failed = self.revalidation_failed.swap(false, Ordering::AcqRel);
        let is_due = has_unleased || has_failed || epoch != self.revalidated_epoch;
        if !is_due {
            return;
        }
        self.revalidated_epoch = epoch;
        let open = client.inodes.opens().mark_all_stale();
        let for_job = Arc::clone(client);
        let failed = Arc::clone(&self.revalidation_failed);
        let revalidate = move || {
            let is_same_epoch =
                || for_job.meta_cache.are_leased() && for_job.meta_cache.enter().epoch() == epoch;
            // The pass stops when the read leases end or no master replies, and a later round repeats it.
            let mut loaded = open.into_iter().filter_map(|inode| for_job.inodes.get(inode));
            let is_complete = loaded.all(|inode| is_same_epoch() && for_job.attrs.revalidate(&inode));
            if !is_complete {
                failed.store(true, Ordering::Release);
            }
        };
        if !client.queues.cleaners.try_submit(revalidate) {
            self.revalidation_failed.store(true, Ordering::Release);
        }
    }

    /// Across regions, opens connections to a leader that has answered a keep-alive.
    fn warm_up(&mut self, client: &Client) {
        let Some(ReportScope { term, .. }) = self.reported_for else { return };
        if self.masters.timers().is_wan() && self.warm_term != term {
            self.warm_term = term;
            let masters = Arc::clone(self.masters);
            // If the queue is full, callers connect themselves.
            client.queues.connectors.try_submit(move || masters.warm_up());
        }
    }

    /// Maintains connections to all masters, including the leader.
    fn keep_connected(&mut self, client: &Client, leader: &Arc<str>, now: Duration) {
        let masters = self.masters.watch().masters();
        self.controls.retain(|control| {
            *control.address == **leader || masters.iter().any(|master| **master == *control.address)
        });
        for master in masters.iter().chain([leader]) {
            if !self.controls.iter().any(|control| *control.address == **master) {
                self.controls.push(Control::new(master));
            }
        }
        for control in &mut self.controls {
            control.keep_connected(client, self.masters, self.events, now);
            control.exchange_paths();
        }
    }

    /// Returns a keep-alive without the list of files.
    fn request(
        &self,
        session: SessionId,
        read_epoch: u64,
        flushed: Option<&Flushed>,
        now: Duration,
    ) -> schema::ResumeSessionRequest {
        let recent_losses = self.masters.op_queue().incidents.recent(now);
        schema::ResumeSessionRequest {
            session: session.raw(),
            read_epoch,
            recent_losses,
            flushed_attempt: flushed.map_or(0, |flush| flush.attempt),
            flush_error: flushed.and_then(|flush| flush.error.clone()).unwrap_or_default(),
            hazards: self.masters.hazards(),
            traffic: Some(self.masters.metrics().traffic()),
            rates: Some(self.masters.throttle().report(self.masters.cell().id)),
            ..Default::default()
        }
    }

    /// Adds the open files and the delegations to a keep-alive.
    fn list_files(&self, client: &Client, request: &mut schema::ResumeSessionRequest) {
        // The leader takes a new epoch as proof that everything cached in the previous one is invalidated. So this
        // first waits, briefly, for the kernel's invalidations.
        client.meta_cache.await_pass(client.meta_cache.pass_needed(), INVALIDATION_WAIT);
        let open = client.inodes.list_open();
        request.open_inodes = open.inodes.iter().map(|inode| inode.raw()).collect();
        request.list_follows = true;
        request.as_of = open.as_of;
        let dirty_files =
            client.queues.dirty_files.list().into_iter().chain(self.masters.op_queue().directories());
        request.delegated = dirty_files.map(InodeId::raw).collect();
    }

    /// Has the read leases renewed while files are open or changes await write-back. Other clients wait for this
    /// kernel's cache and for that write-back only while the masters receive keep-alives.
    fn keep_leases_in_use(&self, client: &Client) {
        let reads = client.inodes.opens().is_any_open();
        if reads || !client.queues.dirty_files.list().is_empty() || self.masters.op_queue().unsent().is_some()
        {
            client.meta_cache.enter().need_leases();
        }
    }

    /// Whether the session, a lockout or the rate limits call for a keep-alive.
    fn is_due(&self, client: &Client, session_timeout: Duration, now: Duration) -> bool {
        // Even an idle mount must soon learn that the masters have space again.
        let is_full = self.masters.refuses_growth.load(Ordering::Relaxed);
        let interval = if is_full { TICK.min(session_timeout / 3) } else { session_timeout / 3 };
        self.last_alive.is_none_or(|last| now.saturating_sub(last) >= interval)
            || self.masters.credentials().lockout.is_refused()
            || self.masters.throttle().is_report_due(client.cell())
    }

    /// Sends a keep-alive if one is due.
    fn keep_alive(&mut self, client: &Client, now: Duration) -> Round {
        let last_retry_delay = self.retry_delay.take();
        let renewals = self.masters.renewals();
        let session = self.masters.session();
        if self.renewals != renewals {
            // The session has been reclaimed or replaced since, so the leader needs the list of open files again.
            self.renewals = renewals;
            self.reported_for = None;
        }
        let (leader, term) = self.masters.leader();
        self.keep_connected(client, &leader, now);
        self.keep_leases_in_use(client);
        let Some(outgoing) = self.prepare(client, &session, term, now) else { return Round::Done };

        // The presumed leader is tried first; if it is down, another master may lead.
        self.controls.sort_by_key(|control| *control.address != *leader);
        for position in 0..self.controls.len() {
            let control = &mut self.controls[position];
            let Some(result) = control.call(self.masters, &outgoing.request, term) else { continue };
            let is_presumed_leader = *control.address == *leader;
            match result {
                Ok(reply) => return self.on_reply(client, position, outgoing, reply, now),
                Err(CallError::Refused(FsError::SessionExpired)) => {
                    // The next round lists the open files.
                    if let Err(error) = self.masters.renew(session.id, renewals) {
                        tracing::warn!(%error, "failed to reclaim the session; retrying");
                    }
                    self.retry_delay = Some(RETRY_DELAY);
                    return Round::Done;
                }
                // A leader hint from any master but the presumed leader may be stale.
                Err(CallError::NotLeader { leader: Some(address) }) if is_presumed_leader => {
                    self.masters.watch().hinted(term, &address, now);
                    return Round::Done;
                }
                // The master leads but cannot serve yet.
                Err(CallError::Unavailable { .. }) => {
                    let delay = last_retry_delay.map_or(RETRY_DELAY, |last| RELEASE_INTERVAL.min(2 * last));
                    self.retry_delay = Some(delay);
                    return Round::Done;
                }
                Err(error) => tracing::debug!(%error, "keep-alive"),
            }
            if self.masters.watch().term() != term {
                return Round::Done;
            }
        }
        Round::Done
    }

    /// Builds the keep-alive for the leader of `term`, unless none is due.
    fn prepare(&self, client: &Client, session: &Session, term: u64, now: Duration) -> Option<Outgoing> {
        let read_epoch = client.meta_cache.enter().epoch();
        let scope = ReportScope { term, session: session.id, read_epoch };
        // A new leader does not know the open files, and deletes the unlinked ones that no client lists. A client that
        // gives up its read leases must list them again too.
        let must_list = self.reported_for != Some(scope) || !client.inodes.opens().list_holds();
        let flushed = self.masters.cell().gate.flushed();
        let is_due = self.is_due(client, session.timeout, now);
        let has_flush_to_report = flushed != self.flushed;
        let must_send = must_list || is_due || has_flush_to_report || client.meta_cache.wants_renewal();
        if !must_send {
            return None;
        }

        let mut request = self.request(session.id, read_epoch, flushed.as_ref(), now);
        if must_list || client.inodes.opens().has_unlisted() {
            self.list_files(client, &mut request);
        }
        request.wall_ns = Some(client.clock.wall().raw());
        Some(Outgoing {
            request,
            scope,
            session_timeout: session.timeout,
            flushed,
            sent: client.meta_cache.now(),
        })
    }

    /// Applies the reply of the leader, whose connection is at `position`, and extends the read leases.
    fn on_reply(
        &mut self,
        client: &Client,
        position: usize,
        outgoing: Outgoing,
        reply: schema::ResumeSessionReply,
        now: Duration,
    ) -> Round {
        let Outgoing { request, scope, session_timeout, flushed, sent } = outgoing;
        let address = &self.controls[position].address;
        apply_reply(client, &reply, sent, session_timeout);
        if request.rates.as_ref().is_some_and(|report| report.wants_shares) {
            self.masters.throttle().adopt(client.cell(), &reply.shares);
        }
        let is_root = client.cell() == CellId::ROOT;
        self.masters.credentials().leader_replied(address, is_root, reply.policy);
        self.flushed = flushed;

        self.masters.watch().claimed_under(scope.term, address);
        // If the leader has changed meanwhile, the next round reports to the new one.
        let (leader, term) = self.masters.leader();
        self.reported_for = if *leader == **address { Some(ReportScope { term, ..scope }) } else { None };

        let lease = reply.read_lease_ms.map(|ms| Duration::from_millis(ms.into()));
        let stamp = client.meta_cache.next_stamp();
        let has_epoch_ended = client.meta_cache.enter().renewed(scope.read_epoch, sent, lease, stamp);
        if has_epoch_ended {
            self.last_alive = None;
            Round::Repeat
        } else {
            self.last_alive = Some(now);
            Round::Done
        }
    }
}

/// Applies the reply to a keep-alive that was `sent` at that time. The reply reserves space for write-back, and that
/// reservation is valid for as long as the read leases are. So the caller extends them only after this.
fn apply_reply(client: &Client, reply: &schema::ResumeSessionReply, sent: Duration, timeout: Duration) {
    client.masters.kept_alive();
    let quotas = reply.quotas.as_ref().map(pb::QuotaNotice::parse).unwrap_or_default();
    client.masters.credits.lock().apply_notice(quotas, sent);
    client.masters.set_supports_packed(reply.packed);
    if !reply.cell_read_only {
        client.masters.cell().gate.set_refused(false);
    }
    client.masters.refuses_growth.store(reply.refuses_growth, Ordering::Relaxed);
    client.masters.revocations.confirmed(sent, timeout, reply.locks, reply.locks_revoked);
    client.set_timers(client.masters.timers_for(reply.regions.as_ref()));
    client.masters.watch().set_masters(&reply.masters);
    if client.cell() == CellId::ROOT {
        client.masters.credentials().remembered.learn(&reply.masters);
    }
    client.queues.dirty_files.set_reserved(reply.write_back_bytes);
}
