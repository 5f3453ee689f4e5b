//! Takes in a chunkserver's report of its copies, and passes it to the cells that this master leads.

use std::time::Duration;

use mooseng_erasure::Sketch;
use mooseng_meta::CellMap;
use mooseng_meta::staged_chunks::ChangedBlocks;
use mooseng_protocol::convert::replica;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{ByteRanges, CellId, ChunkId, ChunkVersion, ReplicaId, ServerId};

use crate::group::Groups;
use crate::registry::{Copy, Registry, Report};
use crate::repair::Availability;
use crate::service::cells::Cells;

/// A replica that a server could not fetch.
#[derive(Debug)]
pub(in crate::service) struct FailedFetch {
    pub(in crate::service) chunk: ChunkId,
    /// Whether the server lacked space.
    pub(in crate::service) is_full: bool,
    /// Otherwise, the server that it was reading.
    pub(in crate::service) source: Option<ServerId>,
}

impl FailedFetch {
    fn of(failure: &pb::FetchFailure, registry: &Registry) -> Self {
        let is_full = failure.reason() == pb::FetchFailureReason::NoSpace;
        let source = if is_full { None } else { registry.server_at(&failure.source) };
        Self { chunk: ChunkId::from_raw(failure.chunk), is_full, source }
    }
}

/// The scope of a chunk report.
#[derive(Debug)]
pub(crate) struct ReportScope {
    /// Whether it covers all copies on the server.
    pub(in crate::service) is_complete: bool,
    /// The chunks that it names, each with the cell that is responsible for it; empty for any part of a full report.
    pub(in crate::service) chunks: Vec<(CellId, ChunkId)>,
    pub(in crate::service) failed: Vec<FailedFetch>,
    /// The bytes that imports have received from other cells.
    pub(in crate::service) imported: Vec<(ChunkId, u64)>,
    /// The imports that have ended with a comparison.
    pub(in crate::service) compared: Vec<(ChunkId, ChangedBlocks)>,
    /// The holes that hold only zeros in reconciled copies of these versions.
    pub(in crate::service) holes: Vec<(ChunkId, ChunkVersion, ByteRanges)>,
}

fn confirmed_holes(
    answer: &schema::ConfirmedHoles,
) -> Result<(ChunkId, ChunkVersion, ByteRanges), CallError> {
    let zeros = mooseng_protocol::convert::ranges(&answer.zeros)?;
    Ok((ChunkId::from_raw(answer.chunk), ChunkVersion::from_raw(answer.version), zeros))
}

fn comparison(message: &schema::Comparison) -> Result<(ChunkId, ChangedBlocks), CallError> {
    let base = (
        ChunkId::from_raw(message.base_chunk),
        ChunkVersion::from_raw(message.base_version),
        message.base_length,
    );
    Ok((
        ChunkId::from_raw(message.chunk),
        ChangedBlocks { base, ranges: mooseng_protocol::convert::ranges(&message.changed)? },
    ))
}

/// Records a server's report of its copies in the registry. Returns what the cells must examine.
pub(in crate::service) fn record_in_registry(
    registry: &mut Registry,
    groups: &Groups,
    now: Duration,
    request: &schema::ChunkReportRequest,
) -> Result<ReportScope, CallError> {
    if !groups.lead_any() {
        return Err(groups.root().not_leader().into());
    }

    let lost = request.lost.iter().map(|chunk| replica(*chunk, 0));
    let lost = lost.chain(request.lost_parts.iter().map(|lost| ReplicaId::try_from(*lost)));
    let mut report = Report {
        full: request.full,
        last: request.last,
        copies: request.chunks.iter().map(reported_copy).collect::<Result<_, _>>()?,
        lost: lost.collect::<Result<_, _>>()?,
    };
    let damaged = |chunk: &pb::DamagedReplica| {
        replica(chunk.chunk, chunk.index)
            .map(|part| (part, (ChunkVersion::from_raw(chunk.version), chunk.bad_blocks.clone())))
    };
    let mut damaged: Vec<_> = request.damaged.iter().map(damaged).collect::<Result<_, _>>()?;

    let map = groups.root().state().cell_map();
    let is_kept = |replica: &ReplicaId| registry.keeps(replica.chunk().cell(), map);
    report.copies.retain(|(replica, _)| is_kept(replica));
    report.lost.retain(is_kept);
    damaged.retain(|(replica, _)| is_kept(replica));

    // The root cell deletes what a removed cell has left behind.
    let with_owner =
        |chunk: ChunkId| (if map.was_removed(chunk.cell()) { CellId::ROOT } else { chunk.cell() }, chunk);
    if let Some(server) = registry.get_mut(ServerId::from_raw(request.server)) {
        server.report_damaged(&report, damaged);
    }
    let named = report.copies.iter().map(|(part, _)| part).chain(&report.lost).map(|part| part.chunk());
    let scope = ReportScope {
        is_complete: report.full && report.last,
        chunks: if report.full { Vec::new() } else { named.map(with_owner).collect() },
        imported: request
            .imported
            .iter()
            .map(|chunk| (ChunkId::from_raw(chunk.chunk), chunk.bytes))
            .collect(),
        compared: request.comparisons.iter().map(comparison).collect::<Result<_, _>>()?,
        holes: request.holes.iter().map(confirmed_holes).collect::<Result<_, _>>()?,
        failed: request.failed.iter().map(|failure| FailedFetch::of(failure, registry)).collect(),
    };
    warn_of_failed_fetches(registry, map, request);

    if !registry.receive(ServerId::from_raw(request.server), &report, Some(now)) {
        let message = format!("server {} is not known here yet: register first", request.server);
        return Err(CallError::Unavailable { message });
    }
    Ok(scope)
}

/// Records what a chunkserver's report says about open tails, the chunks whose length only their copies know: the
/// lengths that the server has measured, and the copies that it lacks.
pub(in crate::service) fn record_tail_lengths(
    cells: &mut Cells,
    groups: &Groups,
    report: &schema::ChunkReportRequest,
) {
    for chunk in report.lost.iter().map(|chunk| ChunkId::from_raw(*chunk)) {
        if let Some(cell) = cells.led_mut(chunk.cell())
            && let Some(group) = groups.get(chunk.cell())
        {
            cell.leases.tails.denied(group.state(), chunk, ServerId::from_raw(report.server));
        }
    }
    for tail in &report.tails {
        let chunk = ChunkId::from_raw(tail.chunk);
        let row = groups.get(chunk.cell()).and_then(|group| group.state().chunk(chunk));
        if let Some(cell) = cells.led_mut(chunk.cell())
            && let Some(row) = row
        {
            let copy = (ChunkVersion::from_raw(tail.version), tail.length, tail.in_doubt);
            cell.leases.tails.measured(&row, tail.opened, ServerId::from_raw(report.server), copy);
        }
    }
}

impl Cells {
    /// Handles a chunkserver's report of its copies.
    pub(in crate::service) fn chunks_reported(
        &mut self,
        now: Duration,
        server: ServerId,
        scope: &ReportScope,
    ) {
        // A full report does not name the copies that the server has lost, so all its chunks are assessed again.
        if scope.is_complete {
            for cell in self.iter_mut().filter(|cell| cell.leads) {
                cell.ledger.sweeps.follow_server(server, Availability::Serving);
            }
        }
        for &(owner, chunk) in &scope.chunks {
            if let Some(cell) = self.led_mut(owner) {
                cell.ledger.mark(chunk, now);
                cell.snapshots.is_copy_due |= cell.snapshots.copier.is_merging_into(chunk);
            }
        }
        for &(chunk, bytes) in &scope.imported {
            if let Some(cell) = self.led_mut(chunk.cell()) {
                cell.imports.received(server, chunk, bytes);
            }
        }
        for (chunk, changes) in &scope.compared {
            if let Some(cell) = self.led_mut(chunk.cell()) {
                cell.imports.compared(now, server, *chunk, changes);
            }
        }
        for (chunk, version, zeros) in &scope.holes {
            if let Some(cell) = self.led_mut(chunk.cell()) {
                cell.ledger.confirm_holes(*chunk, *version, zeros.clone());
                cell.ledger.mark(*chunk, now);
            }
        }
        for &FailedFetch { chunk, is_full, source } in &scope.failed {
            if let Some(cell) = self.led_mut(chunk.cell()) {
                cell.snapshots.copier.failed(chunk);
                cell.workers.failed(now, chunk, source);
                cell.parked.shortages.fetch_failed(chunk);
                cell.imports.failed(now, server, chunk, is_full);
            }
        }
    }
}

/// Logs one line for all fetches that have failed.
fn warn_of_failed_fetches(registry: &Registry, map: &CellMap, request: &schema::ChunkReportRequest) {
    let mut failed =
        request.failed.iter().filter(|chunk| registry.keeps(ChunkId::from_raw(chunk.chunk).cell(), map));
    if let Some(first) = failed.next() {
        let reason = first.reason().as_str_name();
        let source = &first.source;
        let more = failed.count();
        tracing::warn!(
            server = request.server,
            chunk = first.chunk,
            source,
            reason,
            more,
            "a chunkserver failed to fetch a copy; repair will retry"
        );
    }
}

fn reported_copy(status: &pb::CopyStatus) -> Result<(ReplicaId, Copy), CallError> {
    let &pb::CopyStatus { in_doubt, verified, leaving, .. } = status;
    let version = ChunkVersion::from_raw(status.version);
    let sketch = status.sketch.map(|sketch| Sketch(sketch.to_le_bytes()));
    Ok((replica(status.chunk, status.part)?, Copy { version, in_doubt, verified, leaving, sketch }))
}
