//! Deprecated aliases that keep the names of earlier releases compiling.

#![expect(deprecated, reason = "the old module paths export the old names")]

use std::io;
use std::net::IpAddr;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use mooseng_meta::{MetaState, MetaStore, ServerRow};
use mooseng_protocol::rpc_metrics::Snapshot;
use mooseng_types::{CellId, ChunkId, Level, Part, ServerId, SessionId, Topology};

use crate::cache_enhanced::{CachedStore, RowCache};
use crate::conn::ConnId;
use crate::core::MasterCore;
use crate::group::{Group, Now, PeerHello, PeerMessages};
use crate::multiregion::placement::Place;
use crate::raft::log::{DirectWriter, Log, Segments};
use crate::raft::{LogEntry, Message, Node, Recovered};
use crate::registry::sessions::Sessions;
use crate::registry::{Copy, Disk, KnownServer, Registry, Report};
use crate::server::Inbox;
use crate::service::RepairProgress;
use crate::store::FjallStore;

#[doc(hidden)]
pub mod desk {
    pub use super::{Desk, DeskConfig, Healing, Scanned};
    pub use crate::service::{Effect, Limits, Scan};
}

#[doc(hidden)]
pub mod sessions {
    pub use crate::registry::sessions::{ClientId, Sessions};
}

#[deprecated(note = "use `service::ServiceConfig`")]
#[doc(hidden)]
pub type DeskConfig = crate::service::ServiceConfig;
#[deprecated(note = "use `service::Service`")]
#[doc(hidden)]
pub type Desk = crate::service::Service;
#[deprecated(note = "use `service::RepairProgress`")]
#[doc(hidden)]
pub type Healing = crate::service::RepairProgress;
#[deprecated(note = "use `service::ScanResult`")]
#[doc(hidden)]
pub type Scanned = crate::service::ScanResult;
#[deprecated(note = "use `group::PeerHello`")]
#[doc(hidden)]
pub type Greeting = crate::group::PeerHello;
#[deprecated(note = "use `group::DivergenceNotice`")]
#[doc(hidden)]
pub type Differing = crate::group::DivergenceNotice;
#[deprecated(note = "use `raft::SnapshotMeta`")]
#[doc(hidden)]
pub type SnapshotOf = crate::raft::SnapshotMeta;
#[deprecated(note = "use `raft::log::DirectWriter`")]
#[doc(hidden)]
pub type InPlace<'a> = crate::raft::log::DirectWriter<'a>;
#[deprecated(note = "use `multiregion::placement::PlacementRequest`")]
#[doc(hidden)]
pub type Ask<'a> = crate::multiregion::placement::PlacementRequest<'a>;
#[deprecated(note = "use `snapshot::SnapshotReceiver`")]
#[doc(hidden)]
pub type Receiving<S> = crate::snapshot::SnapshotReceiver<S>;

#[deprecated(note = "use `required_version`")]
#[doc(hidden)]
#[must_use]
pub fn level_needed(state: &MetaState, log: &[LogEntry]) -> Level {
    crate::group::required_version(state, log)
}

/// Keeps the auto traits of released types whose locks or trait objects lack them.
macro_rules! unwind_safe {
    ($($type:ty),*) => {$(
        impl UnwindSafe for $type {}
        impl RefUnwindSafe for $type {}
    )*};
}

unwind_safe!(Inbox, Registry, RowCache, FjallStore);

/// Defines deprecated methods that forward to their new names.
macro_rules! renamed {
    ($($old:ident => $new:ident($this:ident: $receiver:ty $(, $arg:ident: $type:ty)*) $(-> $result:ty)?;)*) => {$(
        #[deprecated = concat!("use `", stringify!($new), "`")]
        #[doc(hidden)]
        pub fn $old($this: $receiver $(, $arg: $type)*) $(-> $result)? {
            $this.$new($($arg),*)
        }
    )*};
}

impl MasterCore {
    renamed! {
        greeted => hello_received(self: &mut Self, hello: &PeerHello);
        let_go => release_log(self: &mut Self, now: Now, cell: CellId, index: u64);
        healing => repair_progress(self: &Self, cell: CellId) -> Option<RepairProgress>;
        held_until => deferred_until(self: &Self) -> Option<Duration>;
    }
}

impl Group {
    renamed! {
        hear => receive(self: &mut Self, now: Duration, batch: PeerMessages);
        greeted => hello_received(self: &mut Self, hello: &PeerHello);
    }
}

impl Node {
    renamed! {
        told_all_have => set_all_have(self: &mut Self, index: u64);
        held_until => deferred_until(self: &Self) -> Option<Duration>;
        take_held => take_deferred(self: &mut Self, now: Duration) -> Vec<Message>;
    }
}

impl Segments {
    renamed! {
        begin_behind => align_with_store(self: &mut Self, cell: CellId, base: (u64, u64), recovered: &mut Recovered) -> io::Result<()>;
    }
}

impl Log {
    renamed! {
        in_place => direct_writer(self: &Self) -> Option<DirectWriter<'_>>;
    }
}

impl RowCache {
    #[deprecated(note = "use `wrap`")]
    #[doc(hidden)]
    pub fn before<S: MetaStore>(&self, store: S) -> CachedStore<S> {
        self.wrap(store)
    }
}

impl Registry {
    /// Applies a report, also to [`KnownServer::copies`]. Returns `false` if the server is unknown.
    pub fn report(&mut self, id: ServerId, report: Report) -> bool {
        let is_known = self.receive(id, &report, None);
        let named = report.copies.iter().map(|(replica, _)| *replica).chain(report.lost);
        let changed = match (report.full, report.last) {
            (true, true) => self.replicas_of(id, None, usize::MAX),
            (true, false) => Vec::new(),
            (false, _) => named.collect(),
        };
        let changed: Vec<_> = changed.into_iter().map(|replica| (replica, self.copy(id, replica))).collect();
        if let Some(server) = self.get_mut(id) {
            if report.full && report.last {
                server.copies.clear();
            }
            for (replica, copy) in changed {
                server.copies.remove(&replica);
                server.copies.extend(copy.map(|copy| (replica, copy)));
            }
        }
        is_known
    }

    /// Discards all reports, also from [`KnownServer::copies`].
    pub fn clear_reports(&mut self) {
        self.discard_reports();
        for id in self.iter().map(|(id, _)| id).collect::<Vec<_>>() {
            if let Some(server) = self.get_mut(id) {
                server.copies.clear();
            }
        }
    }

    renamed! {
        know => upsert(self: &mut Self, row: &ServerRow);
        know_all => sync_servers(self: &mut Self, rows: &[ServerRow]);
        know_topology => set_topology(self: &mut Self, topology: Topology, rows: &[ServerRow]);
        whereabouts => location_of(self: &Self, address: IpAddr) -> Option<Place<'_>>;
        heard => heartbeat(self: &mut Self, id: ServerId, conn: ConnId, now: Duration, disks: Vec<Disk>) -> Option<&mut KnownServer>;
        places => placement_version(self: &Self) -> u64;
        forget_reports => clear_reports(self: &mut Self);
        forget_deletions => clear_deletions(self: &mut Self);
        forget_confirmed => clear_confirmed(self: &mut Self, parts: &[Part]);
        given => record_assignment(self: &mut Self, server: ServerId);
        has_ample_room => has_ample_space(self: &Self, now: Duration) -> bool;
        pieces => replicas(self: &Self, chunk: ChunkId) -> Vec<(ServerId, u8, Copy)>;
        parts_of => replicas_of(self: &Self, id: ServerId, after: Option<Part>, limit: usize) -> Vec<Part>;
    }
}

impl KnownServer {
    renamed! {
        tell_door => record_metrics(self: &mut Self, metrics: Snapshot, kind: u16);
        has_room_for_a_chunk => has_space_for_chunk(self: &Self) -> bool;
    }
}

impl Sessions {
    renamed! {
        heard => touch(self: &mut Self, id: SessionId, now: Duration);
        doubt => mark_unconfirmed(self: &mut Self, id: SessionId);
    }

    #[deprecated(note = "use `due_to_end`")]
    #[doc(hidden)]
    pub fn expired(&self, now: Duration, timeout: Duration) -> Vec<SessionId> {
        self.due_to_end(now, timeout, Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::{ChunkId, Copy, Part, Registry, Report, ServerId, ServerRow};
    use crate::desk::Limits;
    use crate::group::testing::NOW;

    #[test]
    fn released_map_of_copies_follows_reports() {
        let server = ServerId::from_raw(1);
        let place = mooseng_meta::ServerPlace::default();
        let name = String::new();
        let address = String::new();
        let mode = mooseng_meta::ServerMode::Normal;
        let mut registry = Registry::of(&[ServerRow { server, uuid: [1; 16], name, address, place, mode }]);
        let version = mooseng_types::ChunkVersion::from_raw(1);
        let copy = Copy { version, in_doubt: false, verified: false, leaving: false, sketch: None };
        let part = |raw| Part::full_copy(ChunkId::from_raw(raw));
        let mut report = |full, last, has, lost| {
            registry.report(server, Report { full, last, copies: vec![(part(has), copy)], lost });
            registry
                .get(server)
                .unwrap()
                .copies
                .keys()
                .map(|replica| replica.chunk().raw())
                .collect::<Vec<_>>()
        };
        assert_eq!([report(true, false, 1, vec![]), report(true, true, 2, vec![])], [vec![], vec![1, 2]]);
        assert_eq!(
            [report(false, false, 3, vec![part(1)]), report(true, true, 4, vec![])],
            [vec![2, 3], vec![4]]
        );
    }

    #[test]
    fn released_names_still_compile() {
        let mut registry = crate::registry::Registry::default();
        registry.know_all(&[]);
        assert!(registry.has_ample_room(NOW.mono) && registry.places() == 0);
        assert!(crate::sessions::Sessions::default().is_empty());
        assert_eq!(crate::raft::SnapshotOf::default().index, 0);
        let config: crate::core::DeskConfig = crate::core::testing::service_config();
        assert_eq!(config.repair, Limits::default());
    }
}
