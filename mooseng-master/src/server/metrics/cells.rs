//! The metrics of each cell. They need no leader of the root cell, so that an isolated region still has them.

use mooseng_protocol::{health, pb};
use mooseng_types::CellId;
use mooseng_types::metrics::Samples;

mooseng_types::define_metrics! {
    INFO = Gauge "mooseng_cell_info" [cell, path, region] "Always 1.";
    HAS_LEADER = Gauge "mooseng_cell_has_leader" [cell] "1 if the cell's leader has reported to this master within 3 s.";
    IS_LEADER = Gauge "mooseng_cell_is_leader" [cell] "1 if this master leads the cell.";
    TERM = Gauge "mooseng_cell_term" [cell] "On the cell's leader: its Raft term.";
    VOTERS = Gauge "mooseng_cell_voters" [cell, state] "On the cell's leader: voters that are `up` or `down`.";
    INODES = Gauge "mooseng_cell_inodes" [cell] "On the cell's leader: inodes.";
    FILE_BYTES = Gauge "mooseng_cell_file_bytes" [cell] "On the cell's leader: the sum of all file lengths.";
    CHUNKS = Gauge "mooseng_cell_chunks" [cell] "On the cell's leader: chunks that belong to a file.";
    CONDITIONS = Gauge "mooseng_cell_chunks_in_condition" [cell, condition] "On the cell's leader: its share of `mooseng_chunks_in_condition`.";
    IS_MIRROR = Gauge "mooseng_cell_is_mirror" [cell] "1 if the cell is a read-only mirror.";
    RECOVERY_POINT = Gauge "mooseng_mirror_recovery_point_age_seconds" [cell] "The age of the primary's newest state that the mirror is known to have, data included. It grows while the mirror does not report, and is absent before the first round.";
    FAILING = Gauge "mooseng_mirror_failing" [cell] "On the mirror's leader: 1 if no round has succeeded since the last error.";
    BACKLOG = Gauge "mooseng_mirror_backlog_bytes" [cell] "On the mirror's leader: file data that the current round has yet to fetch.";
    ROUNDS = Counter "mooseng_mirror_rounds_total" [cell] "On the mirror's leader: rounds installed since its election.";
    FETCHED = Counter "mooseng_mirror_fetched_bytes_total" [cell] "On the mirror's leader: file data fetched since its election.";
    CONFLICTS = Gauge "mooseng_shared_conflicts" [cell] "On a member's leader: paths that have conflict files.";
    TOMBSTONES = Gauge "mooseng_shared_tombstones" [cell] "On a member's leader: removed paths that are not collected yet.";
    PEER_RECOVERY_POINT = Gauge "mooseng_shared_recovery_point_age_seconds" [cell, peer] "The age of the peer's newest state that the member has merged directly from it. It is absent before the first round.";
    PEER_FAILING = Gauge "mooseng_shared_failing" [cell, peer] "On a member's leader: 1 if no round from the peer has succeeded since the last error.";
    PEER_BACKLOG = Gauge "mooseng_shared_backlog_bytes" [cell, peer] "On a member's leader: file data that the current round has yet to fetch.";
    PEER_FETCHED = Counter "mooseng_shared_fetched_bytes_total" [cell, peer] "On a member's leader: file data fetched from the peer since its election.";
}

/// Adds nothing for a cluster that has only the root cell.
pub(super) fn export(map: &pb::CellMap, led: &[CellId], samples: &mut Samples) {
    if map.cells.len() <= 1 {
        return;
    }
    for cell in &map.cells {
        let id = &cell.cell.to_string();
        let path = String::from_utf8_lossy(health::cell_path(map, cell));
        let report = health::leading_report(cell);
        let leads = led.iter().any(|id| u32::from(id.raw()) == cell.cell);
        samples.set(&INFO, &[id, &path, &cell.region], true);
        samples.set(&HAS_LEADER, &[id], report.is_some());
        samples.set(&IS_LEADER, &[id], leads);
        let mirror = health::Mirror::of(map, cell);
        samples.set(&IS_MIRROR, &[id], mirror.is_some());
        if let Some(age) = mirror.and_then(|mirror| mirror.recovery_point_age_ms()) {
            samples.set(&RECOVERY_POINT, &[id], std::time::Duration::from_millis(age));
        }
        if let Some(member) = health::Member::of(map, cell) {
            export_member(member, id, leads && report.is_some(), samples);
        }
        let Some(report) = report else { continue };
        if !leads {
            continue;
        }
        if let Some(status) = mirror.and_then(|mirror| mirror.status) {
            samples.set(&FAILING, &[id], !status.last_error.is_empty());
            samples.set(&BACKLOG, &[id], status.bytes_to_do);
            samples.set(&ROUNDS, &[id], status.rounds);
            samples.set(&FETCHED, &[id], status.fetched_bytes);
        }
        let down = health::missing_voters(cell).count();
        samples.set(&TERM, &[id], report.term);
        samples.set(&VOTERS, &[id, "up"], cell.masters.iter().filter(|master| master.voter).count() - down);
        samples.set(&VOTERS, &[id, "down"], down);
        samples.set(&INODES, &[id], report.inodes);
        samples.set(&FILE_BYTES, &[id], report.used_bytes);
        samples.set(&CHUNKS, &[id], report.chunks);
        for count in health::reported_chunks(cell).unwrap_or_default().conditions {
            samples.set(&CONDITIONS, &[id, &count.condition().as_str_name().to_lowercase()], count.chunks);
        }
    }
}

fn export_member(member: health::Member<'_>, id: &str, leads: bool, samples: &mut Samples) {
    if leads && let Some(status) = member.status() {
        samples.set(&CONFLICTS, &[id], status.conflicts);
        samples.set(&TOMBSTONES, &[id], status.tombstones);
    }
    for peer in member.peers() {
        let labels = [id, &peer.primary.to_string()];
        if let Some(age) = peer.recovery_point_age_ms() {
            samples.set(&PEER_RECOVERY_POINT, &labels, std::time::Duration::from_millis(age));
        }
        if leads && let Some(status) = peer.status {
            samples.set(&PEER_FAILING, &labels, !status.last_error.is_empty());
            samples.set(&PEER_BACKLOG, &labels, status.bytes_to_do);
            samples.set(&PEER_FETCHED, &labels, status.fetched_bytes);
        }
    }
}
