//! Finds the problems of chunks, storage classes and clients' changes.

use super::{Finding, Severity};
use crate::pb::{self, ChunkCondition};

/// The chunk conditions that are problems, each with its finding's id, its severity, and the text after "N chunks".
const CHUNKS: [(ChunkCondition, &str, Severity, &str); 4] = [
    (ChunkCondition::Missing, "CHUNKS_MISSING", Severity::Error, "are unreadable: no copy is available"),
    (ChunkCondition::Endangered, "CHUNKS_ENDANGERED", Severity::Error, "have one copy left"),
    (ChunkCondition::UnderGoal, "CHUNKS_UNDER_GOAL", Severity::Warning, "have fewer copies than their goal"),
    (
        ChunkCondition::InDoubt,
        "CHUNKS_IN_DOUBT",
        Severity::Warning,
        "have a copy that may lack the last writes before its server stopped",
    ),
];

pub(super) fn chunks(health: &pb::ChunkHealthReply) -> Vec<Finding> {
    let restored = health.holds_deletions.then(|| {
        let message = format!(
            "the metadata was restored or force-recovered, and nothing is deleted until that is confirmed; {} chunks belong to no file",
            health.unknown
        );
        Finding::warning("METADATA_RESTORED", message)
    });
    restored.into_iter().chain(copies(health)).collect()
}

fn copies(health: &pb::ChunkHealthReply) -> Vec<Finding> {
    if health.provisional {
        let message = "the leader is still counting the copies on the chunkservers";
        return vec![Finding::warning("CHUNKS_NOT_COUNTED", message.into())];
    }
    let counted = CHUNKS.into_iter().filter_map(|(condition, id, severity, text)| {
        let count = health
            .conditions
            .iter()
            .find(|count| count.condition == i32::from(condition) && count.chunks > 0)?;
        Some(Finding::new(id, severity, format!("{} chunks {text}", count.chunks)))
    });
    let message =
        "the leader has not checked all chunks yet, after an election or a chunkserver state change";
    counted
        .chain((!health.complete).then(|| Finding::warning("CHUNKS_NOT_COUNTED", message.into())))
        .collect()
}

/// Reports changes that clients accepted but could not store as made, and the space that absent clients hold.
pub(super) fn clients(health: &pb::ChunkHealthReply) -> Vec<Finding> {
    let lost = health.losses.iter().map(|pb::ClientLosses { client, count }| {
        let message =
            format!("client \"{client}\" could not store {count} accepted changes within the last hour");
        Finding::warning("WRITE_BACK_FAILED", message)
    });
    let kept = (health.lost_and_found > 0).then(|| {
        let entries = health.lost_and_found;
        Finding::warning(
            "LOST_AND_FOUND",
            format!("/lost+found has {entries} entries from changes that could not be applied"),
        )
    });
    let held = health.held.iter().map(|pb::HeldSpace { session, client, files, file_bytes }| {
        let mib = file_bytes.div_ceil(1 << 20);
        let message =
            format!("lapsed session {session} of \"{client}\" holds {files} deleted files of {mib} MiB");
        Finding::warning("SESSION_HOLDS_SPACE", message)
    });
    let overdue = health.overdue_snapshots.iter().map(|root| {
        let path = String::from_utf8_lossy(&root.path);
        let cell = mooseng_types::InodeId::from_raw(root.inode).cell();
        Finding::warning("SNAPSHOT_OVERDUE", format!("the scheduled snapshot of {path} in {cell} is overdue"))
    });
    lost.chain(kept).chain(held).chain(overdue).chain(health.quotas.iter().map(quota)).collect()
}

fn quota(status: &pb::QuotaStatus) -> Finding {
    let share = |(name, used, limit): (&str, u64, u64)| {
        format!("{} % of its {name}", u128::from(used) * 100 / u128::from(limit.max(1)))
    };
    let shares: Vec<_> = status.resources().map(share).collect();
    let effect = match status.grace_left_s {
        _ if status.is_full() => "; growth is refused",
        Some(_) => "; its grace period is running",
        None => "",
    };
    Finding::warning(
        "QUOTA_NEAR_LIMIT",
        format!("the quota of {} has used {}{effect}", status.subject(), shares.join(" and ")),
    )
}

/// Checks one class. Unused classes are ignored.
pub(super) fn class(status: &pb::ClassStatus) -> Vec<Finding> {
    let name = status.class.as_ref().map_or("", |class| class.name.as_str());
    // A fit tells whether the online servers can meet the goal of one state of the class.
    let missed = status.fits.iter().filter(|fit| !fit.is_met && status.objects != Some(0));
    let finding = |fit: &pb::ClassFit| {
        let message = format!(
            "storage class {name}, {} ({}): {} of {} copies can be placed on a matching server; {} online servers match",
            fit.state, fit.goal, fit.placed, fit.copies, fit.matching
        );
        Finding::warning("CLASS_UNFULFILLED", message)
    };
    missed.map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_have_ids_and_severities() {
        let count = |(condition, chunks): (ChunkCondition, u64)| pb::ConditionCount {
            condition: condition.into(),
            chunks,
        };
        let counts =
            [(ChunkCondition::Missing, 0), (ChunkCondition::Endangered, 2), (ChunkCondition::UnderGoal, 9)];
        let healthy = pb::ChunkHealthReply { complete: true, ..Default::default() };
        assert_eq!(chunks(&healthy), []);
        let found = chunks(&pb::ChunkHealthReply { conditions: counts.map(count).into(), ..healthy });
        let found: Vec<_> = found.iter().map(|finding| (finding.id.as_str(), finding.severity)).collect();
        assert_eq!(found, [("CHUNKS_ENDANGERED", Severity::Error), ("CHUNKS_UNDER_GOAL", Severity::Warning)]);
    }

    #[test]
    fn unused_class_is_not_reported() {
        let fit =
            |is_met| pb::ClassFit { state: "keep".into(), goal: "2A".into(), is_met, ..Default::default() };
        let found = |objects, fits: &[bool]| {
            let fits = fits.iter().copied().map(fit).collect();
            class(&pb::ClassStatus { id: 4, class: None, objects, fits }).len()
        };
        assert_eq!((found(Some(3), &[true, false]), found(None, &[false, false])), (1, 2));
        assert_eq!((found(Some(0), &[false]), found(Some(3), &[true])), (0, 0));
    }
}
