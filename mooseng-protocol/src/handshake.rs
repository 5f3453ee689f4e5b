//! Mutual authentication at the start of a connection: both sides prove that they belong to the same cluster (see
//! docs/design/protocol.md).
//!
//! ```text
//! caller                                   acceptor
//!   Hello (role, name, …, nonce)   ──────►
//!                                  ◄──────   Challenge (nonce)
//!   Proof (mac)                    ──────►
//!                                  ◄──────   Welcome (HelloReply, mac)
//!
//! mac of the Proof    HMAC-SHA-256(key of the role, "MNG1call" ‖ acceptor's nonce ‖ u32 length of Hello ‖ Hello)
//! mac of the Welcome  HMAC-SHA-256(key of the role, "MNG1answ" ‖ acceptor's nonce ‖ u32 length of Hello ‖ Hello
//!                                                           ‖ u32 length of HelloReply ‖ HelloReply)
//! ```
//!
//! Lengths are little-endian. The MACs cover the wire bytes of Hello and HelloReply, which protects every field: role,
//! name, number, cluster, format versions, the caller's nonce, and fields of later releases. The labels prevent reusing a
//! proof in the other direction.
//!
//! This module only processes frames; its user provides sockets, clocks and random numbers. [`Caller`] starts the
//! connecting side and [`Acceptor`] the accepting side.

mod acceptor;
mod caller;
#[cfg(test)]
mod tests;

use std::time::Duration;

use hmac::{Hmac, Mac as _};
use sha2::Sha256;

pub use self::acceptor::{Acceptor, HandshakeStep, Proven};
pub use self::caller::{AwaitingChallenge, AwaitingWelcome, Caller};

use crate::principal::PrincipalKey;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::{Asking, Heard, Opening, Proving};

/// Time limit for a caller to authenticate.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(1);
/// Maximum body length from an unauthenticated caller.
pub const OPENING_MAX: usize = 4 << 10;

/// Random bytes that are used for one connection.
pub type Nonce = [u8; 32];

const CALLER_LABEL: &[u8; 8] = b"MNG1call";
const ACCEPTOR_LABEL: &[u8; 8] = b"MNG1answ";

fn transcript(key: &PrincipalKey, direction: &[u8; 8], nonce: &Nonce, messages: &[&[u8]]) -> Hmac<Sha256> {
    let mut mac = key.mac().chain_update(direction).chain_update(nonce);
    for bytes in messages {
        // Anything that fits in a frame has a 32-bit length.
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        mac.update(&length.to_le_bytes());
        mac.update(bytes);
    }
    mac
}
