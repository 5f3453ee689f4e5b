//! The row of a chunkserver.

use mooseng_types::{Labels, ServerId, TimeNs};

/// The masters' persistent record of a chunkserver. Liveness comes only from heartbeats.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerRow {
    /// Its id.
    pub server: ServerId,
    /// Its random identity, generated at its first start.
    pub uuid: [u8; 16],
    /// The display name.
    pub name: String,
    /// The address at which it serves chunks.
    pub address: String,
    /// Its location. Empty below [`FormatVersion::CLASSES`](mooseng_types::FormatVersion::CLASSES).
    pub place: ServerPlace,
    /// Its mode. [`ServerMode::Normal`] below [`FormatVersion::CLASSES`](mooseng_types::FormatVersion::CLASSES).
    pub mode: ServerMode,
}

/// A chunkserver's mode, as set by an operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ServerMode {
    /// It keeps copies and gets new ones.
    #[default]
    Normal,
    /// It gets no new copies, and its copies move to other servers.
    Draining,
    /// It gets no new copies and may be offline for a while without its copies being re-replicated.
    Maintenance {
        /// The time at which the leader ends the maintenance.
        until: TimeNs,
    },
}

/// A chunkserver's location and labels, which determine placement.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServerPlace {
    /// Its labels.
    pub labels: Labels,
    /// Its region; empty if it has none.
    pub region: String,
    /// Its rack within the region; empty if it has none.
    pub rack: String,
}
