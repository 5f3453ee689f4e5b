//! Sockets and their encryption. [`crate::transport`] exports them.

mod encryption;
mod route;
mod segments;
mod socket;
mod traffic;
mod unsent;

pub use encryption::{ALPN_FRAMES, ALPN_GRPC, TlsSession, bad_tls_records, tls_error};
pub use route::{PROXY_VARIABLE, Route};
pub use socket::Socket;
pub use traffic::Traffic;
