//! The connection id used throughout the master.

/// The source of a request and the destination of its reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ConnId {
    /// A connection of the framed transport. The runtime numbers connections in increasing order.
    Framed(usize),
    /// One request of the gRPC facade, treated as a connection that ends with the reply.
    Facade(u64),
}
