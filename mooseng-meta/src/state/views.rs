//! The views through which the state is queried, one for each subject.

use super::MetaState;
use crate::tables::{
    AccessPolicy, Accounts, Cells, ChunkTable, Cuts, EventLog, Goals, Imports, Namespace, PathTable,
    SessionTable, SharedChunks, Timelines, Trees,
};

impl MetaState {
    /// Reads objects, names and the trash.
    #[must_use]
    pub fn namespace(&self) -> Namespace<'_> {
        self.tables.namespace()
    }

    /// Reads chunks and their replicas.
    #[must_use]
    pub fn chunk_table(&self) -> ChunkTable<'_> {
        self.tables.chunk_table()
    }

    /// Reads storage classes and the goals of chunks.
    #[must_use]
    pub fn goals(&self) -> Goals<'_> {
        self.tables.goals()
    }

    /// Reads sessions, with their write leases and file locks.
    #[must_use]
    pub fn session_table(&self) -> SessionTable<'_> {
        self.tables.session_table()
    }

    /// Reads exports, certificates, keys, join tokens and rate limits.
    #[must_use]
    pub fn access(&self) -> AccessPolicy<'_> {
        self.tables.access()
    }

    /// Reads usage, quotas and credit.
    #[must_use]
    pub fn accounts(&self) -> Accounts<'_> {
        self.tables.accounts()
    }

    /// Reads chunks that files or snapshots share, and the patches over them.
    #[must_use]
    pub fn shared_chunks(&self) -> SharedChunks<'_> {
        self.tables.shared_chunks()
    }

    /// Reads the paths of a shared directory, with their versions and conflicts.
    #[must_use]
    pub fn path_table(&self) -> PathTable<'_> {
        self.tables.path_table()
    }

    /// Reads the internal snapshots that a cell sends to its mirrors and peers, and the chunks that they pin.
    #[must_use]
    pub fn cuts(&self) -> Cuts<'_> {
        self.tables.cuts()
    }

    /// Reads what a cell receives from another: rounds and staged chunks.
    #[must_use]
    pub fn imports(&self) -> Imports<'_> {
        self.tables.imports()
    }

    /// Reads the timelines that restores from backups begin.
    #[must_use]
    pub fn timelines(&self) -> Timelines<'_> {
        self.tables.timelines()
    }

    /// Reads users' snapshots of directory trees, and tree jobs.
    #[must_use]
    pub fn trees(&self) -> Trees<'_> {
        self.tables.trees()
    }

    /// Reads this cell's role and what it inherits from the root cell.
    #[must_use]
    pub fn cells(&self) -> Cells<'_> {
        self.tables.cells()
    }

    /// Reads the event log.
    #[must_use]
    pub fn event_log(&self) -> EventLog<'_> {
        self.tables.event_log()
    }
}
