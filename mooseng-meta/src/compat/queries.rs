//! The other released queries of [`MetaState`]. Each forwards to the view of its subject.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mooseng_types::{
    Attr, Attributes, CellId, ChunkId, ChunkIndex, ClassId, Export, ExportId, FileName, FsError, InodeId,
    RequestId, ServerId, SessionId, TimeNs,
};

use crate::cells::CellState;
use crate::command::Command;
use crate::confinement::Confinement;
use crate::conflict::{Conflict, Resolution};
use crate::crdt::{PathHash, PathKey, VersionVector};
use crate::event::EventRow;
use crate::inheritance::{InheritedRow, RootDirectory, RootPosition};
use crate::join_token::JoinToken;
use crate::lease_conflict::LeaseConflict;
use crate::locks::Locks;
use crate::op::view::View;
use crate::query::{DataMap, Listing};
use crate::response::Response;
use crate::role::Failback;
use crate::security::{NodeCertificate, NodeId, Security};
use crate::session::SessionRow;
use crate::shared::{PathRow, SharedCounts};
use crate::state::MetaState;

impl MetaState {
    #[deprecated(note = "use `access().join_token`")]
    #[doc(hidden)]
    #[must_use]
    pub fn join_token(&self, id: u64) -> Option<JoinToken> {
        self.access().join_token(id)
    }

    #[deprecated(note = "use `access().join_tokens`")]
    #[doc(hidden)]
    #[must_use]
    pub fn join_tokens(&self) -> Vec<JoinToken> {
        self.access().join_tokens()
    }

    #[deprecated(note = "use `access().has_open_s3_secrets`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_open_s3_secrets(&self) -> bool {
        self.access().has_open_s3_secrets()
    }

    #[deprecated(note = "use `access().security`")]
    #[doc(hidden)]
    #[must_use]
    pub fn security(&self) -> &Security {
        self.access().security()
    }

    #[deprecated(note = "use `access().node_certificates`")]
    #[doc(hidden)]
    #[must_use]
    pub fn node_certificates(&self) -> &BTreeMap<NodeId, NodeCertificate> {
        self.access().node_certificates()
    }

    #[deprecated(note = "use `access().has_forgettable_nodes`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_forgettable_nodes(&self, expired_before: TimeNs) -> bool {
        self.access().has_forgettable_nodes(expired_before)
    }

    #[deprecated(note = "use `access().export_by_id`")]
    #[doc(hidden)]
    #[must_use]
    pub fn export_by_id(&self, id: ExportId) -> Option<&Arc<Export>> {
        self.access().export_by_id(id)
    }

    #[deprecated(note = "use `access().export_by_name`")]
    #[doc(hidden)]
    #[must_use]
    pub fn export_by_name(&self, name: &str) -> Option<&Arc<Export>> {
        self.access().export_by_name(name)
    }

    #[deprecated(note = "use `access().exports`")]
    #[doc(hidden)]
    pub fn exports(&self) -> impl Iterator<Item = &Arc<Export>> {
        self.access().exports()
    }

    #[deprecated(note = "use `access().plan_export`")]
    #[doc(hidden)]
    pub fn plan_export(&self, wanted: &Export) -> Result<Export, FsError> {
        self.access().plan_export(wanted)
    }

    #[deprecated(note = "use `cells().home_region`")]
    #[doc(hidden)]
    #[must_use]
    pub fn home_region(&self) -> &str {
        self.cells().home_region()
    }

    #[deprecated(note = "use `cells().stores_in`")]
    #[doc(hidden)]
    #[must_use]
    pub fn stores_in(&self, region: &str) -> bool {
        self.cells().stores_in(region)
    }

    #[deprecated(note = "use `cells().inherited`")]
    #[doc(hidden)]
    #[must_use]
    pub fn inherited(&self) -> Option<RootPosition> {
        self.cells().inherited()
    }

    #[deprecated(note = "use `cells().admits`")]
    #[doc(hidden)]
    #[must_use]
    pub fn admits(&self, server: ServerId) -> bool {
        self.cells().admits(server)
    }

    #[deprecated(note = "use `cells().rows_to_inherit`")]
    #[doc(hidden)]
    #[must_use]
    pub fn rows_to_inherit(&self, root: &Self) -> Vec<InheritedRow> {
        self.cells().rows_to_inherit(root)
    }

    #[deprecated(note = "use `cells().awaits_class`")]
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_class(&self, root: &Self, id: ClassId) -> bool {
        self.cells().awaits_class(root, id)
    }

    #[deprecated(note = "use `cells().root_directory_from`")]
    #[doc(hidden)]
    #[must_use]
    pub fn root_directory_from(&self, junction: InodeId) -> Option<RootDirectory> {
        self.cells().root_directory_from(junction)
    }

    #[deprecated(note = "use `cells().is_caught_up`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_caught_up(&self, subscriber: CellId) -> bool {
        self.cells().is_caught_up(subscriber)
    }

    #[deprecated(note = "use `cells().subscriber_bases`")]
    #[doc(hidden)]
    #[must_use]
    pub fn subscriber_bases(&self) -> Vec<(CellId, u64)> {
        self.cells().subscriber_bases()
    }

    #[deprecated(note = "use `cells().handed_over_at`")]
    #[doc(hidden)]
    #[must_use]
    pub fn handed_over_at(&self) -> Option<TimeNs> {
        self.cells().handed_over_at()
    }

    #[deprecated(note = "use `cells().failback`")]
    #[doc(hidden)]
    #[must_use]
    pub fn failback(&self) -> Option<Failback> {
        self.cells().failback()
    }

    #[deprecated(note = "use `cells().has_local_files`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_local_files(&self) -> bool {
        self.cells().has_local_files()
    }

    #[deprecated(note = "use `cells().has_nothing_unique`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_nothing_unique(&self) -> bool {
        self.cells().has_nothing_unique()
    }

    #[deprecated(note = "use `cells().is_read_only`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.cells().is_read_only()
    }

    #[deprecated(note = "use `cells().cell_state`")]
    #[doc(hidden)]
    #[must_use]
    pub fn cell_state(&self) -> CellState {
        self.cells().cell_state()
    }

    #[deprecated(note = "use `event_log().last_event`")]
    #[doc(hidden)]
    #[must_use]
    pub fn last_event(&self) -> u64 {
        self.event_log().last_event()
    }

    #[deprecated(note = "use `event_log().first_event`")]
    #[doc(hidden)]
    #[must_use]
    pub fn first_event(&self) -> u64 {
        self.event_log().first_event()
    }

    #[deprecated(note = "use `event_log().events`")]
    #[doc(hidden)]
    #[must_use]
    pub fn events(&self, after: u64, limit: usize) -> Vec<EventRow> {
        self.event_log().events(after, limit)
    }

    #[deprecated(note = "use `event_log().event_subject`")]
    #[doc(hidden)]
    #[must_use]
    pub fn event_subject(&self, subject: &str) -> Option<String> {
        self.event_log().event_subject(subject)
    }

    #[deprecated(note = "use `event_log().event_subjects`")]
    #[doc(hidden)]
    #[must_use]
    pub fn event_subjects(&self) -> BTreeMap<String, String> {
        self.event_log().event_subjects()
    }

    #[deprecated(note = "use `namespace().map_data`")]
    #[doc(hidden)]
    pub fn map_data(&self, inode: InodeId, first: ChunkIndex) -> Result<DataMap, FsError> {
        self.namespace().map_data(inode, first)
    }

    #[deprecated(note = "use `namespace().readdir`")]
    #[doc(hidden)]
    pub fn readdir(&self, inode: InodeId, cookie: u64, entries_max: usize) -> Result<Listing, FsError> {
        self.namespace().readdir(inode, cookie, entries_max)
    }

    #[deprecated(note = "use `namespace().attributes_at`")]
    #[doc(hidden)]
    pub fn attributes_at(&self, parent: InodeId, name: &FileName) -> Result<Attributes, FsError> {
        self.namespace().attributes_at(parent, name)
    }

    #[deprecated(note = "use `namespace().attributes`")]
    #[doc(hidden)]
    pub fn attributes(&self, inode: InodeId) -> Result<Attributes, FsError> {
        self.namespace().attributes(inode)
    }

    #[deprecated(note = "use `namespace().lookup`")]
    #[doc(hidden)]
    pub fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        self.namespace().lookup(parent, name)
    }

    #[deprecated(note = "use `namespace().getattr`")]
    #[doc(hidden)]
    pub fn getattr(&self, inode: InodeId) -> Result<Attr, FsError> {
        self.namespace().getattr(inode)
    }

    #[deprecated(note = "use `namespace().parent_of`")]
    #[doc(hidden)]
    pub fn parent_of(&self, dir: InodeId) -> Result<InodeId, FsError> {
        self.namespace().parent_of(dir)
    }

    #[deprecated(note = "use `namespace().directory_of`")]
    #[doc(hidden)]
    pub fn directory_of(&self, inode: InodeId) -> Result<Option<InodeId>, FsError> {
        self.namespace().directory_of(inode)
    }

    #[deprecated(note = "use `namespace().readlink`")]
    #[doc(hidden)]
    pub fn readlink(&self, inode: InodeId) -> Result<Bytes, FsError> {
        self.namespace().readlink(inode)
    }

    #[deprecated(note = "use `namespace().getxattr`")]
    #[doc(hidden)]
    pub fn getxattr(&self, inode: InodeId, name: &[u8]) -> Result<Bytes, FsError> {
        self.namespace().getxattr(inode, name)
    }

    #[deprecated(note = "use `namespace().listxattr`")]
    #[doc(hidden)]
    pub fn listxattr(&self, inode: InodeId) -> Result<Vec<Bytes>, FsError> {
        self.namespace().listxattr(inode)
    }

    #[deprecated(note = "use `namespace().inline`")]
    #[doc(hidden)]
    #[must_use]
    pub fn inline(&self, inode: InodeId) -> Option<Bytes> {
        self.namespace().inline(inode)
    }

    #[deprecated(note = "use `namespace().is_orphan`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_orphan(&self, inode: InodeId) -> bool {
        self.namespace().is_orphan(inode)
    }

    #[deprecated(note = "use `namespace().orphans`")]
    #[doc(hidden)]
    #[must_use]
    pub fn orphans(&self, limit: usize) -> Vec<InodeId> {
        self.namespace().orphans(limit)
    }

    #[deprecated(note = "use `namespace().orphans_from`")]
    #[doc(hidden)]
    #[must_use]
    pub fn orphans_from(&self, from: InodeId, limit: usize) -> Vec<InodeId> {
        self.namespace().orphans_from(from, limit)
    }

    #[deprecated(note = "use `namespace().lost_and_found_entries`")]
    #[doc(hidden)]
    #[must_use]
    pub fn lost_and_found_entries(&self) -> u64 {
        self.namespace().lost_and_found_entries()
    }

    #[deprecated(note = "use `namespace().trash_ending_by`")]
    #[doc(hidden)]
    #[must_use]
    pub fn trash_ending_by(&self, time: TimeNs, limit: usize) -> Vec<InodeId> {
        self.namespace().trash_ending_by(time, limit)
    }

    #[deprecated(note = "use `path_table().conflict`")]
    #[doc(hidden)]
    #[must_use]
    pub fn conflict(&self, key: &PathKey) -> Option<Conflict> {
        self.path_table().conflict(key)
    }

    #[deprecated(note = "use `path_table().oversized_path`")]
    #[doc(hidden)]
    #[must_use]
    pub fn oversized_path(&self, record: &[u8]) -> Option<Vec<u8>> {
        self.path_table().oversized_path(record)
    }

    #[deprecated(note = "use `path_table().key_at`")]
    #[doc(hidden)]
    #[must_use]
    pub fn key_at(&self, path: &[u8]) -> Option<PathKey> {
        self.path_table().key_at(path)
    }

    #[deprecated(note = "use `path_table().check_resolution`")]
    #[doc(hidden)]
    pub fn check_resolution(&self, resolution: &Resolution) -> Result<(), FsError> {
        self.path_table().check_resolution(resolution)
    }

    #[deprecated(note = "use `path_table().path_row`")]
    #[doc(hidden)]
    #[must_use]
    pub fn path_row(&self, key: &PathKey) -> PathRow {
        self.path_table().path_row(key)
    }

    #[deprecated(note = "use `path_table().has_paths_below`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_paths_below(&self, key: &PathKey) -> bool {
        self.path_table().has_paths_below(key)
    }

    #[deprecated(note = "use `path_table().path_of`")]
    #[doc(hidden)]
    #[must_use]
    pub fn path_of(&self, inode: InodeId) -> Option<PathKey> {
        self.path_table().path_of(inode)
    }

    #[deprecated(note = "use `path_table().path_by_hash`")]
    #[doc(hidden)]
    #[must_use]
    pub fn path_by_hash(&self, hash: PathHash) -> Option<PathKey> {
        self.path_table().path_by_hash(hash)
    }

    #[deprecated(note = "use `path_table().directory_at`")]
    #[doc(hidden)]
    #[must_use]
    pub fn directory_at(&self, hash: PathHash) -> Option<InodeId> {
        self.path_table().directory_at(hash)
    }

    #[deprecated(note = "use `path_table().is_displaced`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_displaced(&self, inode: InodeId) -> bool {
        self.path_table().is_displaced(inode)
    }

    #[deprecated(note = "use `path_table().awaits_commit`")]
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_commit(&self, inode: InodeId) -> bool {
        self.path_table().awaits_commit(inode)
    }

    #[deprecated(note = "use `path_table().known_vector`")]
    #[doc(hidden)]
    #[must_use]
    pub fn known_vector(&self) -> VersionVector {
        self.path_table().known_vector()
    }

    #[deprecated(note = "use `path_table().shared_counts`")]
    #[doc(hidden)]
    #[must_use]
    pub fn shared_counts(&self) -> SharedCounts {
        self.path_table().shared_counts()
    }

    #[deprecated(note = "use `path_table().shared_paths`")]
    #[doc(hidden)]
    #[must_use]
    pub fn shared_paths(&self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.path_table().shared_paths(after, limit)
    }

    #[deprecated(note = "use `path_table().conflict_paths`")]
    #[doc(hidden)]
    #[must_use]
    pub fn conflict_paths(&self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.path_table().conflict_paths(after, limit)
    }

    #[deprecated(note = "use `path_table().tombstone_paths`")]
    #[doc(hidden)]
    #[must_use]
    pub fn tombstone_paths(&self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.path_table().tombstone_paths(after, limit)
    }

    #[deprecated(note = "use `path_table().paths_to_materialize`")]
    #[doc(hidden)]
    #[must_use]
    pub fn paths_to_materialize(&self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.path_table().paths_to_materialize(after, limit)
    }

    #[deprecated(note = "use `session_table().sessions`")]
    #[doc(hidden)]
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionRow> {
        self.session_table().sessions()
    }

    #[deprecated(note = "use `session_table().session_exists`")]
    #[doc(hidden)]
    #[must_use]
    pub fn session_exists(&self, session: SessionId) -> bool {
        self.session_table().session_exists(session)
    }

    #[deprecated(note = "use `session_table().write_leases_of`")]
    #[doc(hidden)]
    #[must_use]
    pub fn write_leases_of(&self, session: SessionId, limit: usize) -> Vec<ChunkId> {
        self.session_table().write_leases_of(session, limit)
    }

    #[deprecated(note = "use `session_table().session_lapsed_at`")]
    #[doc(hidden)]
    #[must_use]
    pub fn session_lapsed_at(&self, session: SessionId) -> Option<TimeNs> {
        self.session_table().session_lapsed_at(session)
    }

    #[deprecated(note = "use `session_table().session_is_active`")]
    #[doc(hidden)]
    #[must_use]
    pub fn session_is_active(&self, session: SessionId) -> bool {
        self.session_table().session_is_active(session)
    }

    #[deprecated(note = "use `session_table().session_has_ended`")]
    #[doc(hidden)]
    #[must_use]
    pub fn session_has_ended(&self, session: SessionId) -> bool {
        self.session_table().session_has_ended(session)
    }

    #[deprecated(note = "use `session_table().acked_below`")]
    #[doc(hidden)]
    #[must_use]
    pub fn acked_below(&self, session: SessionId) -> Option<u64> {
        self.session_table().acked_below(session)
    }

    #[deprecated(note = "use `session_table().stored_response`")]
    #[doc(hidden)]
    #[must_use]
    pub fn stored_response(&self, id: RequestId) -> Option<Response> {
        self.session_table().stored_response(id)
    }

    #[deprecated(note = "use `session_table().confinement`")]
    #[doc(hidden)]
    #[must_use]
    pub fn confinement(&self, session: SessionId) -> Option<Confinement> {
        self.session_table().confinement(session)
    }

    #[deprecated(note = "use `session_table().view`")]
    #[doc(hidden)]
    #[must_use]
    pub fn view(&self, confinement: Confinement, session: Option<SessionId>) -> View<'_> {
        self.session_table().view(confinement, session)
    }

    #[deprecated(note = "use `session_table().is_kept_for`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_kept_for(&self, inode: InodeId, export: ExportId, session: SessionId) -> bool {
        self.session_table().is_kept_for(inode, export, session)
    }

    #[deprecated(note = "use `session_table().session_of`")]
    #[doc(hidden)]
    #[must_use]
    pub fn session_of(&self, client: &[u8; 16]) -> Option<SessionId> {
        self.session_table().session_of(client)
    }

    #[deprecated(note = "use `session_table().client_of`")]
    #[doc(hidden)]
    #[must_use]
    pub fn client_of(&self, session: SessionId) -> Option<[u8; 16]> {
        self.session_table().client_of(session)
    }

    #[deprecated(note = "use `session_table().lease_conflict`")]
    #[doc(hidden)]
    #[must_use]
    pub fn lease_conflict(&self, command: &Command) -> Option<LeaseConflict> {
        self.session_table().lease_conflict(command)
    }

    #[deprecated(note = "use `session_table().locks`")]
    #[doc(hidden)]
    #[must_use]
    pub fn locks(&self) -> &Locks {
        self.session_table().locks()
    }

    #[deprecated(note = "use `session_table().is_unfenced`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_unfenced(&self, chunk: ChunkId) -> bool {
        self.session_table().is_unfenced(chunk)
    }

    #[deprecated(note = "use `session_table().has_unfenced_chunks`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_unfenced_chunks(&self, inode: InodeId) -> bool {
        self.session_table().has_unfenced_chunks(inode)
    }
}
