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
//! Inside TLS the labels are `"MNG2call"` and `"MNG2answ"`, each followed by the 32 bytes of the TLS exporter, so that a
//! proof is useless on any other connection. If both sides have verified each other's certificate, the Challenge carries
//! the HelloReply instead of a nonce, and ends the handshake.
//!
//! [`Caller`] and [`Acceptor`] only process frames; their user provides sockets, clocks and random numbers. [`Dial`] and
//! [`Verifier`] apply a node's security policy to them, and a master's [`Registrar`] issues certificates.

mod acceptor;
mod caller;
mod dial;
mod endpoint;
mod enrolment;
mod limiter;
#[cfg(test)]
mod tests;
pub(crate) mod ticket;
#[cfg(test)]
mod tls_tests;
mod verifier;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

pub use self::acceptor::{Acceptor, HandshakeStep, Proven};
pub use self::caller::{AwaitingChallenge, AwaitingWelcome, Caller, CallerStep};
pub(crate) use self::dial::untrusted;
pub use self::dial::{Attempt, Dial};
pub use self::endpoint::{Admitted, Endpoint};
pub use self::enrolment::Registrar;
pub use self::limiter::{CONNECTION_LIMIT, Limiter, PENDING_LIMIT};
pub use self::verifier::Verifier;

use crate::net::Socket;
use crate::principal::PrincipalKey;
use crate::sha256::Hmac;
use crate::tls::Identity;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::{Asking, Heard, Opening, Proving};

/// Time limit for a caller to authenticate. TLS and the key proof take two round trips, of up to 500 ms each.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(3);
/// Maximum body length from an unauthenticated caller.
pub const OPENING_MAX: usize = 4 << 10;

/// Random bytes that are used for one connection.
pub type Nonce = [u8; 32];

/// What the transport has established before the first frame. The default is a plaintext connection.
#[derive(Clone, Default, Debug)]
pub struct Channel {
    /// The TLS exporter, which both ends of one TLS connection share.
    pub binding: Option<[u8; 32]>,
    /// The peer's verified certificate.
    pub certificate: Option<Arc<Identity>>,
    /// The peer's address.
    pub address: Option<IpAddr>,
}

impl Channel {
    /// The channel of a socket whose peer is not verified yet.
    #[must_use]
    pub fn of(socket: &Socket) -> Self {
        Self {
            binding: socket.tls().map(|session| session.channel_binding),
            certificate: None,
            address: socket.peer_address().ok().map(|address| address.ip().to_canonical()),
        }
    }
}

/// The labels of one direction: without TLS, and inside it.
type Labels = [&'static [u8; 8]; 2];

const CALLER_LABELS: Labels = [b"MNG1call", b"MNG2call"];
const ACCEPTOR_LABELS: Labels = [b"MNG1answ", b"MNG2answ"];

/// Returns the MAC over `messages`, as the module's header defines it. The caller finishes or compares it.
fn transcript(
    key: &PrincipalKey,
    labels: Labels,
    channel: &Channel,
    nonce: &Nonce,
    messages: &[&[u8]],
) -> Hmac {
    let [plaintext_label, tls_label] = labels;
    let mut mac = match &channel.binding {
        None => key.mac().chain_update(plaintext_label),
        Some(binding) => key.mac().chain_update(tls_label).chain_update(binding),
    };
    mac.update(nonce);
    for bytes in messages {
        // Anything that fits in a frame has a 32-bit length.
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        mac.update(&length.to_le_bytes());
        mac.update(bytes);
    }
    mac
}
