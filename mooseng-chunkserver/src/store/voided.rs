//! The write tokens that the leaders have voided, because their chunks may have become shared
//! (docs/formats/chunk-token.md).
//!
//! After a snapshot or a clone, several files share a chunk, and a write with an earlier token would change all of
//! them. The leader therefore voids the cell's earlier tokens by their time of expiry. For the next seconds, it names
//! only the leases that have ended since.

use std::collections::BTreeMap;

use mooseng_protocol::token::Token;
use mooseng_types::{CellId, ChunkId, ChunkVersion};
use parking_lot::RwLock;

/// How far this server's view of the masters' time may lag.
const LAG_S: u64 = 3;

/// A leader's command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Voiding {
    pub(crate) cell: CellId,
    /// Tokens that expire before this time are void.
    pub(crate) expiring_before_unix_s: u64,
    /// When the command takes effect. A repetition of the command has the same time.
    pub(crate) since_unix_s: u64,
    /// Chunks whose later tokens are void too, up to these versions. The next voiding follows within seconds.
    pub(crate) ended: BTreeMap<ChunkId, ChunkVersion>,
}

/// The last command of each cell. Its leader repeats it, so it need not survive a restart.
#[derive(Debug, Default)]
pub(crate) struct VoidedTokens(RwLock<BTreeMap<CellId, Voiding>>);

impl VoidedTokens {
    /// Adopts a command. A repetition of the cell's last one only adds its ended leases; any other replaces it.
    pub(crate) fn set(&self, voiding: Voiding) {
        let mut cells = self.0.write();
        match cells.get_mut(&voiding.cell).filter(|last| last.since_unix_s == voiding.since_unix_s) {
            Some(last) => last.ended.extend(voiding.ended),
            None => drop(cells.insert(voiding.cell, voiding)),
        }
    }

    /// Whether a write token belongs to a lease that the leader has named as ended.
    pub(crate) fn has_ended(&self, token: &Token) -> bool {
        let chunk = token.part.chunk();
        let cells = self.0.read();
        let ended = cells.get(&chunk.cell()).and_then(|voiding| voiding.ended.get(&chunk));
        ended.is_some_and(|ended| token.version <= *ended)
    }

    /// Whether a write token is void. A command from the future is ignored, so that a corrected clock stops no writer.
    pub(crate) fn contains(&self, token: &Token, now_unix_s: u64) -> bool {
        let is_earlier = self.0.read().get(&token.part.chunk().cell()).is_some_and(|voiding| {
            let is_in_force = voiding.since_unix_s <= now_unix_s.saturating_add(LAG_S);
            is_in_force && token.expiry_unix_s < voiding.expiring_before_unix_s
        });
        is_earlier || self.has_ended(token)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{ReplicaId, SessionId};

    use super::*;

    #[test]
    fn only_earlier_tokens_of_the_cell_are_void() {
        let voided = VoidedTokens::default();
        let version = ChunkVersion::from_raw(1);
        let is_void = |cell, expiry_unix_s, now_unix_s| {
            let part = ReplicaId::full_copy(ChunkId::of_cell(CellId::from_raw(cell), 7).unwrap());
            let read = true;
            let write = true;
            let create = false;
            let session = SessionId::from_raw(1);
            let token =
                Token { part, base_version: version, version, read, write, create, session, expiry_unix_s };
            voided.contains(&token, now_unix_s)
        };
        assert!(!is_void(0, 999, 100));
        let void = |ended: &[(u64, u32)]| {
            let ended = ended
                .iter()
                .map(|lease| (ChunkId::from_raw(lease.0), ChunkVersion::from_raw(lease.1)))
                .collect();
            voided.set(Voiding {
                cell: CellId::ROOT,
                expiring_before_unix_s: 1000,
                since_unix_s: 100,
                ended,
            });
        };
        void(&[(7, 0), (8, 1)]);
        assert!(is_void(0, 999, 100));
        assert!(!is_void(0, 1000, 100) && !is_void(1, 999, 100));
        assert!(!is_void(0, 999, 50), "the masters' clock was set back");
        void(&[(7, 1)]);
        void(&[]);
        assert!(is_void(0, 1000, 100), "its lease has ended");
    }
}
