//! The schema of MooseNG and its two transports.
//!
//! - [`pb`]: the generated messages. Only handlers use them: decode, make one domain call, encode.
//! - [`rpc`]: ties each request to its number on the wire and to its reply.
//! - [`frame`]: the fixed 32-byte header, limits before allocation, an incremental decoder. No I/O.
//! - [`transport`]: frames over blocking sockets: [`transport::FrameStream`] for one caller at a time,
//!   [`transport::Mux`] for many in flight, with push.
//! - [`grpc`]: the administration services over gRPC, on the same port as frames.
//! - [`status`]: what a failed call means, and whether to send it again.
//! - [`rpc_metrics`]: RPC metrics, which count and time requests by kind.
//! - [`token`]: the capability that grants a client access to a chunk.
//! - [`checksum`]: block checksums with identity in the seed.
//! - [`limits`]: how much one request may carry.
//! - [`group_entry`]: the log entries that change the master group.
//! - [`principal`]: the identity of a sender; [`handshake`]: mutual authentication. No I/O.
//! - [`tls`]: certificates, the cluster CA, and the admission of peers.
//! - [`join`]: join tokens, and the exchange in which a new machine obtains its keys.
//! - [`health`]: the health conditions, and how they follow from the masters' replies.
//! - [`audit`]: the requests that the event log records.
//! - [`recall`]: the leader's lease recalls.
//! - [`convert`]: conversion between messages and `mooseng-types`.

#[doc(hidden)]
pub use crate::compat::door;

#[doc(hidden)]
pub mod attribution;
pub mod audit;
#[doc(hidden)]
pub mod backup;
pub mod checksum;
mod compat;
pub mod convert;
#[doc(hidden)]
pub mod digest;
pub mod frame;
pub mod group_entry;
pub mod grpc;
pub mod handshake;
pub mod health;
mod hello;
pub mod join;
pub mod limits;
mod net;
#[doc(hidden)]
pub mod paths;
pub mod principal;
#[doc(hidden)]
pub mod quota;
#[doc(hidden)]
pub mod rate_limit;
pub mod recall;
mod role;
pub mod rpc;
pub mod rpc_metrics;
#[doc(hidden)]
pub mod s3;
#[doc(hidden)]
pub mod schema;
mod sha256;
pub mod status;
pub mod tls;
pub mod token;
pub mod transport;

/// The generated messages and gRPC services of release 0.2.0. They never gain a field or a variant, and work with every
/// later release.
pub mod pb {
    #![expect(
        missing_docs,
        clippy::all,
        clippy::allow_attributes,
        clippy::allow_attributes_without_reason,
        clippy::too_many_lines,
        reason = "generated; the documentation is in the .proto files"
    )]
    include!(concat!(env!("OUT_DIR"), "/pb.rs"));
}

/// The encoded descriptor set of the schema, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// This release's wire protocol version. Both sides of a connection must use the same.
pub const PROTOCOL_VERSION: u32 = 2;
