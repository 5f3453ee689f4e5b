//! Adds, revokes and reinstates S3 keys.

use mooseng_types::FsError;

use crate::codec::v1::row::s3_key::encode;
use crate::key;
use crate::reply::Reply;
use crate::s3_key::S3Key;
use crate::tables::{AccessPolicy, Tables};

impl AccessPolicy<'_> {
    /// Returns the valid keys of S3 gateways.
    #[doc(hidden)]
    #[must_use]
    pub fn s3_keys(self) -> Vec<S3Key> {
        let mut keys: Vec<S3Key> = self.tables.row(key::S3_KEYS).unwrap_or_default();
        // The row may still have the keys of exports that were removed.
        keys.retain(|key| key.export.is_none_or(|id| self.tables.exports.contains_key(&id)));
        keys
    }
}

/// Adds a key if `is_valid`, and otherwise revokes the key with its id.
pub(crate) fn set(tables: &mut Tables, wanted: &S3Key, is_valid: bool) -> Result<Reply, FsError> {
    let mut keys = tables.access().s3_keys();
    if !is_valid {
        keys.retain(|key| key.id != wanted.id)
    } else if keys.iter().any(|key| key.id == wanted.id) {
        return Err(FsError::Exists);
    } else if keys.len() >= S3Key::COUNT_MAX {
        return Err(FsError::NoSpace);
    } else {
        keys.push(S3Key { since: tables.security.number + 1, ..*wanted })
    }
    tables.rows.put(key::S3_KEYS, encode(&keys));
    tables.access_mut().raise_policy_version();
    Ok(Reply::Done)
}

/// After a restore, merges this cell's keys with the `lost` ones of the history that the restore has forgotten. Both
/// histories share the policy numbered `common`. A key that is newer than that stays. An older one stays only if both
/// have it, because otherwise one of them has revoked it.
pub(super) fn reinstate(tables: &mut Tables, lost: &[S3Key], common: u64) {
    let own = tables.access().s3_keys();
    let has = |all: &[S3Key], one: &S3Key| all.iter().any(|key| key.id == one.id);
    let kept = lost.iter().copied().filter(|key| key.since > common || has(&own, key));
    let added = own.iter().filter(|key| key.since > common && !has(lost, key));
    let keys: Vec<_> =
        kept.chain(added.map(|key| S3Key { since: tables.security.number + 1, ..*key })).collect();
    if keys != own {
        tables.rows.put(key::S3_KEYS, encode(&keys));
    }
}
