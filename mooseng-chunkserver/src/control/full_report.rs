//! Builds the pages of a full report one at a time, in ascending order of the copies.
//!
//! A page shows its copies as they are when it is built. Changes since the report began follow it as events.
//!
//! A full report tells a master about all copies of this server: first the intact ones, then the *salvageable* ones,
//! which are damaged but still have readable blocks.

use std::collections::BTreeMap;

use mooseng_protocol::pb;
use mooseng_types::ReplicaId;

use crate::copy_events::CopyEvent;
use crate::store::{CopyInfo, Salvageable, Store};

/// Maximum copies per report.
pub(super) const REPORT_MAX: usize = 10_000;

/// A full report in progress.
#[derive(Debug)]
pub(super) struct FullReport {
    /// The events that were queued when the report began. It replaces them, and takes over their `verified` flags.
    unreported: BTreeMap<ReplicaId, CopyEvent>,
    /// The last intact copy that has been listed; `None` before the first page.
    after: Option<ReplicaId>,
    /// The damaged copies that are still to be sent; `None` until all intact copies have been listed.
    salvageable: Option<Vec<(ReplicaId, Salvageable)>>,
}

impl FullReport {
    pub(super) fn new(unreported: BTreeMap<ReplicaId, CopyEvent>) -> Self {
        Self { unreported, after: None, salvageable: None }
    }

    /// Builds the next page. The report ends with the one that has `last` set.
    pub(super) fn next_page(&mut self, store: &Store, server: u32) -> pb::ChunkReportRequest {
        let mut page = pb::ChunkReportRequest { server, full: true, ..Default::default() };
        if self.salvageable.is_none() {
            let copies = store.list_after(self.after, REPORT_MAX);
            let verified = |copy: &CopyInfo| {
                self.unreported.get(&copy.replica).is_some_and(|event| event.verifies(copy.version))
            };
            page.chunks = copies.iter().map(|copy| status(copy, verified(copy))).collect();
            self.after = copies.last().map(|copy| copy.replica);
            // A page that is not full ends the intact copies.
            self.salvageable = (copies.len() < REPORT_MAX).then(|| store.list_salvageable());
        }
        if let Some(left) = &mut self.salvageable {
            // A page has either intact copies or damaged ones.
            let count = if page.chunks.is_empty() { left.len().min(REPORT_MAX) } else { 0 };
            page.damaged = left.drain(..count).map(|copy| damaged(&copy)).collect();
            page.last = left.is_empty();
        }
        page
    }
}

pub(super) fn status(copy: &CopyInfo, verified: bool) -> pb::CopyStatus {
    pb::CopyStatus {
        chunk: copy.replica.chunk().raw(),
        version: copy.version.raw(),
        in_doubt: copy.in_doubt,
        part: copy.replica.index().into(),
        verified,
        leaving: copy.leaving,
        sketch: copy.sketch.map(|sketch| u32::from_le_bytes(sketch.0)),
    }
}

pub(super) fn damaged((replica, damaged_copy): &(ReplicaId, Salvageable)) -> pb::DamagedReplica {
    pb::DamagedReplica {
        chunk: replica.chunk().raw(),
        index: replica.index().into(),
        version: damaged_copy.version.raw(),
        bad_blocks: damaged_copy.bad_blocks.clone(),
    }
}
