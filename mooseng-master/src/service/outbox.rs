//! The queue of outgoing frames.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use mooseng_meta::MetaStore;
use mooseng_protocol::frame::{self, FLAG_ERROR, FLAG_ONE_WAY, FLAG_PUSH, FLAG_REPLY, Header};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;
use prost::Message;

use super::trace::Unanswered;
use super::{Effect, Scan};
use crate::conn::ConnId;

/// The service's pending effects for the runtime.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    effects: Vec<Effect>,
    pub(super) unanswered: Unanswered,
    /// The cell of each connection that is bound to another than the root cell.
    bound: BTreeMap<ConnId, CellId>,
    /// The connections whose replies end with their cell's log position.
    indexed: BTreeSet<(CellId, ConnId)>,
    /// The last entry of each cell that a reply can reflect.
    indexes: BTreeMap<CellId, pb::ReplyIndex>,
}

impl Outbox {
    pub(super) fn reply(&mut self, conn: ConnId, to: Header, result: Result<&[u8], &CallError>) {
        self.unanswered.answered(conn, to, result.err());
        if to.flags & FLAG_ONE_WAY == 0 {
            let cell = self.cell_of(conn);
            let index = if self.indexed.contains(&(cell, conn)) { self.indexes.get(&cell) } else { None };
            self.effects.push(Effect::Frame(conn, indexed_reply_frame(to, result, index)));
        }
    }

    /// Binds a connection to a cell. With `wants_index`, its replies end with that cell's log position.
    pub(super) fn bind(&mut self, conn: ConnId, cell: CellId, wants_index: bool) {
        if cell != CellId::ROOT {
            self.bound.insert(conn, cell);
        }
        if wants_index {
            self.indexed.insert((cell, conn));
        }
    }

    /// Returns the cell to which a connection is bound.
    pub(super) fn cell_of(&self, conn: ConnId) -> CellId {
        self.bound.get(&conn).copied().unwrap_or(CellId::ROOT)
    }

    /// Whether some connection wants a cell's log position, as those of clients with a weaker consistency level do.
    pub(super) fn has_indexed(&self, cell: CellId) -> bool {
        self.indexed.range((cell, ConnId::Framed(0))..).next().is_some_and(|(first, _)| *first == cell)
    }

    /// Records the last entry that a cell has applied, before any reply reflects it.
    pub(super) fn set_index(&mut self, cell: CellId, epoch: u64, index: u64) {
        self.indexes.insert(cell, pb::ReplyIndex { epoch, index });
    }

    /// Closes the connections that are bound to a cell whose group has stopped.
    pub(super) fn cut_cell(&mut self, cell: CellId) {
        self.indexes.remove(&cell);
        self.unanswered.cell_stopped(cell);
        let bound = self.bound.iter().filter(|(_, to)| **to == cell);
        self.effects.extend(bound.map(|(conn, _)| Effect::Cut(*conn)));
    }

    pub(super) fn disconnected(&mut self, conn: ConnId) {
        let cell = self.bound.remove(&conn).unwrap_or(CellId::ROOT);
        self.indexed.remove(&(cell, conn));
        self.unanswered.disconnected(conn);
    }

    pub(super) fn push<R: Rpc>(&mut self, conn: ConnId, message: &R) {
        self.effects.push(Effect::Frame(conn, push_frame(message)));
    }

    /// Pushes a message to every client of a cell.
    pub(super) fn announce<R: Rpc>(&mut self, cell: CellId, message: &R) {
        self.effects.push(Effect::Announce(cell, push_frame(message)));
    }

    pub(super) fn restart(&mut self, conn: ConnId, to: Header, instance: u64) {
        self.effects.push(Effect::Restart(conn, to, instance));
    }

    pub(super) fn cut(&mut self, conn: ConnId) {
        self.effects.push(Effect::Cut(conn));
    }

    pub(super) fn scan(&mut self, store: Arc<dyn MetaStore>, scan: Scan, rows: Arc<AtomicU64>, cell: CellId) {
        self.effects.push(Effect::Scan(store, scan, rows, cell));
    }

    pub(super) fn take(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }
}

fn push_frame<R: Rpc>(message: &R) -> Vec<u8> {
    let header = Header { kind: R::KIND, flags: FLAG_PUSH, ..Header::default() };
    // A push names only a few chunks or an address. One that did not fit would be lost, which pushes tolerate.
    frame::encode(header, &message.encode_to_vec(), 0).unwrap_or_default()
}

/// Returns the reply frame for `to`. A reply that exceeds the frame size, because of data that other clients stored,
/// becomes an error.
pub(crate) fn reply_frame(to: Header, result: Result<&[u8], &CallError>) -> Vec<u8> {
    indexed_reply_frame(to, result, None)
}

/// Like [`reply_frame`], and appends `index` to the body. No reply has a field with the numbers that `index` uses, so
/// the reply's decoder skips them.
fn indexed_reply_frame(
    to: Header,
    result: Result<&[u8], &CallError>,
    index: Option<&pb::ReplyIndex>,
) -> Vec<u8> {
    let encode = |flags, body: &[u8]| {
        let header = Header { flags: FLAG_REPLY | flags, deadline_ms: 0, ..to };
        match index {
            Some(index) => frame::encode(header, &[body, &index.encode_to_vec()].concat(), 0),
            None => frame::encode(header, body, 0),
        }
    };
    let refuse = |error: &CallError| {
        // An error's text is bounded, so this one fits.
        encode(FLAG_ERROR, &error.to_reply().encode_to_vec()).unwrap_or_default()
    };
    match result.map(|body| encode(0, body)) {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(error)) => {
            tracing::error!(%error, request = rpc::name(to.kind), "a reply exceeds the frame size; sending an error instead");
            refuse(&CallError::Rejected { message: format!("the reply exceeds the frame size: {error}") })
        }
        Err(error) => refuse(error),
    }
}
