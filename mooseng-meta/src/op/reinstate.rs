//! Reinstates the security policy and the exports of a lost history.
//!
//! A *lost history* is what the masters had applied after the state to which they were restored. The policy is
//! *amended* if an administrator has changed it since the restore.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_types::export::EXPORTS_MAX;
use mooseng_types::{CellId, Export, FsError, Squash};

use crate::codec::v1::row::export;
use crate::key;
use crate::reply::Reply;
use crate::security::{Authority, Security};
use crate::tables::Tables;
use crate::timeline::{PolicyRows, Restore};

/// Replaces the policy by a newer one from before the restore. If an administrator has changed it since, the stricter
/// of the two applies in each respect.
pub(crate) fn reinstate(tables: &mut Tables, lost: &PolicyRows) -> Result<Reply, FsError> {
    let restore = tables.timeline.restore;
    if tables.cell != CellId::ROOT
        || !tables.timeline.holds_deletions
        || lost.security.number <= restore.known_policy
    {
        return Err(FsError::Stale);
    }

    let is_amended = tables.timelines().is_policy_amended();
    let own = std::mem::replace(&mut tables.security, lost.security.clone());
    tables.security.number = own.number.max(lost.security.number);
    if is_amended {
        tighten(&mut tables.security, own, restore.known_policy);
    }
    let [.., next_export, _, _] = lost.mark.issued;
    reinstate_exports(tables, &lost.exports, next_export, is_amended);
    super::s3_key::reinstate(tables, &lost.s3_keys, restore.known_policy);
    tables.access_mut().raise_policy_version();
    tables.timeline.restore = Restore {
        known_policy: lost.security.number,
        known_exports: next_export.max(restore.known_exports),
        own_policy: tables.security.number,
        is_amended,
        ..restore
    };
    tables.timelines_mut().put_timeline();
    Ok(Reply::Done)
}

/// Adds the restrictions of `own`, which has parted from the policy after the one numbered `common`.
fn tighten(policy: &mut Security, own: Security, common: u64) {
    policy.mode = std::cmp::max_by_key(policy.mode, own.mode, |mode| *mode as u8);
    policy.plaintext_regions.retain(|region| own.plaintext_regions.contains(region));
    policy.revoked_keys.extend(own.revoked_keys);
    policy.revoked_nodes.extend(own.revoked_nodes);
    let has =
        |all: &[Authority], one: &Authority| all.iter().any(|known| known.certificate == one.certificate);
    // An authority from before the two parted stays only if `own` has not retired it.
    policy.authorities.retain(|authority| authority.since > common || has(&own.authorities, authority));
    for added in own.authorities.into_iter().rev().filter(|authority| authority.since > common) {
        if !has(&policy.authorities, &added) {
            // As in `add_authority`, it becomes the issuing authority, and the others lose their keys.
            policy.number += 1;
            for old in &mut policy.authorities {
                old.sealed_key = Bytes::new();
            }
            policy.authorities.insert(0, Authority { since: policy.number, ..added });
        }
    }
    // Either side may have issued certificates to the nodes that the other had revoked. So all revocations date from
    // the present policy, and outlast the authorities that exist now.
    for since in policy.revoked_nodes.values_mut() {
        *since = policy.number;
    }
}

/// Removes the exports that the lost history had removed, and takes over its others unless they were removed here. If
/// `is_amended`, an export that both have gets the stricter settings. `next` is the first id that the lost history has
/// not issued.
fn reinstate_exports(tables: &mut Tables, lost: &[Export], next: u64, is_amended: bool) {
    let removed = tables
        .exports
        .keys()
        .copied()
        .filter(|id| u64::from(id.raw()) < next && lost.iter().all(|export| export.id != *id));
    for id in removed.collect::<Vec<_>>() {
        tables.exports.remove(&id);
        tables.rows.delete(&key::export(id));
    }
    for lost in lost {
        let merged = match tables.exports.get(&lost.id) {
            Some(own) if is_amended => stricter(own, lost),
            Some(own) => Export { path: own.path.clone(), ..lost.clone() },
            // This state once had the export, so it has been removed here.
            None if u64::from(lost.id.raw()) < tables.timeline.restore.known_exports => continue,
            None if tables.exports.len() >= EXPORTS_MAX => continue,
            None if tables.exports.values().any(|export| export.name.eq_ignore_ascii_case(&lost.name)) => {
                continue;
            }
            None => lost.clone(),
        };
        tables.rows.put(&key::export(merged.id), export::encode(&merged));
        tables.exports.insert(merged.id, Arc::new(merged));
    }
    let next = next.max(tables.access().next_export());
    tables.access_mut().set_next_export(next);
}

fn stricter(own: &Export, lost: &Export) -> Export {
    let rank = |export: &&Export| (export.squash == Squash::All, export.squash == Squash::Root);
    let &Export { squash, anon_uid, anon_gid, .. } = std::cmp::max_by_key(lost, own, rank);
    // The result has the networks that both list. An empty list allows any address, so if one is empty the other
    // applies, and lists with no common entry leave that of the export that was changed more often.
    let mut networks = own.networks.clone();
    networks.retain(|network| lost.networks.is_empty() || lost.networks.contains(network));
    if networks.is_empty() {
        let latest = if own.networks.is_empty() || lost.generation > own.generation { lost } else { own };
        networks.clone_from(&latest.networks);
    }
    let read_only = own.read_only || lost.read_only;
    let generation = own.generation.max(lost.generation) + 1;
    Export { read_only, squash, anon_uid, anon_gid, networks, generation, ..own.clone() }
}
