//! Snapshot sender: splits a view of the leader's store into frames.

use bytes::Bytes;
use mooseng_meta::{BASE, StoreProperty, StoreView, store_property};
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;

use super::rows_hash::RowsHash;
use super::{Flaw, KEY_MAX, SnapshotError, VALUE_MAX};
use crate::raft::Message;

/// Row bytes at which a frame is full.
const FRAME_BYTES: usize = 256 << 10;
/// Approximate per-row overhead in a frame, in bytes.
const ROW_OVERHEAD: usize = 16;

/// Transfer totals.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sent {
    /// Row count.
    pub rows: u64,
    /// Total bytes of keys and values.
    pub bytes: u64,
}

/// The content of one snapshot frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotFrame {
    /// The first frame: the cell, and the message for the receiver's consensus core once the transfer completes.
    Begin(CellId, Message),
    /// A middle frame: rows in key order.
    Rows(Vec<(Bytes, Bytes)>),
    /// The last frame.
    End(Ending),
}

/// The totals that the receiver verifies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ending {
    /// Row count.
    pub rows: u64,
    /// Hash of all rows, in order.
    pub hash: u64,
}

/// Passes each frame of a snapshot of `view` to `take`. The receiver processes `message` once it has all frames.
pub fn frames(
    cell: CellId,
    view: &dyn StoreView,
    message: Message,
    take: &mut dyn FnMut(SnapshotFrame) -> Result<(), SnapshotError>,
) -> Result<Sent, SnapshotError> {
    check(view, &message).map_err(SnapshotError::Unsendable)?;
    take(SnapshotFrame::Begin(cell, message))?;
    let mut out =
        Outgoing { take, rows: Vec::new(), row_bytes: 0, hash: RowsHash::default(), sent: Sent::default() };
    let mut outcome = Ok(());
    view.scan(&[], &mut |key, value| {
        outcome = out.row(key, value);
        outcome.is_ok()
    });
    outcome?;
    // A revoked view may have ended the scan early, so the snapshot must not get its end frame.
    if view.is_revoked() {
        let source = CallError::Unavailable { message: crate::store::REVOKED.into() };
        return Err(SnapshotError::Call { rows: out.sent.rows, source });
    }
    out.flush()?;
    let Outgoing { take, hash, sent, .. } = out;
    take(SnapshotFrame::End(Ending { rows: sent.rows, hash: hash.value() }))?;
    Ok(sent)
}

/// Detects, before the first row is sent, defects that the receiver would reject only at the end.
fn check(view: &dyn StoreView, message: &Message) -> Result<(), Flaw> {
    let said = message.snapshot.as_ref().map(|snapshot| snapshot.index).ok_or(Flaw::NoSnapshot)?;
    let mut found = None;
    let mut has_membership = false;
    // The few rows that describe the store have the key prefix `m`.
    let mut outcome: Result<(), Flaw> = Ok(());
    view.scan(&BASE[..1], &mut |key, value| {
        match store_property(key, value) {
            Ok(Some(StoreProperty::AppliedIndex(index))) => found = Some(index),
            Ok(Some(StoreProperty::Membership(_))) => has_membership = true,
            Ok(_) => {}
            Err(error) => outcome = Err(error.into()),
        }
        outcome.is_ok() && key.starts_with(&BASE[..1])
    });
    outcome?;
    match found {
        None => Err(Flaw::Missing("applied index")),
        Some(found) if found != said => Err(Flaw::Index { found, said }),
        Some(_) if !has_membership => Err(Flaw::Missing("group of masters")),
        Some(_) => Ok(()),
    }
}

/// Batches rows into frames.
struct Outgoing<'a> {
    take: &'a mut dyn FnMut(SnapshotFrame) -> Result<(), SnapshotError>,
    rows: Vec<(Bytes, Bytes)>,
    row_bytes: usize,
    hash: RowsHash,
    sent: Sent,
}

impl Outgoing<'_> {
    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), SnapshotError> {
        // The base row is local to each store; the receiver writes its own.
        if key == BASE {
            return Ok(());
        }
        if key.len() > KEY_MAX || value.len() > VALUE_MAX {
            let flaw = Flaw::TooLong { key: key.len(), value: value.len() };
            return Err(SnapshotError::Unsendable(flaw));
        }
        self.hash.row(key, value);
        self.sent.rows += 1;
        self.sent.bytes += (key.len() + value.len()) as u64;
        self.row_bytes += ROW_OVERHEAD + key.len() + value.len();
        self.rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        if self.row_bytes < FRAME_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> Result<(), SnapshotError> {
        self.row_bytes = 0;
        let rows = std::mem::take(&mut self.rows);
        if rows.is_empty() { Ok(()) } else { (self.take)(SnapshotFrame::Rows(rows)) }
    }
}
