//! The effects that the service asks the runtime to perform.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use mooseng_meta::MetaStore;
use mooseng_protocol::frame::Header;
use mooseng_types::CellId;

use super::Scan;
use crate::conn::ConnId;

/// An action for the runtime. Effects must be performed in order.
#[derive(Debug)]
pub enum Effect {
    /// Send a reply or a push over a connection.
    Frame(ConnId, Vec<u8>),
    /// Restart the process if it is this instance, and reply to the request.
    Restart(ConnId, Header, u64),
    /// Close this connection.
    Cut(ConnId),
    /// Notify every client of a cell that this master has become its leader.
    Announce(CellId, Vec<u8>),
    /// Run this scan on a current or later view of a cell's store, and report the result. The counter takes the number of
    /// rows read for which [`Scan::counts`] holds.
    Scan(Arc<dyn MetaStore>, Scan, Arc<AtomicU64>, CellId),
}
