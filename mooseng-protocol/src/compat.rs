//! Deprecated names of the public API. Each forwards to its replacement.

#![expect(deprecated, reason = "defines the deprecated names")]

use std::fmt::Display;
use std::net::Ipv4Addr;
use std::panic::{RefUnwindSafe, UnwindSafe};

use bytes::Bytes;
use mooseng_types::ReplicaId;
use rustls::pki_types::ServerName;

use crate::convert::BadReplica;
use crate::handshake::{Acceptor, Caller, HandshakeStep};
use crate::pb;
use crate::principal::{Keyring, Principal, Role};
use crate::rpc_metrics::{ByteCounters, RejectionCounters, RequestStats, RpcMetrics};
use crate::status::CallError;
use crate::tls::{NodeId, PkiError};

/// Earlier releases encoded certificates with `der` 0.7.
#[doc(hidden)]
impl From<released_der::Error> for PkiError {
    fn from(error: released_der::Error) -> Self {
        Self::Invalid(format!("cannot encode the certificate: {error}"))
    }
}

#[deprecated(note = "`Socket::start_tls` names the server itself")]
#[doc(hidden)]
#[must_use]
pub fn server_name(address: &str) -> ServerName<'static> {
    let name = format!("{}.invalid", NodeId::of_public_key(address.as_bytes()));
    ServerName::try_from(name).unwrap_or_else(|_| Ipv4Addr::UNSPECIFIED.into())
}

#[deprecated(note = "use `rpc_metrics::RpcMetrics`")]
#[doc(hidden)]
pub type Door = crate::rpc_metrics::RpcMetrics;

#[deprecated(note = "use `rpc_metrics::InFlight`")]
#[doc(hidden)]
pub type Entered = crate::rpc_metrics::InFlight;

#[deprecated(note = "use `rpc_metrics::ByteCounters`")]
#[doc(hidden)]
pub type Moved = crate::rpc_metrics::ByteCounters;

#[deprecated(note = "use `rpc_metrics::ByteCounts`")]
#[doc(hidden)]
pub type MovedBytes = crate::rpc_metrics::ByteCounts;

#[deprecated(note = "use `rpc_metrics::RejectionCounters`")]
#[doc(hidden)]
pub type Refused = crate::rpc_metrics::RejectionCounters;

#[deprecated(note = "use `rpc_metrics::RequestStats`")]
#[doc(hidden)]
pub type Requests = crate::rpc_metrics::RequestStats;

#[deprecated(note = "use `handshake::Acceptor`")]
#[doc(hidden)]
pub type Opening = crate::handshake::Acceptor;

#[deprecated(note = "use `handshake::HandshakeStep`")]
#[doc(hidden)]
pub type Heard = crate::handshake::HandshakeStep;

#[deprecated(note = "use `handshake::AwaitingChallenge`")]
#[doc(hidden)]
pub type Asking = crate::handshake::AwaitingChallenge;

#[deprecated(note = "use `handshake::AwaitingWelcome`")]
#[doc(hidden)]
pub type Proving = crate::handshake::AwaitingWelcome;

#[deprecated(note = "use `transport::AcceptError`")]
#[doc(hidden)]
pub type NotWelcome = crate::transport::AcceptError;

#[deprecated(note = "use `convert::BadReplica`")]
#[doc(hidden)]
pub type BadPart = crate::convert::BadReplica;

#[deprecated(note = "use `limits::WRITE_BACK_MAX`")]
#[doc(hidden)]
pub const HELD_BACK_MAX: usize = crate::limits::WRITE_BACK_MAX;

#[deprecated(note = "use `limits::INVALIDATE_MAX`")]
#[doc(hidden)]
pub const FORGET_MAX: usize = crate::limits::INVALIDATE_MAX;

#[deprecated(note = "use `convert::replica`")]
#[doc(hidden)]
pub fn part(chunk: u64, index: u32) -> Result<ReplicaId, BadReplica> {
    crate::convert::replica(chunk, index)
}

impl RpcMetrics {
    #[deprecated(note = "use `rejections`")]
    #[doc(hidden)]
    #[must_use]
    pub fn refused(&self) -> &RejectionCounters {
        self.rejections()
    }

    #[deprecated(note = "use `byte_counters`")]
    #[doc(hidden)]
    #[must_use]
    pub fn moved(&self) -> &ByteCounters {
        self.byte_counters()
    }
}

impl ByteCounters {
    #[deprecated(note = "use `zero_copy`")]
    #[doc(hidden)]
    pub fn took_shortcut(&self, bytes: usize) {
        self.zero_copy(bytes)
    }
}

impl RejectionCounters {
    #[deprecated(note = "use `unauthenticated`")]
    #[doc(hidden)]
    pub fn stranger(&self, peer: &dyn Display, why: &dyn Display) {
        self.unauthenticated(peer, why)
    }

    #[deprecated(note = "use `unauthenticated_peers`")]
    #[doc(hidden)]
    #[must_use]
    pub fn strangers(&self) -> u64 {
        self.unauthenticated_peers()
    }
}

impl RequestStats {
    #[deprecated(note = "use `in_flight`")]
    #[doc(hidden)]
    #[must_use]
    pub fn under_way(&self) -> u64 {
        self.in_flight()
    }
}

impl Acceptor {
    #[deprecated(note = "use `receive`")]
    #[doc(hidden)]
    pub fn hear(&mut self, keys: &Keyring, kind: u16, body: &Bytes) -> Result<HandshakeStep, CallError> {
        self.receive(keys, kind, body)
    }
}

impl Caller {
    #[deprecated(note = "use `with_hello`")]
    #[doc(hidden)]
    #[must_use]
    pub fn saying(&self, hello: pb::Hello) -> Self {
        self.with_hello(hello)
    }
}

impl Role {
    #[deprecated(note = "use `from_wire`")]
    #[doc(hidden)]
    #[must_use]
    pub fn said(role: pb::Role) -> Option<Self> {
        Self::from_wire(role)
    }
}

impl Principal {
    #[deprecated(note = "use `may_act_for`")]
    #[doc(hidden)]
    #[must_use]
    pub fn may_be(&self, client: [u8; 16]) -> bool {
        self.may_act_for(client)
    }
}

#[doc(hidden)]
pub mod door {
    pub use super::{Door, Entered, Moved, MovedBytes, Refused, Requests};
    pub use crate::rpc_metrics::{BUCKETS, Outcome, Snapshot};
}

// The locks of `parking_lot` lack these traits, which the released types have.
impl UnwindSafe for RejectionCounters {}
impl RefUnwindSafe for RejectionCounters {}
impl UnwindSafe for crate::grpc::Gateway {}
impl RefUnwindSafe for crate::grpc::Gateway {}
impl UnwindSafe for crate::grpc::Relay {}
impl RefUnwindSafe for crate::grpc::Relay {}
impl UnwindSafe for crate::grpc::Client {}
impl RefUnwindSafe for crate::grpc::Client {}
impl UnwindSafe for crate::handshake::Endpoint {}
impl RefUnwindSafe for crate::handshake::Endpoint {}
impl UnwindSafe for crate::tls::NodeTls {}
impl RefUnwindSafe for crate::tls::NodeTls {}
impl UnwindSafe for crate::transport::Socket {}
impl RefUnwindSafe for crate::transport::Socket {}

// These have them through their fields.
const _: () = {
    const fn is_unwind_safe<T: UnwindSafe + RefUnwindSafe>() {}
    is_unwind_safe::<Caller>();
    is_unwind_safe::<RpcMetrics>();
    is_unwind_safe::<crate::handshake::Dial>();
    is_unwind_safe::<crate::handshake::Verifier<'_>>();
    is_unwind_safe::<crate::transport::FrameStream>();
};

#[cfg(test)]
mod tests {
    #[test]
    fn deprecated_names_still_work() {
        assert_eq!(crate::door::Door::default().refused().requests(), 0);
        assert_eq!(crate::convert::part(7, 1), crate::convert::replica(7, 1));
        let _: Option<(crate::handshake::Opening, crate::transport::NotWelcome)> = None;
    }
}
