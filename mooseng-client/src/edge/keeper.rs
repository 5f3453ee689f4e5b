//! Keeps the session and its read leases alive, hears who leads, and gives back write leases that nobody uses.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::Mux;
use mooseng_types::{FsError, InodeId, SessionId};
use prost::Message as _;

use super::beliefs::ForgetEar;
use super::door::TimedDoor;
use super::masters::MasterClient;
use super::operate::Patience;
use super::recalls::RecallEar;
use super::write_back::IDLE;
use crate::client::Client;
use crate::lock;
use crate::session::MetaCache;

/// Events that wait for the thread.
const EVENTS_MAX: usize = 4096;
/// Closed files are told to the masters this often, or when many have gathered.
const TELL_CLOSED_EVERY: Duration = Duration::from_millis(200);
/// How soon a leader that cannot serve yet is told again; each time after twice as long. Changes of other clients wait for this.
const TELL_AGAIN: Duration = Duration::from_millis(5);
/// How often idle leases are looked for and lost connections are made again.
const TICK: Duration = Duration::from_secs(1);
/// How soon a control connection that was lost, or not made, is tried again: until then a master that has just been
/// started again can announce nothing to this client, and cannot be asked.
const RECONNECT: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the leader has to answer. While this thread waits for a frozen one it reconnects to nobody else.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a call that is not answered looks whether the leader has changed.
const SLICE: Duration = Duration::from_millis(50);
/// The longest that the masters are kept waiting for the kernel to forget an epoch: after a change of leader, all other clients wait too.
const FORGETTING_MAX: Duration = Duration::from_millis(20);

#[derive(Debug)]
enum Event {
    LeaderChanged,
    /// To this address; `None` if it was not reached.
    Connected(String, Option<Arc<Mux>>),
    ConnectionEnded,
    Stop,
}

/// Where events are told.
#[derive(Debug, Clone)]
pub(crate) struct Events(SyncSender<Event>);

/// Where the session's thread gets them.
pub(crate) struct EventReceiver(Receiver<Event>);

impl Events {
    pub(crate) fn new() -> (Self, EventReceiver) {
        let (sender, receiver) = sync_channel(EVENTS_MAX);
        (Self(sender), EventReceiver(receiver))
    }

    /// Ends the thread.
    pub(crate) fn stop(&self) {
        // An error means that it has ended already.
        drop(self.0.send(Event::Stop));
    }

    /// For what nobody finds out later. Fails only if the thread has ended.
    fn must_push(&self, event: Event) {
        drop(self.0.send(event));
    }

    fn push(&self, event: Event) {
        // With a full queue: what these tell is looked at every tick anyway.
        drop(self.0.try_send(event));
    }
}

/// The connections on which the masters may push; to all of them, because the next leader is one of them.
struct Control {
    address: String,
    mux: Option<Arc<Mux>>,
    /// Another thread is connecting: a machine that is off costs it the time-out, and nobody else.
    connecting: bool,
    /// One that was not reached is left alone until then.
    retry_at: Duration,
}

struct Keeper<'a> {
    masters: &'a Arc<MasterClient>,
    events: &'a Events,
    controls: Vec<Control>,
    /// Under which leader (by term), session and epoch of read leases the open files were told.
    told: Option<(u64, SessionId, u64)>,
    /// How often the session had been renewed by then.
    renewals: u64,
    /// When the leader last heard that the session lives; `None`: it is to hear it now.
    last_alive: Option<Duration>,
    /// The leader could not serve yet, and hears it again after this time.
    again: Option<Duration>,
    /// The epoch of the read leases under which the open files were looked at.
    looked_under: u64,
    /// That look did not reach all of them, and is to be repeated.
    look_failed: Arc<AtomicBool>,
}

/// The thread's body; ends when it is told to, or when the client is gone.
pub(crate) fn run(
    client: &Weak<Client>,
    masters: &Arc<MasterClient>,
    events: &Events,
    receiver: &EventReceiver,
) {
    let mut keeper = Keeper {
        masters,
        events,
        controls: Vec::new(),
        told: None,
        renewals: 0,
        last_alive: None,
        again: None,
        looked_under: MetaCache::FIRST_EPOCH,
        look_failed: Arc::default(),
    };
    let (mut last_tick, mut pause) = (Duration::ZERO, Duration::ZERO);
    loop {
        let event = receiver.0.recv_timeout(pause);
        let Some(client) = client.upgrade() else { return };
        match event {
            Ok(Event::Stop) | Err(RecvTimeoutError::Disconnected) => return,
            Ok(Event::Connected(address, mux)) => keeper.connected(&address, mux),
            Ok(Event::LeaderChanged | Event::ConnectionEnded) | Err(RecvTimeoutError::Timeout) => {}
        }
        let now = client.clock.monotonic();
        if keeper.keep_alive(&client, now) {
            keeper.keep_alive(&client, now);
        }
        pause = keeper.again.unwrap_or(TELL_CLOSED_EVERY);
        keeper.look_at_open_files(&client);
        client.held_back.acknowledge_despite_stalls();
        client.tell_closed();
        commit_mapped(&client, now);
        if now.saturating_sub(last_tick) >= TICK {
            last_tick = now;
            give_back_idle(&client, now);
            lock(&masters.contents).trim(now);
            client.chunks.trim();
            client.write_memory.trim();
        }
    }
}

impl Keeper<'_> {
    fn connected(&mut self, address: &str, mux: Option<Arc<Mux>>) {
        let Some(control) = self.controls.iter_mut().find(|control| control.address == address) else {
            return;
        };
        control.connecting = false;
        if mux.is_some() {
            control.mux = mux;
        }
    }

    /// Under a new epoch the masters have given no read lease on the open files, and nobody has said what became of them since the last one.
    fn look_at_open_files(&mut self, client: &Arc<Client>) {
        let epoch = client.beliefs.enter().epoch();
        if !client.beliefs.are_leased()
            || !self.look_failed.swap(false, Ordering::AcqRel) && epoch == self.looked_under
        {
            return;
        }
        self.looked_under = epoch;
        let (open, for_job) = (client.opens().doubt_all(), Arc::clone(client));
        let failed = Arc::clone(&self.look_failed);
        let look = move || {
            let counts = || for_job.beliefs.are_leased() && for_job.beliefs.enter().epoch() == epoch;
            let mut known = open.into_iter().filter_map(|inode| for_job.known(inode));
            if !known.all(|inode| counts() && for_job.look_again(&inode)) {
                failed.store(true, Ordering::Release);
            }
        };
        if !client.tidiers.try_submit(look) {
            self.look_failed.store(true, Ordering::Release);
        }
    }

    /// Keeps connections to all masters, and to whoever leads.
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
        }
    }

    /// Adds the open files and the delegations to a keep-alive.
    fn list_files(&self, client: &Client, request: &mut pb::ResumeSessionRequest) {
        // A new epoch confirms that everything of the last one is forgotten.
        client.beliefs.await_pass(client.beliefs.pass_needed(), FORGETTING_MAX);
        let open = client.list_open();
        request.open_inodes = open.inodes.iter().map(|inode| inode.raw()).collect();
        (request.list_follows, request.as_of) = (true, open.as_of);
        let held_back = client.held_back.list().into_iter().chain(self.masters.teller().directories());
        request.delegated = held_back.map(InodeId::raw).collect();
    }

    /// Tells the leader what it has to hear now. Returns whether it has to hear more at once: read leases were over, and can be had anew.
    fn keep_alive(&mut self, client: &Client, now: Duration) -> bool {
        let again = self.again.take();
        let (renewals, session) = (self.masters.renewals(), self.masters.session());
        if std::mem::replace(&mut self.renewals, renewals) != renewals {
            self.told = None;
        }
        let (leader, term) = self.masters.leader();
        self.keep_connected(client, &leader, now);
        let reads = client.opens().is_any_open();
        if reads || !client.held_back.list().is_empty() || self.masters.teller().untold().is_some() {
            // Others wait for this kernel, and for what is held back, only as long as the masters hear of this client.
            client.beliefs.enter().need_leases();
        }
        let read_epoch = client.beliefs.enter().epoch();
        // A new leader knows nothing of it; and who gives up read leases says which files are open.
        let now_told = Some((term, session.id, read_epoch));
        let list = self.told != now_told || !client.opens().list_holds();
        let is_due = self.last_alive.is_none_or(|last| now.saturating_sub(last) >= session.timeout / 3);
        if !list && !is_due && !client.beliefs.wants_renewal() {
            return false;
        }
        let recent_losses = self.masters.teller().incidents.recent(now);
        let mut request = pb::ResumeSessionRequest {
            session: session.id.raw(),
            read_epoch,
            recent_losses,
            ..Default::default()
        };
        if list || client.opens().has_unlisted() {
            self.list_files(client, &mut request);
        }
        let sent = client.beliefs.now();
        // Whoever is believed to lead is asked first; if it is gone, another one may lead.
        self.controls.sort_by_key(|control| *control.address != *leader);
        for control in &self.controls {
            let Some(mux) = control.mux.as_ref().filter(|mux| !mux.is_closed()) else { continue };
            let leads = *control.address == *leader;
            match call(self.masters.door(), mux, &request, || self.masters.watch().term() == term) {
                Ok(reply) => {
                    self.masters.watch().told_masters(&reply.masters);
                    self.masters.watch().claimed_under(term, &control.address);
                    let (leader, term) = self.masters.leader();
                    // If the leader has changed meanwhile, that one is told next.
                    self.told = (*leader == *control.address).then_some((term, session.id, read_epoch));
                    let counts_for = reply.read_lease_ms.map(|ms| Duration::from_millis(ms.into()));
                    // Before the read leases are extended: they are the reservation's term.
                    client.held_back.set_reserved(reply.write_back_bytes);
                    let stamp = client.next_stamp();
                    let is_over = client.beliefs.enter().renewed(read_epoch, sent, counts_for, stamp);
                    self.last_alive = (!is_over).then_some(now);
                    return is_over;
                }
                Err(CallError::Refused(FsError::SessionExpired)) => {
                    // The next round lists the open files.
                    if let Err(error) = self.masters.renew(session.id, renewals) {
                        tracing::warn!(%error, "failed to reclaim the session; retrying");
                    }
                    self.again = Some(TELL_AGAIN);
                    return false;
                }
                // What another than the leader says of the leader may be old.
                Err(CallError::NotLeader { leader: Some(address) }) if leads => {
                    self.masters.watch().hinted(term, &address, now);
                    return false;
                }
                // It leads, and cannot serve yet.
                Err(CallError::Unavailable { .. }) => {
                    self.again = Some(again.map_or(TELL_AGAIN, |again| TELL_CLOSED_EVERY.min(2 * again)));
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

/// Asks, and waits for the answer as long as `keep_waiting` says so.
fn call(
    door: &Arc<TimedDoor>,
    mux: &Arc<Mux>,
    request: &pb::ResumeSessionRequest,
    keep_waiting: impl Fn() -> bool,
) -> std::result::Result<pb::ResumeSessionReply, CallError> {
    let (sender, receiver) = sync_channel(1);
    door.start(mux, request, move |reply| {
        // Nobody waits any more.
        drop(sender.try_send(reply));
    });
    for _ in 0..CALL_TIMEOUT.as_millis() / SLICE.as_millis() {
        match receiver.recv_timeout(SLICE) {
            Ok(reply) => return reply,
            Err(RecvTimeoutError::Timeout) if keep_waiting() => {}
            Err(_) => break,
        }
    }
    let deadline_ms = u64::try_from(CALL_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
    Err(TransportError::TimedOut { peer: mux.peer().to_owned(), deadline_ms }.into())
}

impl Control {
    fn new(address: &str) -> Self {
        Self { address: address.to_owned(), mux: None, connecting: false, retry_at: Duration::ZERO }
    }

    fn keep_connected(
        &mut self,
        client: &Client,
        masters: &Arc<MasterClient>,
        events: &Events,
        now: Duration,
    ) {
        let lost = self.mux.as_ref().is_none_or(|mux| mux.is_closed());
        if !lost || self.connecting || now < self.retry_at {
            return;
        }
        let (address, masters, events) = (self.address.clone(), Arc::clone(masters), events.clone());
        let back = Arc::new(OnceLock::new());
        let forget_ear = ForgetEar::new(client, Arc::clone(masters.door()), Arc::clone(&back));
        let recalls = Arc::clone(client.recallers.queue());
        let ear = RecallEar::new(recalls, Arc::clone(masters.door()), Arc::clone(&back));
        self.connecting = client.connectors.try_submit(move || {
            let mux = connect(&address, &masters, &events, (ear, forget_ear), &back);
            events.must_push(Event::Connected(address, mux));
        });
        self.retry_at = now + RECONNECT;
    }
}

fn connect(
    address: &str,
    masters: &Arc<MasterClient>,
    events: &Events,
    (mut ear, forget_ear): (RecallEar, ForgetEar),
    back: &OnceLock<Weak<Mux>>,
) -> Option<Arc<Mux>> {
    let (events, watch) = (events.clone(), Arc::clone(masters.watch()));
    let on_push = move |kind, body: Bytes| match kind {
        0 => events.push(Event::ConnectionEnded),
        pb::Recall::KIND => ear.heard(body),
        pb::Forget::KIND => forget_ear.heard(body),
        pb::LeaderChanged::KIND => {
            if let Ok(push) = pb::LeaderChanged::decode(body) {
                // At once, for those who wait for the old leader; and the thread tells the new one what is open.
                watch.claimed(&push.leader_address);
                events.push(Event::LeaderChanged);
            }
        }
        _ => {}
    };
    let caller = masters.control_caller();
    let connect = || Mux::connect(address, &caller, CONNECT_TIMEOUT, on_push);
    match masters.door().pass::<pb::Hello, _>(connect) {
        Ok((_, reply)) if !masters.watch().is_current(reply.epoch) => {
            tracing::debug!(address, "a master of a group that was made anew without it");
            None
        }
        Ok((mux, _)) => {
            back.get_or_init(|| Arc::downgrade(&mux));
            masters.watch().listen(address, &mux);
            Some(mux)
        }
        Err(error) => {
            tracing::debug!(address, %error, "no control connection");
            None
        }
    }
}

/// Commits what came through mappings a moment ago.
fn commit_mapped(client: &Arc<Client>, now: Duration) {
    for inode in client.take_mapped(now) {
        let for_job = Arc::clone(client);
        // With a full queue the next look for idle files finds it.
        client.tidiers.try_submit(move || {
            if let Err(error) = for_job.flush_with(&inode, false, Patience::Slice) {
                tracing::debug!(inode = %inode.id, %error, "failed to commit mapped pages; write-back will retry");
            }
        });
    }
}

/// Sends what has been unsent for a while, and gives back leases that nobody has used. Attributes of new files do not wait for their content for longer
/// than until the next look.
fn give_back_idle(client: &Arc<Client>, now: Duration) {
    for inode in client.known_inodes() {
        let (idle, shows) = {
            let core = inode.enter(client);
            let idle = now.saturating_sub(core.last_used) >= IDLE && core.file.holds_anything();
            (idle, !core.new.is_told())
        };
        if idle {
            client.write_back.submit(inode.id);
        } else if shows {
            let for_job = Arc::clone(client);
            // With a full queue the next tick finds it.
            client.tidiers.try_submit(move || {
                if let Err(error) = for_job.show_attributes(&inode) {
                    tracing::warn!(inode = %inode.id, %error, "attributes of a new file could not be saved");
                }
            });
        }
    }
}
