//! Sends and receives snapshots on separate threads, so that no heartbeat waits behind one.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use bytes::Bytes;
use mio::Token;
use mooseng_env::{Clock, Threads};
use mooseng_meta::{StoreView, applied_index_of};
use mooseng_protocol::frame::Header;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::{CellId, FormatVersions, MasterId};

use super::Inbox;
use super::inbox::Arrived;
use super::outgoing::{Outgoing, Wanted};
use crate::cache_enhanced::RowCache;
use crate::core::MasterCore;
use crate::multiregion::raft_multiregion::exchange_limit;
use crate::raft::Message;
use crate::raft::log::full_disk::wait_for_space;
use crate::snapshot::{SnapshotError, SnapshotFrame, SnapshotReceiver};
use crate::store::{IncomingStore, StorePlace};
use crate::wire;

/// The queue length of the receiving thread. Each frame is answered before the next is sent, so one slot per sender is
/// enough.
const QUEUE_MAX: usize = 16;
/// Snapshots that are received at the same time. Each master sends one at a time.
const RECEIVING_MAX: usize = 8;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The send rate limit in bytes per second, so that a snapshot does not slow concurrent writes.
const BYTES_PER_SECOND: f64 = 128e6;

/// A frame of a snapshot, or the end of the connection that it came over.
enum Event {
    Frame(Token, Header, Bytes),
    Closed(Token),
}

/// A handle to the snapshot threads.
pub(super) struct Snapshots {
    threads: Arc<Threads>,
    inbox: Arc<Inbox>,
    clock: Arc<dyn Clock>,
    caller: Caller,
    pieces: SyncSender<Event>,
    outgoing: Outgoing,
}

impl Snapshots {
    /// Starts the receiving thread.
    pub(super) fn start(
        threads: &Arc<Threads>,
        inbox: &Arc<Inbox>,
        clock: &Arc<dyn Clock>,
        caller: Caller,
        incoming: Incoming,
    ) -> io::Result<Self> {
        let (pieces, taken) = sync_channel(QUEUE_MAX);
        let answers = Arc::clone(inbox);
        threads.spawn("snapshot-receiver", move || incoming.receive(&taken, &answers))?;
        let threads = Arc::clone(threads);
        let inbox = Arc::clone(inbox);
        let clock = Arc::clone(clock);
        Ok(Self { threads, inbox, clock, caller, pieces, outgoing: Outgoing::default() })
    }

    /// Whether frames of this kind belong here.
    pub(super) fn takes(kind: u16) -> bool {
        [pb::SnapshotBegin::KIND, pb::SnapshotRows::KIND, pb::SnapshotEnd::KIND].contains(&kind)
    }

    /// Passes a frame to the receiving thread, which replies through the inbox.
    pub(super) fn take(&self, token: Token, header: Header, body: Bytes) -> Result<(), CallError> {
        let busy = |_| CallError::Unavailable { message: "too many snapshots at once".into() };
        self.pieces.try_send(Event::Frame(token, header, body)).map_err(busy)
    }

    /// Abandons the incomplete snapshot of a closed connection.
    pub(super) fn closed(&self, token: Token) {
        // If the queue is full, the incomplete snapshot is evicted later by newer ones.
        drop(self.pieces.try_send(Event::Closed(token)));
    }

    /// Queues a group's snapshot for another master.
    pub(super) fn want(&mut self, core: &mut MasterCore, to: MasterId, cell: CellId, message: Message) {
        let first = self.outgoing.want(to, cell, message);
        self.send_first(core, to, first);
    }

    /// Sends the next snapshot to this master after the previous one has finished or failed.
    pub(super) fn gone(&mut self, core: &mut MasterCore, to: MasterId) {
        let next = self.outgoing.next(to);
        self.send_first(core, to, next);
    }

    /// Sends this snapshot or, if that is impossible, the first queued one that can be sent.
    fn send_first(&mut self, core: &mut MasterCore, to: MasterId, mut next: Option<Wanted>) {
        while let Some((cell, message)) = next {
            if self.try_send(core, to, cell, message) {
                return;
            }
            core.snapshot_sent(cell, to, false);
            next = self.outgoing.next(to);
        }
    }

    /// Starts sending a snapshot and returns whether it did.
    fn try_send(&self, core: &MasterCore, to: MasterId, cell: CellId, message: Message) -> bool {
        let Some(group) = core.groups().get(cell) else { return false };
        // Leadership may have changed while the snapshot was queued, and the peer would then reject it.
        let leads = group.leads() && group.node().term() == message.term;
        let view = group.state().store().view();
        // The store may have advanced since the core chose the entry.
        if !leads || applied_index_of(&*view) != message.snapshot_index() {
            return false;
        }
        let Some(address) = core.links().remove(&to).or_else(|| group.links().remove(&to)) else {
            return false;
        };
        self.send(cell, to, address, view, message, group.rtt_max())
    }

    /// Sends all rows of a cell's `view` to the master at `address`. Returns whether the sender thread started; it
    /// reports success or failure through the inbox.
    fn send(
        &self,
        cell: CellId,
        to: MasterId,
        address: String,
        view: Box<dyn StoreView>,
        message: Message,
        rtt: Duration,
    ) -> bool {
        let inbox = Arc::clone(&self.inbox);
        let clock = Arc::clone(&self.clock);
        let caller = self.caller.clone();
        let started = self.threads.spawn("snapshot-sender", move || {
            let index = message.snapshot_index();
            tracing::info!(%to, %cell, index, "sending a snapshot");
            let begun = clock.monotonic();
            let sent = FrameStream::connect(&address, &caller, exchange_limit(CONNECT_TIMEOUT, rtt))
                .map_err(|source| SnapshotError::Call { rows: 0, source })
                .and_then(|(mut stream, _)| {
                    wire::snapshot::send(&mut stream, cell, &*view, message, !rtt.is_zero(), &|bytes| {
                        throttle(&*clock, bytes);
                        !inbox.stopping()
                    })
                });
            match &sent {
                Ok(sent) => {
                    let ms = clock.monotonic().saturating_sub(begun).as_millis() as u64;
                    tracing::info!(%to, %cell, index, rows = sent.rows, bytes = sent.bytes, ms, "a snapshot has arrived");
                }
                Err(error) => tracing::warn!(%to, %cell, index, %error, "failed to send a snapshot; it will be retried"),
            }
            inbox.snapshot_sent(cell, to, sent.is_ok());
        });
        started.inspect_err(|error| tracing::error!(%error, "failed to start a snapshot thread; the snapshot will be retried")).is_ok()
    }
}

fn throttle(clock: &dyn Clock, bytes: usize) {
    clock.sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND));
}

/// The destination of received rows.
pub(super) struct Incoming {
    pub(super) place: StorePlace,
    pub(super) cache: RowCache,
    pub(super) levels: FormatVersions,
}

/// A snapshot being received over one connection.
struct Transfer {
    token: Token,
    cell: CellId,
    receiving: SnapshotReceiver<IncomingStore>,
    dir: PathBuf,
}

impl Incoming {
    fn receive(&self, events: &Receiver<Event>, inbox: &Inbox) {
        let mut transfers = Vec::new();
        while let Ok(event) = events.recv() {
            match event {
                Event::Closed(token) => drop(take(&mut transfers, token)),
                Event::Frame(token, header, body) => {
                    match self.frame(&mut transfers, token, header.kind, body) {
                        Ok(Some(arrived)) => inbox.snapshot_arrived(token, header, arrived),
                        done => inbox.answer(token, header, done.map(|_| Vec::new())),
                    }
                }
            }
        }
    }

    /// Handles a frame. `transfers` is ordered by last activity, most recent last. Returns the snapshot if this frame
    /// completes it. After an error, the connection's transfer is abandoned.
    fn frame(
        &self,
        transfers: &mut Vec<Transfer>,
        token: Token,
        kind: u16,
        body: Bytes,
    ) -> Result<Option<Arrived>, CallError> {
        let failed = |error: &dyn std::fmt::Display| {
            tracing::warn!(%error, "failed to receive a snapshot; the sender will retry");
            CallError::Unavailable { message: error.to_string() }
        };
        let before = take(transfers, token);
        let none = || CallError::Rejected { message: "no snapshot is in progress on this connection".into() };
        match wire::snapshot::read(kind, body)? {
            SnapshotFrame::Begin(cell, begin) => {
                drop(before);
                if transfers.len() == RECEIVING_MAX {
                    // Abandon the transfer that has been idle longest.
                    transfers.remove(0);
                }
                let dir = self.place.of(cell).fresh().map_err(|error| failed(&error))?;
                let sink = IncomingStore::begin(&dir).map_err(|error| failed(&error))?;
                let receiving =
                    SnapshotReceiver::begin(begin, sink, self.levels).map_err(|error| failed(&error))?;
                transfers.push(Transfer { token, cell, receiving, dir });
            }
            SnapshotFrame::Rows(rows) => {
                let mut transfer = before.ok_or_else(none)?;
                transfer.receiving.rows(rows).map_err(|error| failed(&error))?;
                transfers.push(transfer);
            }
            SnapshotFrame::End(end) => {
                let transfer = before.ok_or_else(none)?;
                let received = transfer.receiving.end(end).map_err(|error| failed(&error))?;
                let store = Arc::new(self.cache.wrap(received.store));
                let cell = transfer.cell;
                let message = received.message;
                return Ok(Some(Arrived { cell, message, store, dir: transfer.dir }));
            }
        }
        Ok(None)
    }
}

/// Removes and returns the snapshot being received over this connection.
fn take(transfers: &mut Vec<Transfer>, token: Token) -> Option<Transfer> {
    let at = transfers.iter().position(|transfer| transfer.token == token)?;
    Some(transfers.remove(at))
}

/// Replaces the current store, which is closed and removed, with the one in `dir`.
pub(super) fn switch_store(place: &StorePlace, dir: &Path) -> io::Result<()> {
    let replaced = wait_for_space(|| place.switch(dir))?;
    // If the removal fails, the next start repeats it.
    if replaced != dir
        && let Err(error) = std::fs::remove_dir_all(&replaced)
    {
        tracing::warn!(%error, dir = %replaced.display(), "failed to remove the store that a snapshot replaced; the next start removes it");
    }
    Ok(())
}
