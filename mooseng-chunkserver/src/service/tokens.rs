//! Verifies the tokens that one peer presents.

use mooseng_protocol::status::CallError;
use mooseng_protocol::token::{ReservationToken, TOKEN_SIZE, Token, TokenError, TokenKey};
use mooseng_types::{ChunkCause, ReplicaId};

use crate::service::completion::fault;
use crate::store::Store;

/// Verified tokens cached per peer; a client writes to few chunks at a time.
const TOKENS_CACHED: usize = 16;

/// Who presents a write token.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Presenter {
    Writer,
    /// The previous server of a chain, which has found the token valid.
    ChainLink,
}

/// A cache of one peer's verified tokens.
#[derive(Debug)]
pub struct Tokens {
    key: TokenKey,
    presenter: Presenter,
    known: Vec<([u8; TOKEN_SIZE], Token)>,
    /// The slot to evict next.
    next: usize,
}

impl Tokens {
    /// Creates an empty cache.
    #[must_use]
    pub fn new(key: TokenKey) -> Self {
        Self::of(Presenter::Writer, key)
    }

    /// Creates an empty cache for this kind of peer.
    pub(crate) fn of(presenter: Presenter, key: TokenKey) -> Self {
        Self { key, presenter, known: Vec::new(), next: 0 }
    }

    /// Refuses a write token that a snapshot or a clone has voided.
    pub(crate) fn check_voiding(
        &self,
        store: &Store,
        token: &Token,
        now_unix_s: u64,
    ) -> Result<(), CallError> {
        let is_void = match self.presenter {
            Presenter::Writer => store.voided_tokens.contains(token, now_unix_s),
            // A forwarded piece is checked only against ended leases. Otherwise one that needs longer on a slow link
            // than the time between two voidings would never be accepted.
            Presenter::ChainLink => store.voided_tokens.has_ended(token),
        };
        if is_void {
            return Err(fault(ChunkCause::TokenExpired, "the token is older than a snapshot or a clone"));
        }
        Ok(())
    }

    /// Verifies a token for `replica` and returns it.
    pub(crate) fn check(
        &mut self,
        bytes: &[u8],
        replica: ReplicaId,
        now_unix_s: u64,
    ) -> Result<Token, CallError> {
        let known = self.known.iter().find(|(known, _)| known == bytes).map(|(_, token)| *token);
        let token = match known.filter(|token| token.expiry_unix_s >= now_unix_s) {
            Some(token) => token,
            None => {
                let token = self.key.verify(bytes, now_unix_s).map_err(refusal)?;
                self.remember(bytes, token);
                token
            }
        };
        // A read token for a full copy covers all shards of the chunk.
        let reads_all = token.part.is_full_copy() && token.part.chunk() == replica.chunk() && !token.write;
        if token.part != replica && !reads_all {
            let message = format!("the token is for {}, not for {replica}", token.part);
            return Err(fault(ChunkCause::TokenInvalid, message));
        }
        Ok(Token { part: replica, ..token })
    }

    /// Verifies a reservation's token. It is not cached, because one request carries many chunks.
    pub(super) fn check_reservation(
        &self,
        bytes: &[u8],
        now_unix_s: u64,
    ) -> Result<ReservationToken, CallError> {
        self.key.verify_reservation(bytes, now_unix_s).map_err(refusal)
    }

    fn remember(&mut self, bytes: &[u8], token: Token) {
        let Ok(bytes) = <[u8; TOKEN_SIZE]>::try_from(bytes) else { return };
        if self.known.len() < TOKENS_CACHED {
            self.known.push((bytes, token));
        } else if let Some(slot) = self.known.get_mut(self.next) {
            *slot = (bytes, token);
            self.next = (self.next + 1) % TOKENS_CACHED;
        }
    }
}

fn refusal(bad: TokenError) -> CallError {
    // The client asks the leader for a new token after either.
    let expired = matches!(bad, TokenError::Expired | TokenError::Superseded);
    fault(if expired { ChunkCause::TokenExpired } else { ChunkCause::TokenInvalid }, bad.to_string())
}

#[cfg(test)]
mod tests {
    use mooseng_types::{ChunkId, ChunkVersion, SessionId};

    use super::*;

    fn full(chunk: u64) -> ReplicaId {
        ReplicaId::full_copy(ChunkId::from_raw(chunk))
    }

    fn token(chunk: u64, expiry_unix_s: u64) -> Token {
        Token {
            part: full(chunk),
            base_version: ChunkVersion::from_raw(1),
            version: ChunkVersion::from_raw(1),
            read: true,
            write: true,
            create: true,
            session: SessionId::from_raw(1),
            expiry_unix_s,
        }
    }

    fn cause(error: CallError) -> ChunkCause {
        match error {
            CallError::Chunk { server: None, cause, .. } => cause,
            other => panic!("{other}"),
        }
    }

    #[test]
    fn token_cache_distinguishes_expired_from_invalid() {
        let key = TokenKey::new(&[1; 32]);
        let signed = key.sign(&token(1, 100));
        let mut tokens = Tokens::new(key);
        let chunk = full(1);
        for _ in 0..2 {
            tokens.check(&signed, chunk, 100).unwrap();
        }
        assert_eq!(cause(tokens.check(&signed, chunk, 101).unwrap_err()), ChunkCause::TokenExpired);
        let other = tokens.check(&signed, full(2), 100).unwrap_err();
        assert_eq!(cause(other), ChunkCause::TokenInvalid);
        let mut forged = signed;
        forged[8] ^= 1;
        assert_eq!(cause(tokens.check(&forged, chunk, 0).unwrap_err()), ChunkCause::TokenInvalid);
        for other in 2..100 {
            let bytes = TokenKey::new(&[1; 32]).sign(&token(other, 100));
            tokens.check(&bytes, full(other), 1).unwrap();
        }
        assert_eq!(tokens.known.len(), TOKENS_CACHED);
    }

    #[test]
    fn write_token_covers_only_its_replica() {
        let key = TokenKey::new(&[1; 32]);
        let replicas = [0, 1, 2].map(|index| ReplicaId::new(full(1).chunk(), index).unwrap());
        let mut tokens = Tokens::new(key.clone());
        for own in replicas {
            let signed = key.sign(&Token { part: own, ..token(1, 100) });
            for replica in replicas {
                match tokens.check(&signed, replica, 1) {
                    Ok(token) => assert_eq!((token.part, replica), (own, own)),
                    Err(error) => {
                        assert_ne!(replica, own);
                        assert!(
                            error
                                .to_string()
                                .ends_with(&format!("the token is for {own}, not for {replica}"))
                        );
                        assert_eq!(cause(error), ChunkCause::TokenInvalid);
                    }
                }
            }
        }
    }

    #[test]
    fn full_copy_read_token_covers_its_shards_only() {
        let key = TokenKey::new(&[1; 32]);
        let reads = Token { write: false, create: false, ..token(1, 100) };
        let signed = key.sign(&reads);
        let mut tokens = Tokens::new(key);
        let replica = ReplicaId::new(full(1).chunk(), 3).unwrap();
        assert_eq!(tokens.check(&signed, replica, 1).unwrap(), Token { part: replica, ..reads });
        assert!(tokens.check(&signed, ReplicaId::new(full(2).chunk(), 3).unwrap(), 1).is_err());
    }
}
