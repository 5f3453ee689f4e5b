//! Frames over blocking sockets.
//!
//! The transport uses threads and blocking sockets: on two cores a round trip costs 20 µs, against about 60 µs on a
//! work-stealing runtime (see docs/design/protocol.md). [`FrameStream`] serves one caller at a time without a thread
//! hop. [`Mux`] is shared by many callers, with a reader thread, out-of-order replies and push. Like every connection,
//! both are built on a [`Socket`].

mod accept;
mod agent;
mod check;
mod connect;
mod dialler;
mod exchange;
mod mux;
mod probe;
mod prober;
mod progress;
mod race;
mod reader;
mod stream;
mod writer;

#[cfg(test)]
mod tests;

pub use accept::AcceptError;
pub use agent::Agent;
#[doc(hidden)]
pub use check::{Depth, check_paths, serve_check};
pub(crate) use dialler::{Dialler, WaitLimit};
#[doc(hidden)]
pub use exchange::PathExchange;
pub use mux::{CALLS_MAX, Mux};
#[doc(hidden)]
pub use probe::echo;
#[doc(hidden)]
pub use prober::Prober;
#[doc(hidden)]
pub use progress::Progress;
pub use race::prefer_responding;
pub use reader::FrameReader;
pub use stream::{FrameStream, greet};
pub use writer::FrameWriter;

#[doc(hidden)]
pub use crate::net::Traffic;
pub use crate::net::{
    ALPN_FRAMES, ALPN_GRPC, PROXY_VARIABLE, Route, Socket, TlsSession, bad_tls_records, tls_error,
};

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::NotWelcome;
