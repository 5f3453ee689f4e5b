//! Creates, redeems and revokes join tokens.

use mooseng_types::{FormatVersion, FsError};

use crate::codec::v1::row::decode;
use crate::join_token::{JOIN_HOST_MAX, JOIN_TOKENS_MAX, JOIN_USES_MAX, JoinToken, TokenUse};
use crate::key;
use crate::reply::Reply;
use crate::tables::{AccessPolicy, Tables};

/// How long an expired token stays listed, unless the table is full.
const EXPIRED_KEPT_S: u64 = 24 * 3600;

/// Adds a token. If the table is full, expired and revoked tokens make way.
pub(crate) fn create(tables: &mut Tables, token: &JoinToken) -> Result<Reply, FsError> {
    // Export 0 stands for a token that confines its machines to no export.
    let needed = if token.export == 0 { FormatVersion::OPERATIONS } else { FormatVersion::SECURITY };
    if tables.format_version < needed {
        return Err(FsError::NotSupported);
    }
    if !(1..=JOIN_USES_MAX).contains(&token.uses_max) || !token.uses.is_empty() {
        return Err(FsError::Invalid);
    }
    if let Some(existing) = tables.access().join_token(token.id) {
        let is_same = (existing.roles, existing.export) == (token.roles, token.export);
        return if is_same { Ok(Reply::Done) } else { Err(FsError::Exists) };
    }
    let all = tables.access().join_tokens();
    let is_full = all.len() >= JOIN_TOKENS_MAX;
    let is_obsolete = |old: &&JoinToken| {
        token.created.seconds_since(old.expires) >= EXPIRED_KEPT_S
            || (is_full && (old.revoked || old.expires <= token.created))
    };
    let obsolete: Vec<u64> = all.iter().filter(is_obsolete).map(|old| old.id).collect();
    if is_full && obsolete.is_empty() {
        return Err(FsError::NoSpace);
    }
    for id in obsolete {
        tables.rows.delete(&key::join_token(id));
    }
    Ok(put(tables, token))
}

/// Records a use, and reserves a master number that no other use has.
pub(crate) fn redeem(tables: &mut Tables, id: u64, by: &TokenUse) -> Result<Reply, FsError> {
    let mut token = tables.access().join_token(id).ok_or(FsError::NotFound)?;
    let earlier = token.uses.iter().position(|used| used.node_key == by.node_key);
    if by.host.len() > JOIN_HOST_MAX {
        return Err(FsError::Invalid);
    } else if token.revoked {
        return Err(FsError::NotPermitted);
    } else if earlier.is_none() && token.is_used_up() {
        return Err(FsError::InUse);
    }
    // Master number 0 means none. A machine keeps the number of its earlier use. Otherwise, if it asks for one, it gets
    // at least that, and more than any number reserved so far.
    let master = match earlier.map_or(0, |at| token.uses[at].master) {
        0 if by.master > 0 => {
            let reserved = tables
                .access()
                .join_tokens()
                .iter()
                .flat_map(|token| &token.uses)
                .map(|used| used.master)
                .max();
            reserved.unwrap_or(0).checked_add(1).ok_or(FsError::NoSpace)?.max(by.master)
        }
        kept => kept,
    };
    match earlier {
        Some(at) => token.uses[at].master = master,
        None => token.uses.push(TokenUse { master, ..by.clone() }),
    }
    Ok(put(tables, &token))
}

/// Revokes a token. Its row stays, so that a machine that presents it learns why it is refused.
pub(crate) fn revoke(tables: &mut Tables, id: u64) -> Result<Reply, FsError> {
    let token = tables.access().join_token(id).ok_or(FsError::NotFound)?;
    Ok(put(tables, &JoinToken { revoked: true, ..token }))
}

/// Revokes every token, because a lost history may have spent or revoked it.
pub(super) fn revoke_all(tables: &mut Tables) {
    for token in tables.access().join_tokens().into_iter().filter(|token| !token.revoked) {
        put(tables, &JoinToken { revoked: true, ..token });
    }
}

fn put(tables: &mut Tables, token: &JoinToken) -> Reply {
    tables.rows.put(&key::join_token(token.id), token.encode());
    Reply::Done
}

impl AccessPolicy<'_> {
    /// Returns the join token with this id.
    #[must_use]
    pub fn join_token(self, id: u64) -> Option<JoinToken> {
        self.tables.row(&key::join_token(id))
    }

    /// Returns all join tokens, including those that can no longer be used.
    #[must_use]
    pub fn join_tokens(self) -> Vec<JoinToken> {
        self.tables.rows.collect(key::JOIN_TOKENS, &[], usize::MAX, decode)
    }
}
