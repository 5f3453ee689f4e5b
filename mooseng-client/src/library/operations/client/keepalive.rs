//! The keep-alive thread: renews the session and its read leases, tracks the leader, and releases idle write leases.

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
use crate::runtime::master::MasterClient;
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

struct KeepAlive<'a> {
    masters: &'a Arc<MasterClient>,
    events: &'a Events,
    controls: Vec<Control>,
    /// The leader term, session and read-lease epoch for which the open files were reported.
    reported_for: Option<(u64, SessionId, u64)>,
    /// The session's renewal count at that time.
    renewals: u64,
    /// When the leader last received a keep-alive; `None` if one is due now.
    last_alive: Option<Duration>,
    /// Delay before retrying a leader that could not serve yet.
    again: Option<Duration>,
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
        again: None,
        revalidated_epoch: MetaCache::FIRST_EPOCH,
        revalidation_failed: Arc::default(),
        warm_term: 0,
        flushed: None,
    };
    let mut last_tick = Duration::ZERO;
    let mut pause = Duration::ZERO;
    loop {
        let event = receiver.next(pause);
        let Some(client) = client.upgrade().filter(|_| !masters.failure().has_occurred()) else { return };
        let mut waiter = None;
        match event {
            Ok(Event::LeasesWanted(sender)) => waiter = Some(sender),
            Ok(Event::Stop) | Err(RecvTimeoutError::Disconnected) => return,
            Ok(Event::Connected(address, outcome)) => keepalive.connected(&address, outcome),
            Ok(Event::LeaderChanged | Event::ConnectionEnded | Event::CommitDue)
            | Err(RecvTimeoutError::Timeout) => {}
        }
        let now = client.clock.monotonic();
        client.data_sync.send_deferred_commits(now);
        client.quotas.return_due(now);
        if keepalive.keep_alive(&client, now) {
            keepalive.keep_alive(&client, now);
        }
        drop(waiter);
        let reconnects = keepalive.controls.iter().filter_map(|control| control.reconnects_in(now));
        pause = reconnects.fold(keepalive.again.unwrap_or(RELEASE_INTERVAL), Duration::min);
        keepalive.revalidate_open_files(&client);
        keepalive.warm_up(&client);
        client.queues.dirty_files.acknowledge_despite_stalls(masters.op_queue());
        client.handles.release_closed_soon();
        client.admission.follow_export(now);
        client.background.commit_mapped(now);
        if now.saturating_sub(last_tick) >= TICK {
            last_tick = now;
            client.background.release_idle(now);
            let has_stalls = client.inodes.all().iter().any(|inode| inode.lock().file.is_stalled());
            client.queues.flushers.tick(now);
            client.reader.tick(now);
            client.queues.relieve(has_stalls);
            client.locks.workers.relieve(has_stalls);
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
    }
}

impl KeepAlive<'_> {
    fn connected(&mut self, address: &str, outcome: ConnectOutcome) {
        let Some(control) = self.controls.iter_mut().find(|control| control.address == address) else {
            return;
        };
        control.connected(outcome);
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
        if !has_unleased && !has_failed && epoch == self.revalidated_epoch {
            return;
        }
        self.revalidated_epoch = epoch;
        let open = client.inodes.opens().mark_all_stale();
        let for_job = Arc::clone(client);
        let failed = Arc::clone(&self.revalidation_failed);
        let revalidate = move || {
            let counts = || for_job.meta_cache.are_leased() && for_job.meta_cache.enter().epoch() == epoch;
            let mut loaded = open.into_iter().filter_map(|inode| for_job.inodes.get(inode));
            if !loaded.all(|inode| counts() && for_job.attrs.revalidate(&inode)) {
                failed.store(true, Ordering::Release);
            }
        };
        if !client.queues.cleaners.try_submit(revalidate) {
            self.revalidation_failed.store(true, Ordering::Release);
        }
    }

    /// Across regions, opens connections to a leader that has answered a keep-alive.
    fn warm_up(&mut self, client: &Client) {
        let Some((term, ..)) = self.reported_for.filter(|_| self.masters.timers().is_wan()) else { return };
        if std::mem::replace(&mut self.warm_term, term) != term {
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
        // A new epoch confirms that everything cached in the previous one is invalidated.
        client.meta_cache.await_pass(client.meta_cache.pass_needed(), INVALIDATION_WAIT);
        let open = client.inodes.list_open();
        request.open_inodes = open.inodes.iter().map(|inode| inode.raw()).collect();
        request.list_follows = true;
        request.as_of = open.as_of;
        let dirty_files =
            client.queues.dirty_files.list().into_iter().chain(self.masters.op_queue().directories());
        request.delegated = dirty_files.map(InodeId::raw).collect();
    }

    /// Other clients wait for this kernel's cache and for pending write-back only while the masters receive keep-alives.
    fn keep_leases_in_use(&self, client: &Client) {
        let reads = client.inodes.opens().is_any_open();
        if reads || !client.queues.dirty_files.list().is_empty() || self.masters.op_queue().unsent().is_some()
        {
            client.meta_cache.enter().need_leases();
        }
    }

    fn is_due(&self, timeout: Duration, now: Duration) -> bool {
        // Even an idle mount must soon learn that the masters have space again.
        let is_full = self.masters.refuses_growth.load(Ordering::Relaxed);
        let interval = if is_full { TICK.min(timeout / 3) } else { timeout / 3 };
        self.last_alive.is_none_or(|last| now.saturating_sub(last) >= interval)
    }

    /// Sends a keep-alive if one is due. Returns whether another must follow at once, because the read leases expired
    /// and can be reacquired.
    fn keep_alive(&mut self, client: &Client, now: Duration) -> bool {
        let again = self.again.take();
        let renewals = self.masters.renewals();
        let session = self.masters.session();
        if std::mem::replace(&mut self.renewals, renewals) != renewals {
            self.reported_for = None;
        }
        let (leader, term) = self.masters.leader();
        self.keep_connected(client, &leader, now);
        self.keep_leases_in_use(client);
        let read_epoch = client.meta_cache.enter().epoch();
        // A new leader does not know the open files, and a client that gives up its read leases must list them again.
        let current = Some((term, session.id, read_epoch));
        let list = self.reported_for != current || !client.inodes.opens().list_holds();
        let is_due = self.is_due(session.timeout, now);
        let flushed = self.masters.cell().gate.flushed();
        let is_due = is_due || self.masters.credentials().lockout.is_refused();
        let is_due = is_due || self.masters.throttle().is_report_due(client.cell());
        if !list && !is_due && flushed == self.flushed && !client.meta_cache.wants_renewal() {
            return false;
        }
        let mut request = self.request(session.id, read_epoch, flushed.as_ref(), now);
        if list || client.inodes.opens().has_unlisted() {
            self.list_files(client, &mut request);
        }
        request.wall_ns = Some(client.clock.wall().raw());
        let sent = client.meta_cache.now();
        // The presumed leader is tried first; if it is down, another master may lead.
        self.controls.sort_by_key(|control| *control.address != *leader);
        for control in &mut self.controls {
            let Some(result) = control.call(self.masters, &request, term) else { continue };
            let is_leader = *control.address == *leader;
            match result {
                Ok(reply) => {
                    apply_reply(client, &reply, sent, session.timeout);
                    if request.rates.as_ref().is_some_and(|report| report.wants_shares) {
                        self.masters.throttle().adopt(client.cell(), &reply.shares);
                    }
                    let is_root = client.cell() == CellId::ROOT;
                    self.masters.credentials().leader_replied(&control.address, is_root, reply.policy);
                    self.flushed = flushed;
                    self.masters.watch().claimed_under(term, &control.address);
                    let (leader, term) = self.masters.leader();
                    // If the leader has changed meanwhile, the next round reports to the new one.
                    self.reported_for =
                        (*leader == *control.address).then_some((term, session.id, read_epoch));
                    let counts_for = reply.read_lease_ms.map(|ms| Duration::from_millis(ms.into()));
                    let stamp = client.meta_cache.next_stamp();
                    let is_over = client.meta_cache.enter().renewed(read_epoch, sent, counts_for, stamp);
                    self.last_alive = (!is_over).then_some(now);
                    return is_over;
                }
                Err(CallError::Refused(FsError::SessionExpired)) => {
                    // The next round lists the open files.
                    if let Err(error) = self.masters.renew(session.id, renewals) {
                        tracing::warn!(%error, "failed to reclaim the session; retrying");
                    }
                    self.again = Some(RETRY_DELAY);
                    return false;
                }
                // A leader hint from any master but the presumed leader may be stale.
                Err(CallError::NotLeader { leader: Some(address) }) if is_leader => {
                    self.masters.watch().hinted(term, &address, now);
                    return false;
                }
                // The master leads but cannot serve yet.
                Err(CallError::Unavailable { .. }) => {
                    self.again = Some(again.map_or(RETRY_DELAY, |again| RELEASE_INTERVAL.min(2 * again)));
                    return false;
                }
                Err(error) => tracing::debug!(%error, "keep-alive"),
            }
            if self.masters.watch().term() != term {
                return false;
            }
        }
        false
    }
}

/// Applies a keep-alive that was `sent` at that time. The read leases are extended afterwards, because they determine how
/// long the reservation is valid.
fn apply_reply(client: &Client, reply: &schema::ResumeSessionReply, sent: Duration, timeout: Duration) {
    client.masters.kept_alive();
    client
        .masters
        .credits
        .lock()
        .hear(reply.quotas.as_ref().map(pb::QuotaNotice::parse).unwrap_or_default(), sent);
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
