//! gRPC for administration and monitoring (see docs/grpc.md).
//!
//! Messages are never decoded here. A method's request and reply are the bodies of the frames of the same kind, so one
//! forwarder serves every method that the schema declares.
//!
//! - [`Method`]: the methods of the schema, each with its frame kind.
//! - [`bearer`]: the tokens that authenticate callers without a certificate. No I/O.
//! - [`Router`]: serves the methods that a [`Backend`] admits, with health and reflection.
//! - [`Gateway`]: takes over the HTTP/2 connections that arrive at a daemon's port, and relays their calls as frames.
//! - [`Client`]: blocking calls, for the command line.

pub mod bearer;
mod channel;
mod client;
mod codec;
mod gateway;
mod link;
mod method;
mod relay;
mod router;
mod server;
#[cfg(test)]
mod tests;

pub use client::{Client, ClientError};
pub use codec::status_of;
pub use gateway::{Gateway, is_http2};
pub use method::{ADMIN, CHUNKSERVER_ADMIN, METADATA, Method};
pub use relay::{CELL_HEADER, Relay};
pub use router::{Backend, Handler, Router};
#[doc(hidden)]
pub use server::serve_listener;
