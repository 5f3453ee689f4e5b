//! Capability tokens for one copy or shard of a chunk. The leader issues them, clients present them, and chunkservers
//! verify them locally.
//!
//! ```text
//! byte  0  u8   format: 1 for a full copy, 2 for a shard
//!       1  u8   rights: 1 read, 2 write, 4 create the chunk if it is missing, 8 read no newer version;
//!               16, 32 or 48 in the leader's own tokens: low, repair or urgent priority
//!       2  u8   format 2: shard index, 1 to 48; format 1: zero
//!       3  u8   signing key: 0 the cluster key, 1 the token key
//!       4  u32  base version: a copy older than this is stale and must not be used
//!       8  u64  chunk
//!      16  u32  version: adopted by a copy on the first write
//!      20  u32  origin of an uncommitted chunk, or zero
//!      24  u64  session
//!      32  u64  expiry, seconds since the epoch
//!      40  16 bytes of HMAC-SHA-256 over bytes 0..40
//! ```
//!
//! A [`ReservationToken`] has format 3, no rights and no base version. Byte 8 has its first chunk, and byte 20 the number
//! of chunks.
//!
//! All fields are little-endian. The version fences late writers, because a copy refuses a version below its own. The
//! expiry only limits the value of a stolen token, and may be hours away.
//!
//! The *origin* is 32 bits of the id of the timeline that issued a new chunk. A copy refuses changes with another
//! origin than its own, which protects it from restored masters that issue its id again (docs/design/restore.md).

use crate::sha256::Hmac;
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId, SessionId};
use zeroize::Zeroizing;

/// Bytes of an encoded token.
pub const TOKEN_SIZE: usize = 56;
/// The bytes at the start of a token that its HMAC covers.
const SIGNED: usize = 40;
const FORMAT_FULL_COPY: u8 = 1;
const FORMAT_SHARD: u8 = 2;
const FORMAT_RESERVATION: u8 = 3;
const READ: u8 = 1;
const WRITE: u8 = 2;
const CREATE: u8 = 4;
const EXACT: u8 = 8;
const PRIORITY_LOW: u8 = 16;
const PRIORITY_REPAIR: u8 = 32;
const PRIORITY_URGENT: u8 = 48;
const PRIORITY_MASK: u8 = 48;
const BY_CLUSTER_KEY: u8 = 0;
const BY_TOKEN_KEY: u8 = 1;
const TOKEN_KEY_LABEL: &[u8] = b"MooseNG chunk tokens 1";

/// The bearer's rights.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Token {
    /// The copy or shard.
    pub part: ReplicaId,
    /// A copy older than this must not be used.
    pub base_version: ChunkVersion,
    /// The version of the write lease, or for readers the version that they must at least see.
    pub version: ChunkVersion,
    /// May read.
    pub read: bool,
    /// May write.
    pub write: bool,
    /// May create the copy if it is missing.
    pub create: bool,
    /// The session that it was issued to.
    pub session: SessionId,
    /// Expiry in seconds since the epoch.
    pub expiry_unix_s: u64,
}

/// The right to create the chunks of a reservation with a `WritePackedRequest`. It is never accepted as a [`Token`], nor
/// a [`Token`] in its place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReservationToken {
    /// The first chunk.
    pub first: ChunkId,
    /// The number of consecutive chunks.
    pub count: u32,
    /// The version of the new copies.
    pub version: ChunkVersion,
    /// The session that it was issued to.
    pub session: SessionId,
    /// Expiry in seconds since the epoch.
    pub expiry_unix_s: u64,
}

impl ReservationToken {
    /// Whether `chunk` belongs to the reservation.
    #[must_use]
    pub fn covers(&self, chunk: ChunkId) -> bool {
        chunk.raw().checked_sub(self.first.raw()).is_some_and(|position| position < u64::from(self.count))
    }
}

/// The priority of a transfer that the leader has commanded. The token carries it to every server that takes part.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[doc(hidden)]
pub enum Priority {
    /// The chunk has no redundancy left, or a program waits for the transfer.
    Urgent,
    /// The chunk lacks a copy or a shard.
    Repair,
    /// The chunk is moved or encoded.
    Low,
}

/// Why a token was not accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TokenError {
    /// Not 56 bytes of a known format.
    #[error("malformed chunk token")]
    Malformed,
    /// Not signed with this cluster's key.
    #[error("chunk token has a wrong signature")]
    Forged,
    /// Too old.
    #[error("chunk token has expired")]
    Expired,
    /// Signed with the cluster key, which this server lacks. The leader's next token will be accepted.
    #[error("chunk token is signed with the cluster key, which this server does not have")]
    Superseded,
}

/// The keys that sign and verify tokens, zeroed on drop. HMAC's internal state is not zeroed, because the hash does not
/// support it.
///
/// The *token key* derives from the cluster key and does not reveal it, so a chunkserver needs only the former.
#[derive(Clone)]
pub struct TokenKey {
    /// The cluster key; `None` on a node that has only the token key.
    cluster: Option<Zeroizing<[u8; 32]>>,
    /// The token key.
    derived: Zeroizing<[u8; 32]>,
    signs_with_derived: bool,
}

impl std::fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenKey(..)")
    }
}

impl TokenKey {
    /// The keys of a node that has the cluster key. They verify both kinds of token, and sign with the cluster key.
    #[must_use]
    pub fn new(secret: &[u8; 32]) -> Self {
        let derived = Zeroizing::new(Hmac::new(TOKEN_KEY_LABEL).chain_update(secret).finish());
        Self { cluster: Some(Zeroizing::new(*secret)), derived, signs_with_derived: false }
    }

    /// The keys of a node that has only the token key, which [`TokenKey::derived`] returns on a master.
    #[must_use]
    pub fn from_derived(token_key: &[u8; 32]) -> Self {
        Self { cluster: None, derived: Zeroizing::new(*token_key), signs_with_derived: true }
    }

    /// Returns the token key, for a chunkserver.
    #[must_use]
    pub fn derived(&self) -> &[u8; 32] {
        &self.derived
    }

    /// Signs with the token key from now on. Earlier tokens stay valid.
    pub fn sign_with_derived(&mut self) {
        self.signs_with_derived = true;
    }

    /// Returns the cluster key, or the token key on a node without it.
    pub(crate) fn bytes(&self) -> &[u8; 32] {
        self.cluster.as_ref().unwrap_or(&self.derived)
    }

    /// The signed bytes of `token`.
    #[must_use]
    pub fn sign(&self, token: &Token) -> [u8; TOKEN_SIZE] {
        self.sign_with_origin(token, 0)
    }

    /// Like [`TokenKey::sign`], for an uncommitted chunk. Only copies that were created with this origin accept it.
    #[must_use]
    #[doc(hidden)]
    pub fn sign_with_origin(&self, token: &Token, origin: u32) -> [u8; TOKEN_SIZE] {
        self.seal(encode(token, origin))
    }

    /// Like [`TokenKey::sign`], for a reader that must not get a newer version than the token's.
    #[must_use]
    #[doc(hidden)]
    pub fn sign_exact(&self, token: &Token) -> [u8; TOKEN_SIZE] {
        let mut out = encode(token, 0);
        out[1] |= EXACT;
        self.seal(out)
    }

    /// Adds a priority to a token that these keys have signed. Earlier releases ignore it.
    #[doc(hidden)]
    pub fn with_priority(&self, token: &[u8], priority: Priority) -> Result<[u8; TOKEN_SIZE], TokenError> {
        let mut out = *self.authenticate(token)?;
        out[1] &= !PRIORITY_MASK;
        out[1] |= match priority {
            Priority::Urgent => PRIORITY_URGENT,
            Priority::Repair => PRIORITY_REPAIR,
            Priority::Low => PRIORITY_LOW,
        };
        Ok(self.seal(out))
    }

    /// The signed bytes of a reservation's token.
    #[must_use]
    pub fn sign_reservation(&self, token: &ReservationToken) -> [u8; TOKEN_SIZE] {
        let mut out = [0; TOKEN_SIZE];
        out[0] = FORMAT_RESERVATION;
        out[8..16].copy_from_slice(&token.first.raw().to_le_bytes());
        out[16..20].copy_from_slice(&token.version.raw().to_le_bytes());
        out[20..24].copy_from_slice(&token.count.to_le_bytes());
        out[24..32].copy_from_slice(&token.session.raw().to_le_bytes());
        out[32..40].copy_from_slice(&token.expiry_unix_s.to_le_bytes());
        self.seal(out)
    }

    /// Fills in the signing key and the HMAC.
    fn seal(&self, mut out: [u8; TOKEN_SIZE]) -> [u8; TOKEN_SIZE] {
        let (signer, key) = if self.signs_with_derived {
            (BY_TOKEN_KEY, self.derived())
        } else {
            (BY_CLUSTER_KEY, self.bytes())
        };
        out[3] = signer;
        let mac = Hmac::new(key).chain_update(&out[..SIGNED]).finish();
        out[SIGNED..].copy_from_slice(&mac[..TOKEN_SIZE - SIGNED]);
        out
    }

    /// Checks the length and the signature.
    fn authenticate<'a>(&self, bytes: &'a [u8]) -> Result<&'a [u8; TOKEN_SIZE], TokenError> {
        let bytes: &[u8; TOKEN_SIZE] = bytes.try_into().map_err(|_| TokenError::Malformed)?;
        let key = match bytes[3] {
            BY_TOKEN_KEY => &self.derived,
            _ => self.cluster.as_ref().ok_or(TokenError::Superseded)?,
        };
        let mac = Hmac::new(&key[..]).chain_update(&bytes[..SIGNED]);
        if !mac.starts_with(&bytes[SIGNED..]) {
            return Err(TokenError::Forged);
        }
        Ok(bytes)
    }

    /// Checks signature and expiry and reads the token.
    pub fn verify(&self, bytes: &[u8], now_unix_s: u64) -> Result<Token, TokenError> {
        let bytes = self.authenticate(bytes)?;
        let index = match bytes[..4] {
            [FORMAT_FULL_COPY, _, 0, BY_CLUSTER_KEY | BY_TOKEN_KEY] => 0,
            [FORMAT_SHARD, _, index, BY_CLUSTER_KEY | BY_TOKEN_KEY] if index > 0 => index,
            _ => return Err(TokenError::Malformed),
        };
        let token = Token {
            part: ReplicaId::new(ChunkId::from_raw(long(bytes, 8)), index).ok_or(TokenError::Malformed)?,
            base_version: ChunkVersion::from_raw(word(bytes, 4)),
            version: ChunkVersion::from_raw(word(bytes, 16)),
            read: bytes[1] & READ != 0,
            write: bytes[1] & WRITE != 0,
            create: bytes[1] & CREATE != 0,
            session: SessionId::from_raw(long(bytes, 24)),
            expiry_unix_s: long(bytes, 32),
        };
        if token.expiry_unix_s < now_unix_s { Err(TokenError::Expired) } else { Ok(token) }
    }

    /// Checks signature and expiry and reads a reservation's token.
    pub fn verify_reservation(&self, bytes: &[u8], now_unix_s: u64) -> Result<ReservationToken, TokenError> {
        let bytes = self.authenticate(bytes)?;
        if !matches!(bytes[..8], [FORMAT_RESERVATION, 0, 0, BY_CLUSTER_KEY | BY_TOKEN_KEY, 0, 0, 0, 0]) {
            return Err(TokenError::Malformed);
        }
        let token = ReservationToken {
            first: ChunkId::from_raw(long(bytes, 8)),
            count: word(bytes, 20),
            version: ChunkVersion::from_raw(word(bytes, 16)),
            session: SessionId::from_raw(long(bytes, 24)),
            expiry_unix_s: long(bytes, 32),
        };
        if token.expiry_unix_s < now_unix_s { Err(TokenError::Expired) } else { Ok(token) }
    }
}

/// Returns the origin in the bytes of a verified [`Token`]; 0 if it has none.
#[must_use]
#[doc(hidden)]
pub fn origin(bytes: &[u8]) -> u32 {
    bytes.try_into().map_or(0, |bytes| word(bytes, 20))
}

/// Whether the bytes of a verified [`Token`] allow reading only its own version.
#[must_use]
#[doc(hidden)]
pub fn is_exact(bytes: &[u8]) -> bool {
    bytes.get(1).is_some_and(|rights| rights & EXACT != 0)
}

/// Returns the priority in the bytes of a [`Token`], if it has one.
#[must_use]
#[doc(hidden)]
pub fn priority(bytes: &[u8]) -> Option<Priority> {
    match bytes.get(1)? & PRIORITY_MASK {
        PRIORITY_URGENT => Some(Priority::Urgent),
        PRIORITY_REPAIR => Some(Priority::Repair),
        PRIORITY_LOW => Some(Priority::Low),
        _ => None,
    }
}

/// Returns the bytes of a token without its signature.
fn encode(token: &Token, origin: u32) -> [u8; TOKEN_SIZE] {
    let mut out = [0; TOKEN_SIZE];
    out[0] = if token.part.is_full_copy() { FORMAT_FULL_COPY } else { FORMAT_SHARD };
    out[1] = u8::from(token.read) * READ + u8::from(token.write) * WRITE + u8::from(token.create) * CREATE;
    out[2] = token.part.index();
    out[4..8].copy_from_slice(&token.base_version.raw().to_le_bytes());
    out[8..16].copy_from_slice(&token.part.chunk().raw().to_le_bytes());
    out[16..20].copy_from_slice(&token.version.raw().to_le_bytes());
    out[20..24].copy_from_slice(&origin.to_le_bytes());
    out[24..32].copy_from_slice(&token.session.raw().to_le_bytes());
    out[32..40].copy_from_slice(&token.expiry_unix_s.to_le_bytes());
    out
}

/// Reads the `u32` at an offset.
fn word(bytes: &[u8; TOKEN_SIZE], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Reads the `u64` at an offset.
fn long(bytes: &[u8; TOKEN_SIZE], at: usize) -> u64 {
    u64::from(word(bytes, at)) | u64::from(word(bytes, at + 4)) << 32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_is_signed_and_changes_no_right() {
        let key = TokenKey::new(&[1; 32]);
        let plain = key.sign_exact(&token());
        assert_eq!(priority(&plain), None);
        for wanted in [Priority::Urgent, Priority::Repair, Priority::Low] {
            let mut marked = key.with_priority(&plain, wanted).unwrap();
            assert_eq!(
                (priority(&marked), key.verify(&marked, 0), is_exact(&marked)),
                (Some(wanted), Ok(token()), true)
            );
            marked[1] ^= PRIORITY_LOW;
            assert_eq!(key.verify(&marked, 0), Err(TokenError::Forged));
        }
    }

    fn token() -> Token {
        Token {
            part: ReplicaId::full_copy(ChunkId::from_raw(7)),
            base_version: ChunkVersion::from_raw(3),
            version: ChunkVersion::from_raw(4),
            read: true,
            write: true,
            create: false,
            session: SessionId::from_raw(11),
            expiry_unix_s: 1000,
        }
    }

    #[test]
    fn token_verifies_until_expiry() {
        let key = TokenKey::new(&[1; 32]);
        let bytes = key.sign(&token());
        assert_eq!(key.verify(&bytes, 1000), Ok(token()));
        assert_eq!(key.verify(&bytes, 1001), Err(TokenError::Expired));
        assert_eq!(TokenKey::new(&[2; 32]).verify(&bytes, 0), Err(TokenError::Forged));
        assert_eq!(key.verify(&bytes[..55], 0), Err(TokenError::Malformed));
    }

    #[test]
    fn flipped_bit_invalidates_token() {
        let key = TokenKey::new(&[1; 32]);
        let bytes = key.sign(&token());
        for at in 0..TOKEN_SIZE * 8 {
            let mut changed = bytes;
            changed[at / 8] ^= 1 << (at % 8);
            assert_eq!(key.verify(&changed, 0), Err(TokenError::Forged), "bit {at}");
        }
    }

    #[test]
    fn token_matches_golden_bytes() {
        let bytes = TokenKey::new(&[1; 32]).sign(&token());
        assert_eq!(bytes[..8], [1, 3, 0, 0, 3, 0, 0, 0]);
        assert_eq!(
            bytes[8..40],
            [
                7, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 11, 0, 0, 0, 0, 0, 0, 0, 0xe8, 3, 0, 0, 0, 0,
                0, 0
            ]
        );
        assert_eq!(bytes[SIGNED..SIGNED + 4], [94, 192, 130, 49]);
    }

    #[test]
    fn switch_to_token_key_keeps_earlier_tokens_valid() {
        let mut master = TokenKey::new(&[1; 32]);
        assert_eq!(master.derived()[..4], [128, 51, 129, 61]);
        let earlier = master.sign(&token());
        master.sign_with_derived();
        let later = master.sign(&token());
        assert_eq!((earlier[3], later[3]), (0, 1));
        let with_cluster_key = TokenKey::new(&[1; 32]);
        let without = TokenKey::from_derived(master.derived());
        assert_eq!([earlier, later].map(|token| with_cluster_key.verify(&token, 0)), [Ok(token()); 2]);
        assert_eq!(
            [earlier, later].map(|token| without.verify(&token, 0)),
            [Err(TokenError::Superseded), Ok(token())]
        );
        assert_eq!(TokenKey::new(&[2; 32]).verify(&later, 0), Err(TokenError::Forged));
    }

    /// Returns `token` with its first bytes replaced, signed again.
    fn resigned(key: &TokenKey, token: &Token, start: [u8; 4]) -> [u8; TOKEN_SIZE] {
        let mut bytes = key.sign(token);
        bytes[..4].copy_from_slice(&start);
        let mac = Hmac::new(key.bytes()).chain_update(&bytes[..SIGNED]).finish();
        bytes[SIGNED..].copy_from_slice(&mac[..TOKEN_SIZE - SIGNED]);
        bytes
    }

    #[test]
    fn shard_token_matches_golden_bytes() {
        let key = TokenKey::new(&[1; 32]);
        let whole = token();
        let part = Token { part: ReplicaId::new(whole.part.chunk(), 5).unwrap(), ..whole };
        let bytes = key.sign(&part);
        assert_eq!(bytes[..4], [2, 3, 5, 0]);
        assert_eq!(bytes[4..SIGNED], key.sign(&whole)[4..SIGNED]);
        assert_eq!(bytes[SIGNED..SIGNED + 4], [217, 255, 121, 226]);
        assert_eq!(key.verify(&bytes, 0), Ok(part));
    }

    #[test]
    fn signed_token_with_bad_shard_index_is_malformed() {
        let key = TokenKey::new(&[1; 32]);
        let token = token();
        let verify = |start| key.verify(&resigned(&key, &token, start), 0).map(|token| token.part.index());
        assert_eq!(verify([1, 3, 0, 0]), Ok(0));
        assert_eq!(verify([2, 3, ReplicaId::INDEX_MAX, 0]), Ok(ReplicaId::INDEX_MAX));
        let bad = [
            [0, 3, 0, 0],
            [1, 3, 1, 0],
            [1, 3, 0, 2],
            [2, 3, 0, 0],
            [2, 3, 49, 0],
            [2, 3, 1, 2],
            [3, 3, 0, 0],
        ];
        for start in bad {
            assert_eq!(verify(start), Err(TokenError::Malformed), "{start:?}");
        }
    }

    fn reservation() -> ReservationToken {
        ReservationToken {
            first: ChunkId::from_raw(7),
            count: 256,
            version: ChunkVersion::from_raw(4),
            session: SessionId::from_raw(11),
            expiry_unix_s: 1000,
        }
    }

    #[test]
    fn reservation_token_matches_golden_bytes_and_verifies_until_expiry() {
        let key = TokenKey::new(&[1; 32]);
        let bytes = key.sign_reservation(&reservation());
        assert_eq!(bytes[..24], [3, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 1, 0, 0]);
        assert_eq!(bytes[24..SIGNED], key.sign(&token())[24..SIGNED]);
        assert_eq!(key.verify_reservation(&bytes, 1000), Ok(reservation()));
        assert_eq!(key.verify_reservation(&bytes, 1001), Err(TokenError::Expired));
        for at in 0..TOKEN_SIZE * 8 {
            let mut changed = bytes;
            changed[at / 8] ^= 1 << (at % 8);
            assert_eq!(key.verify_reservation(&changed, 0), Err(TokenError::Forged), "bit {at}");
        }
    }

    #[test]
    fn reservation_and_chunk_tokens_are_not_interchangeable() {
        let key = TokenKey::new(&[1; 32]);
        assert_eq!(key.verify(&key.sign_reservation(&reservation()), 0), Err(TokenError::Malformed));
        let creates = key.sign(&Token { create: true, base_version: ChunkVersion::from_raw(0), ..token() });
        assert_eq!(key.verify_reservation(&creates, 0), Err(TokenError::Malformed));
    }

    #[test]
    fn reservation_covers_exactly_its_range() {
        let covered =
            [0, 6, 7, 262, 263, u64::MAX].map(|chunk| reservation().covers(ChunkId::from_raw(chunk)));
        assert_eq!(covered, [false, false, true, true, false, false]);
    }
}
