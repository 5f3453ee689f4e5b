//! Join tokens, with which machines obtain the cluster's keys. A row holds no secret.

use mooseng_types::TimeNs;

/// The most tokens that a cluster stores.
pub const JOIN_TOKENS_MAX: usize = 256;
/// The most machines that one token admits. Each use rewrites the token's row.
pub const JOIN_USES_MAX: u32 = 1000;
/// The longest host name recorded with a use, in bytes.
pub const JOIN_HOST_MAX: usize = 64;

/// A join token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// Its random, public id.
    pub id: u64,
    /// The roles that it allows, as the protocol encodes them.
    pub roles: u8,
    /// The export to which it confines machines, or 0. Since format version 18.
    pub export: u32,
    /// When it was created, by the leader's clock.
    pub created: TimeNs,
    /// When it expires. The leader enforces this.
    pub expires: TimeNs,
    /// The number of machines that may use it.
    pub uses_max: u32,
    /// Whether an administrator has revoked it.
    pub revoked: bool,
    /// The machines that have used it, in order.
    pub uses: Vec<TokenUse>,
}

/// A machine that has used a token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TokenUse {
    /// Its public key. A request signed with the same key is a retry, not another use.
    pub node_key: [u8; 32],
    /// Its self-reported host name.
    pub host: String,
    /// The master number reserved for it; 0 if it runs no master.
    pub master: u16,
}

impl JoinToken {
    /// Returns the use by the machine with this key.
    #[must_use]
    pub fn use_by(&self, node_key: &[u8; 32]) -> Option<&TokenUse> {
        self.uses.iter().find(|used| used.node_key == *node_key)
    }

    /// Whether no further machine may use it.
    #[must_use]
    pub fn is_used_up(&self) -> bool {
        self.uses.len() >= self.uses_max as usize
    }
}
