//! The effects that a group asks the runtime to perform.

use std::sync::Arc;

use mooseng_meta::{Batch, MetaStore};
use mooseng_types::MasterId;

#[cfg(doc)]
use super::Group;
use super::PeerMessages;
use crate::raft::{Message, Persist};

/// An action for the runtime. Effects must be performed in order.
#[derive(Debug)]
pub enum Effect {
    /// Write to the log, then call [`Group::persisted`].
    Persist(Persist),
    /// Purge the log up to an entry.
    Purge {
        /// The last entry to purge.
        index: u64,
        /// Its term.
        term: u64,
    },
    /// Send messages to another master. They may be lost.
    Send(MasterId, PeerMessages),
    /// Send a snapshot to another master, then call [`Group::snapshot_sent`]. The store's rows must be as of the entry
    /// that the message names.
    SendSnapshot(MasterId, Message),
    /// [`Group::links`] has changed.
    Relink,
    /// This master's state has diverged. It must stop serving and must not be restarted as it is.
    OutOfService(String),
    /// This master's log lacks acknowledged entries. It must rejoin as if it had lost its disk.
    LostLog(String),
    /// The group has excluded this master. It must not be restarted as it is.
    LeftBehind(String),
    /// Write a batch to this store, then call [`Group::flushed`].
    Flush(Arc<dyn MetaStore>, Arc<Batch>),
}
