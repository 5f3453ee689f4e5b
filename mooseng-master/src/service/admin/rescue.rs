//! Salvages a chunk that has no good copy. Repair reads the intact blocks of damaged replicas, and an administrator may
//! accept an older copy.

use std::collections::BTreeSet;

use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkId, Code, FormatVersion, ServerId};
use prost::Message as _;

use crate::group::{Group, Now};
use crate::registry::Registry;
use crate::repair::{ChunkState, ChunkView, CopyState, Inspector, ShardView};
use crate::service::action::{Action, respond};
use crate::service::audit;
use crate::service::cells::Cells;
use crate::service::decoding::{rejected, require_version};

/// The reply while the masters try a block-level repair.
const REBUILDING: &str =
    "the masters are rebuilding it from the intact blocks of damaged replicas: run this again in a minute";

const BEING_WRITTEN: &str = "a client is writing the chunk: repair continues when it has finished, or after `mooseng session evict SESSION`";

/// The reply for a chunk whose open tail no server can measure.
const UNKNOWN_LENGTH: &str = "only its copies know how much was appended to it: start a server that has one, or adopt its disk \
     with `mooseng disk add DIR`. If the disks are destroyed, use --force to give up the last appends and read the file's other chunks";

/// The advice for a chunk that no running server has. A backup comes last, because the data may be on an absent disk.
const NOT_HERE: &str = "if a disk that had it can still be read, mount it on any chunkserver and run `mooseng disk add DIR`; \
     otherwise take the file from a backup";

const GIVEN_UP: &str = "it still has no copy, and its last appends are now given up for good; the file's other chunks can be read";

/// Accepts the most complete copy as the chunk's content and rebuilds the others from it. Data missing from that copy
/// is lost.
pub(crate) fn accept(
    registry: &Registry,
    cells: &mut Cells,
    group: &Group,
    now: Now,
    request: &pb::RescueChunkRequest,
) -> Result<Action, CallError> {
    let chunk = ChunkId::from_raw(request.chunk);
    if chunk.cell() != group.cell() {
        return rejected(format!("{chunk} is in {}: select that cell with --cell", chunk.cell()));
    }
    group.must_serve_reads(now.mono)?;
    require_version(group.state(), FormatVersion::CLASSES, "chunk repairs")?;
    let Some(cell) = cells.led_mut(chunk.cell()) else {
        return Err(CallError::Unavailable { message: "this master has just become leader: retry".into() });
    };
    // While a file has an open tail, only the copies of its last chunk record its length. The recovery of that length
    // stalls while no copy answers, and `--force` then settles for the committed length. Even so the chunk has no copy,
    // so the reply is an error in both cases.
    let tail = group.state().session_table().tails().iter().find(|(_, tail)| tail.chunk == chunk);
    if let Some((&inode, _)) = tail.filter(|(inode, _)| cell.leases.tails.is_stalled(**inode)) {
        if !request.force || request.dry_run {
            return rejected(UNKNOWN_LENGTH.into());
        }
        cell.leases.tails.give_up(inode);
        return rejected(GIVEN_UP.into());
    }
    let inspector = Inspector::new(group.state(), registry, &cell.ledger, now.wall, now.mono);
    let chunk_state = inspector.chunk_state(chunk);
    let name = |server| registry.get(server).map(|known| known.name.clone()).unwrap_or_default();
    let view = match chunk_state {
        ChunkState::Known { view, .. } => view,
        ChunkState::Encoded { view, code, .. } => return rejected(diagnose_shards(&view, code, name)),
        _ if group.state().chunk(chunk).is_some_and(|row| row.lease.is_some()) => {
            return rejected(BEING_WRITTEN.into());
        }
        _ => return rejected(format!("no file has {chunk}")),
    };
    let mut choice = choose(&view, request.force, name);
    if !request.force && !group.state().cuts().snapshots().subscribers.is_empty() {
        choice = defer_to_replicas(choice);
    }
    let (server, state) = choice.map_err(|message| CallError::Rejected { message })?;
    if !request.dry_run {
        cell.ledger.accept(chunk, server);
        cell.ledger.mark(chunk, now.mono);
    }
    let version = state.version().map_or(0, |version| version.raw());
    let in_doubt = matches!(state, CopyState::InDoubt { .. });
    let reply = pb::RescueChunkReply { server: server.raw(), version, in_doubt };
    if request.dry_run {
        return respond(&reply);
    }
    let message =
        format!("version {version} of {chunk} on {} was accepted for lack of a good copy", name(server));
    let event = audit::event("admin", &chunk.to_string(), &message);
    Ok(audit::reply_after(group, event, reply.encode_to_vec()))
}

/// Chooses the most complete copy. A copy in doubt has all synced data, and the first such copy is the one that readers
/// get. Otherwise the newest stale copy is chosen. Copies outside the row count too, because their disks may be adopted.
fn choose(
    view: &ChunkView,
    force: bool,
    name: impl Fn(ServerId) -> String,
) -> Result<(ServerId, CopyState), String> {
    if view.leased {
        return Err(BEING_WRITTEN.into());
    }
    if view.listed.iter().chain(&view.unlisted).any(|(_, state)| matches!(state, CopyState::Good { .. })) {
        return Err("it has a good copy, and the others are rebuilt from it".into());
    }
    if view.salvage.is_possible() && !force {
        return Err(REBUILDING.into());
    }
    let in_doubt = view.listed.iter().copied().find(|(_, state)| matches!(state, CopyState::InDoubt { .. }));
    let complete = in_doubt.or_else(|| view.complete_unlisted());
    let away = view.listed.iter().find(|(_, state)| matches!(state, CopyState::Away(_)));
    if let Some(&(absent, _)) = away
        && !force
    {
        let absent = name(absent);
        return Err(match complete {
            Some((server, _)) => format!(
                "{} has all its synced data, and {absent} is away: the masters use that copy after repair_delay, or with \
                 --force at once",
                name(server)
            ),
            None => format!(
                "{absent} is away and may have a complete copy: start it, or adopt its disks with `mooseng disk add DIR`. \
                 Use --force only if they are destroyed"
            ),
        });
    }
    let all = view.listed.iter().chain(&view.unlisted).copied();
    let stale = all.filter(|(_, state)| matches!(state, CopyState::Stale { .. }));
    let best = complete.or_else(|| stale.max_by_key(|(_, state)| state.version()));
    best.ok_or_else(|| match view.salvage.lost_block {
        _ if view.salvage.is_possible() => REBUILDING.into(),
        Some(block) => format!(
            "block {block} is damaged in every copy; the intact blocks can still be read: take the file from a backup"
        ),
        None => format!("no running server has a copy of it: {NOT_HERE}"),
    })
}

/// Adjusts the choice for a cell that ships rounds to others, which may have a good copy. A stale copy is refused,
/// because a round would ship it over the good one. Advice to use a backup also points to the other cells.
fn defer_to_replicas(choice: Result<(ServerId, CopyState), String>) -> Result<(ServerId, CopyState), String> {
    const ADVICE: &str =
        "another region may have the chunk, which is then fetched again: see `mooseng cell list`";
    match choice {
        Ok((_, CopyState::Stale { .. })) => Err(format!("{ADVICE}, or accept a stale copy with --force")),
        Err(why) if why.ends_with("backup") => Err(format!("{why}; but {ADVICE}")),
        choice => choice,
    }
}

/// The state of an erasure-coded chunk. An administrator has nothing to accept: shards of different versions do not combine.
fn diagnose_shards(view: &ShardView, code: Code, name: impl Fn(ServerId) -> String) -> String {
    let good = view.listed.iter().filter(|(_, state)| matches!(state, CopyState::Good { .. })).count();
    if good >= code.data().into() {
        return "it has enough good shards, and the others are rebuilt from them".into();
    }
    let away = view.listed.iter().find(|(_, state)| matches!(state, CopyState::Away(_)));
    // These are the missing shards that servers outside the chunk's row have. Index 0 stands for a full copy.
    let mut unlisted = BTreeSet::new();
    for &(_, index, state) in &view.unlisted {
        let is_current = matches!(state, CopyState::Good { version, .. } if version == view.committed);
        if is_current && index > 0 && !view.has_shard(index) {
            unlisted.insert(index);
        }
    }
    let advice = match (away, view.salvage.lost_block) {
        _ if view.salvage.is_possible() => REBUILDING.into(),
        _ if good + unlisted.len() >= code.data().into() => {
            "other servers have enough further shards, which the masters are verifying: run this again in a minute".into()
        }
        (Some((server, _)), _) => {
            format!("{} is away and has a shard: start it, or adopt its disks with `mooseng disk add DIR`", name(*server))
        }
        (None, Some(row)) => format!(
            "row {row} is damaged in too many shards; the intact rows can still be read: take the file from a backup"
        ),
        (None, None) => NOT_HERE.into(),
    };
    format!("{good} shards are good and {} are needed; {advice}", code.data())
}

#[cfg(test)]
mod tests {
    use mooseng_types::ChunkVersion;

    use super::*;
    use crate::repair::{Availability, Moves};

    #[test]
    fn stale_copy_does_not_replace_that_of_a_replica() {
        let server = ServerId::from_raw(1);
        let version = ChunkVersion::from_raw(2);
        assert!(
            defer_to_replicas(Ok((server, CopyState::Stale { version }))).unwrap_err().contains("--force")
        );
        assert!(defer_to_replicas(Ok((server, CopyState::InDoubt { version, verified: false }))).is_ok());
    }

    #[test]
    fn rescue_picks_most_complete_copy() {
        let version = ChunkVersion::from_raw;
        let doubt = CopyState::InDoubt { version: version(3), verified: false };
        let good = CopyState::Good { version: version(3), verified: false };
        let stale = |raw| CopyState::Stale { version: version(raw) };
        let lost = CopyState::Lost;
        let away = CopyState::Away(Availability::Gone);
        let chosen = |listed: &[CopyState], force| {
            let listed = (1..).map(ServerId::from_raw).zip(listed.iter().copied()).collect();
            let view = ChunkView {
                wanted: 2,
                committed: version(3),
                granted: version(3),
                leased: false,
                differs: false,
                reserved: None,
                has_unconfirmed_holes: false,
                accepted: None,
                listed,
                unreported: Vec::new(),
                unlisted: Vec::new(),
                moves: Moves::default(),
                salvage: Default::default(),
            };
            choose(&view, force, |_| "cs9".into()).map(|(server, _)| server.raw())
        };
        assert_eq!(chosen(&[stale(2), doubt, doubt], false), Ok(2));
        assert_eq!(chosen(&[lost, stale(1), stale(2)], false), Ok(3));
        assert_eq!(chosen(&[doubt, away], true), Ok(1));
        for (listed, why) in [
            (&[doubt, away][..], "cs9 is away"),
            (&[doubt, good], "has a good copy"),
            (&[lost, lost], "from a backup"),
        ] {
            let refused = chosen(listed, false).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }
}
