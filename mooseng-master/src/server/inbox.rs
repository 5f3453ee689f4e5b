//! The event loop's inbox for other threads: durability notifications, gRPC facade requests, snapshot events, scan
//! results and the stop request.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use bytes::{Bytes, BytesMut};
use mio::{Token, Waker};
use mooseng_meta::{MetaState, MetaStore};
use mooseng_protocol::frame::{self, FLAG_ERROR, Header};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, MasterId};
use parking_lot::Mutex;
use prost::Message as _;

use crate::raft::log::Written;
use crate::raft::{Block, Message, Recovered};
use crate::service::ScanOutput;

/// Facade requests that may wait for the loop.
const REQUESTS_MAX: usize = 1024;

/// The channel for the reply body of a facade request.
pub type FacadeReply = tokio::sync::oneshot::Sender<Result<Bytes, CallError>>;

type FacadeRequest = (u16, Bytes, FacadeReply);

/// The messages that wait for the event loop.
#[derive(Debug)]
pub struct Inbox {
    waker: Waker,
    written: Mutex<Written>,
    flushed: Mutex<Vec<CellId>>,
    /// At most one for each cell.
    stores: Mutex<Vec<(CellId, StoreEvent)>>,
    /// The blocks read from backlogs, one for each lagging member of a cell.
    blocks: Mutex<Blocks>,
    stop: AtomicBool,
    requests: SyncSender<FacadeRequest>,
    /// The receiving end of `requests`.
    taken: Mutex<Receiver<FacadeRequest>>,
    snapshots: Mutex<SnapshotEvents>,
    scanned: Mutex<Option<ScanOutcome>>,
}

/// A block is `None` if the read has failed.
type Blocks = BTreeMap<(CellId, MasterId), Option<Block>>;

/// The result of a scan, or its failure.
type ScanOutcome = Result<ScanOutput, CallError>;

/// Events from the snapshot threads. Bounded by the work in flight: one frame per connection and one sender per peer.
#[derive(Debug, Default)]
pub(super) struct SnapshotEvents {
    /// The replies to received frames, and to requests for the pages of a backup.
    pub(super) answers: Vec<(Token, Header, Result<Vec<u8>, CallError>)>,
    /// The recipient of each sent snapshot, and whether it arrived.
    pub(super) sent: Vec<(CellId, MasterId, bool)>,
    /// The last snapshot received for each cell.
    pub(super) arrived: BTreeMap<CellId, Arrived>,
}

impl Inbox {
    pub(super) fn new(waker: Waker) -> Self {
        let (requests, taken) = sync_channel(REQUESTS_MAX);
        Self {
            waker,
            written: Mutex::default(),
            flushed: Mutex::default(),
            stores: Mutex::default(),
            blocks: Mutex::default(),
            stop: AtomicBool::new(false),
            requests,
            taken: Mutex::new(taken),
            snapshots: Mutex::default(),
            scanned: Mutex::default(),
        }
    }

    pub(super) fn wake(&self) {
        if let Err(error) = self.waker.wake() {
            tracing::error!(%error, "failed to wake the event loop");
        }
    }

    pub(super) fn written(&self, written: Written) {
        let Written { batches, holders } = written;
        let mut all = self.written.lock();
        all.batches.extend(batches);
        all.holders = holders;
        drop(all);
        self.wake();
    }

    pub(super) fn flushed(&self, cell: CellId) {
        self.flushed.lock().push(cell);
        self.wake();
    }

    pub(super) fn store_event(&self, cell: CellId, event: StoreEvent) {
        self.stores.lock().push((cell, event));
        self.wake();
    }

    pub(super) fn take_store_events(&self) -> Vec<(CellId, StoreEvent)> {
        std::mem::take(&mut self.stores.lock())
    }

    pub(super) fn backlog_read(&self, cell: CellId, peer: MasterId, block: Option<Block>) {
        self.blocks.lock().insert((cell, peer), block);
        self.wake();
    }

    pub(super) fn take_blocks(&self) -> Blocks {
        std::mem::take(&mut self.blocks.lock())
    }

    /// Ends the loop.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Release);
        self.wake();
    }

    /// Queues a request for the loop. Fails as unavailable if too many are waiting.
    pub fn request(&self, kind: u16, body: Bytes, reply: FacadeReply) -> Result<(), CallError> {
        let busy = |_| CallError::Unavailable { message: "too many gRPC requests are waiting".into() };
        self.requests.try_send((kind, body, reply)).map_err(busy)?;
        self.wake();
        Ok(())
    }

    fn update_snapshot_events(&self, update: impl FnOnce(&mut SnapshotEvents)) {
        update(&mut self.snapshots.lock());
        self.wake();
    }

    pub(super) fn answer(&self, token: Token, header: Header, done: Result<Vec<u8>, CallError>) {
        self.update_snapshot_events(|events| events.answers.push((token, header, done)));
    }

    pub(super) fn snapshot_sent(&self, cell: CellId, to: MasterId, arrived: bool) {
        self.update_snapshot_events(|events| events.sent.push((cell, to, arrived)));
    }

    /// Reports a complete snapshot together with the reply to its last frame. The snapshot may restart this master, so
    /// the loop must send that reply in the same turn.
    pub(super) fn snapshot_arrived(&self, token: Token, header: Header, arrived: Arrived) {
        self.update_snapshot_events(|events| {
            events.answers.push((token, header, Ok(Vec::new())));
            events.arrived.insert(arrived.cell, arrived);
        });
    }

    pub(super) fn take_snapshot_events(&self) -> SnapshotEvents {
        std::mem::take(&mut self.snapshots.lock())
    }

    pub(super) fn scanned(&self, found: ScanOutcome) {
        *self.scanned.lock() = Some(found);
        self.wake();
    }

    pub(super) fn take_scanned(&self) -> Option<ScanOutcome> {
        self.scanned.lock().take()
    }

    pub(super) fn stopping(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    /// Returns the log's progress since the last call.
    pub(super) fn take_written(&self) -> Written {
        std::mem::take(&mut self.written.lock())
    }

    /// Returns the cells whose flush has completed since the last call.
    pub(super) fn take_flushed(&self) -> Vec<CellId> {
        std::mem::take(&mut self.flushed.lock())
    }

    pub(super) fn take_request(&self) -> Option<FacadeRequest> {
        self.taken.lock().try_recv().ok()
    }
}

/// Converts a reply frame into the facade's reply.
pub(super) fn reply_to_facade(reply: FacadeReply, bytes: &[u8]) {
    let broken = || CallError::Rejected { message: "the reply cannot be read".into() };
    let result = match frame::decode(&mut BytesMut::from(bytes)) {
        Ok(Some(frame)) if frame.header.flags & FLAG_ERROR == 0 => Ok(frame.body),
        Ok(Some(frame)) => {
            Err(pb::ErrorReply::decode(frame.body).map_or_else(|_| broken(), CallError::from_reply))
        }
        _ => Err(broken()),
    };
    // The caller may have gone away.
    drop(reply.send(result));
}

/// A completely received snapshot, in its own store.
pub(crate) struct Arrived {
    pub(crate) cell: CellId,
    pub(crate) message: Message,
    pub(crate) store: Arc<dyn MetaStore>,
    pub(crate) dir: PathBuf,
}

impl std::fmt::Debug for Arrived {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Arrived").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// The result of a `StoreEffect`.
#[derive(Debug)]
pub(super) enum StoreEvent {
    Opened(Box<(MetaState, Recovered)>),
    /// The store is closed and marked. The log remains to be emptied.
    Marked {
        is_final: bool,
    },
    Closed,
    Discarded,
    Failed,
}
