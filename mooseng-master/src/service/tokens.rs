//! Issues the tokens that authorize access to chunks.

use bytes::Bytes;
use mooseng_meta::chunk_reservation::{ChunkReservation, RESERVED_VERSION};
use mooseng_meta::{MetaState, WriteGrant};
use mooseng_protocol::token::{Priority, ReservationToken, Token, TokenKey};
use mooseng_types::{ChunkId, ChunkVersion, FormatVersion, ReplicaId, SessionId};

use crate::group::Now;
use crate::write_lease::voiding::TOKEN_SECONDS;

/// Signs tokens.
#[derive(Debug)]
pub(crate) struct Tokens {
    key: TokenKey,
}

impl Tokens {
    pub(super) fn new(key: TokenKey, format: FormatVersion) -> Self {
        let mut tokens = Self { key };
        tokens.observe(format);
        tokens
    }

    /// Switches to the token key, for good, once every chunkserver is known to accept it. The TLS mode plays no part,
    /// because a chunkserver without the cluster key stays in the cluster when TLS is switched off.
    pub(super) fn observe(&mut self, format: FormatVersion) {
        if format >= FormatVersion::SECURITY {
            self.key.sign_with_derived();
        }
    }

    /// Returns the cluster key.
    pub(super) fn key(&self) -> &TokenKey {
        &self.key
    }

    /// Returns a token for a session to read a chunk at `version` or later.
    pub(super) fn for_reading(
        &self,
        now: Now,
        session: SessionId,
        chunk: ChunkId,
        version: ChunkVersion,
    ) -> Bytes {
        self.sign(&read_token(now, session, chunk, version))
    }

    /// Returns a token for a session to read a chunk only while it has this version.
    pub(super) fn for_reading_exactly(
        &self,
        now: Now,
        session: SessionId,
        chunk: ChunkId,
        version: ChunkVersion,
    ) -> Bytes {
        Bytes::copy_from_slice(&self.key.sign_exact(&read_token(now, session, chunk, version)))
    }

    /// Returns a token for a chunkserver to read a chunk, and to give its own copy this origin.
    pub(super) fn for_fetching(&self, now: Now, chunk: ChunkId, version: ChunkVersion, origin: u32) -> Bytes {
        let token = read_token(now, SessionId::from_raw(0), chunk, version);
        Bytes::copy_from_slice(&self.key.sign_with_origin(&token, origin))
    }

    /// Adds the priority of a transfer to a token from this signer.
    pub(super) fn with_priority(&self, token: Bytes, priority: Priority) -> Bytes {
        match self.key.with_priority(&token, priority) {
            Ok(marked) => Bytes::copy_from_slice(&marked),
            Err(_) => token,
        }
    }

    /// Returns a token with this date for a session to write the granted full copy or shard.
    pub(super) fn for_writing(
        &self,
        date_unix_s: u64,
        session: SessionId,
        state: &MetaState,
        grant: &WriteGrant,
        replica: ReplicaId,
    ) -> Bytes {
        let token = Token {
            part: replica,
            base_version: grant.base_version,
            version: grant.version,
            read: true,
            write: true,
            // Copies of an uncommitted chunk may be created, even by a later writer than its creator.
            create: grant.base_version.raw() == 0,
            session,
            expiry_unix_s: date_unix_s + TOKEN_SECONDS,
        };
        debug_assert!(token.base_version <= token.version, "no copy could take part in {token:?}");
        let origin = if token.create { state.timelines().origin_of(grant.chunk) } else { 0 };
        Bytes::copy_from_slice(&self.key.sign_with_origin(&token, origin))
    }

    /// Returns a token for a session to create the chunks of its reservation.
    pub(super) fn for_reservation(&self, now: Now, first: ChunkId, row: &ChunkReservation) -> Bytes {
        Bytes::copy_from_slice(&self.key.sign_reservation(&ReservationToken {
            first,
            count: row.count,
            version: RESERVED_VERSION,
            session: row.session,
            expiry_unix_s: expiry(now),
        }))
    }

    /// Returns a token for a chunkserver to create a shard on another one.
    pub(super) fn for_delivering(&self, now: Now, replica: ReplicaId, version: ChunkVersion) -> Bytes {
        self.sign(&Token {
            part: replica,
            base_version: version,
            version,
            read: false,
            write: true,
            create: true,
            session: SessionId::from_raw(0),
            expiry_unix_s: expiry(now),
        })
    }

    fn sign(&self, token: &Token) -> Bytes {
        Bytes::copy_from_slice(&self.key.sign(token))
    }
}

fn read_token(now: Now, session: SessionId, chunk: ChunkId, version: ChunkVersion) -> Token {
    Token {
        part: ReplicaId::full_copy(chunk),
        base_version: version,
        version,
        read: true,
        write: false,
        create: false,
        session,
        expiry_unix_s: expiry(now),
    }
}

pub(super) fn unix_seconds(now: Now) -> u64 {
    u64::try_from(now.wall.timespec().0).unwrap_or(0)
}

fn expiry(now: Now) -> u64 {
    unix_seconds(now) + TOKEN_SECONDS
}
