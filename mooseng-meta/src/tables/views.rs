//! Views of the tables, one for each subject.
//!
//! A view borrows the tables and has the methods of one subject, so a call names what it reads or changes:
//! `tables.accounts().quota(…)`, or `tables.cuts_mut().record_pins(…)`. The methods are in `query/` and `op/`. Views
//! that read are public, through [`MetaState`](crate::MetaState). Only commands get the views that write.

use super::Tables;

/// Reads objects, names and the trash.
#[derive(Clone, Copy, Debug)]
pub struct Namespace<'a> {
    pub(crate) tables: &'a Tables,
}

/// Reads chunks and their replicas.
#[derive(Clone, Copy, Debug)]
pub struct ChunkTable<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`ChunkTable`] reads.
pub(crate) struct ChunkTableMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads storage classes and the goals of chunks.
#[derive(Clone, Copy, Debug)]
pub struct Goals<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`Goals`] reads.
pub(crate) struct GoalsMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads sessions, with their write leases and file locks.
#[derive(Clone, Copy, Debug)]
pub struct SessionTable<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`SessionTable`] reads.
pub(crate) struct SessionTableMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads exports, certificates, keys, join tokens and rate limits.
#[derive(Clone, Copy, Debug)]
pub struct AccessPolicy<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`AccessPolicy`] reads.
pub(crate) struct AccessPolicyMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads usage, quotas and credit.
#[derive(Clone, Copy, Debug)]
pub struct Accounts<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`Accounts`] reads.
pub(crate) struct AccountsMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads chunks that files or snapshots share, and the patches over them.
#[derive(Clone, Copy, Debug)]
pub struct SharedChunks<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`SharedChunks`] reads.
pub(crate) struct SharedChunksMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads the paths of a shared directory, with their versions and conflicts.
#[derive(Clone, Copy, Debug)]
pub struct PathTable<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`PathTable`] reads.
pub(crate) struct PathTableMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads the internal snapshots that a cell sends to its mirrors and peers, and the chunks that they pin.
#[derive(Clone, Copy, Debug)]
pub struct Cuts<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`Cuts`] reads.
pub(crate) struct CutsMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads what a cell receives from another: rounds and staged chunks.
#[derive(Clone, Copy, Debug)]
pub struct Imports<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`Imports`] reads.
pub(crate) struct ImportsMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads the timelines that restores from backups begin.
#[derive(Clone, Copy, Debug)]
pub struct Timelines<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`Timelines`] reads.
pub(crate) struct TimelinesMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads users' snapshots of directory trees, and tree jobs.
#[derive(Clone, Copy, Debug)]
pub struct Trees<'a> {
    pub(crate) tables: &'a Tables,
}

/// Reads this cell's role and what it inherits from the root cell.
#[derive(Clone, Copy, Debug)]
pub struct Cells<'a> {
    pub(crate) tables: &'a Tables,
}

/// Changes what [`Cells`] reads.
pub(crate) struct CellsMut<'a> {
    pub(crate) tables: &'a mut Tables,
}

/// Reads the event log.
#[derive(Clone, Copy, Debug)]
pub struct EventLog<'a> {
    pub(crate) tables: &'a Tables,
}

impl Tables {
    pub(crate) fn namespace(&self) -> Namespace<'_> {
        Namespace { tables: self }
    }

    pub(crate) fn chunk_table(&self) -> ChunkTable<'_> {
        ChunkTable { tables: self }
    }

    pub(crate) fn chunk_table_mut(&mut self) -> ChunkTableMut<'_> {
        ChunkTableMut { tables: self }
    }

    pub(crate) fn goals(&self) -> Goals<'_> {
        Goals { tables: self }
    }

    pub(crate) fn goals_mut(&mut self) -> GoalsMut<'_> {
        GoalsMut { tables: self }
    }

    pub(crate) fn session_table(&self) -> SessionTable<'_> {
        SessionTable { tables: self }
    }

    pub(crate) fn session_table_mut(&mut self) -> SessionTableMut<'_> {
        SessionTableMut { tables: self }
    }

    pub(crate) fn access(&self) -> AccessPolicy<'_> {
        AccessPolicy { tables: self }
    }

    pub(crate) fn access_mut(&mut self) -> AccessPolicyMut<'_> {
        AccessPolicyMut { tables: self }
    }

    pub(crate) fn accounts(&self) -> Accounts<'_> {
        Accounts { tables: self }
    }

    pub(crate) fn accounts_mut(&mut self) -> AccountsMut<'_> {
        AccountsMut { tables: self }
    }

    pub(crate) fn shared_chunks(&self) -> SharedChunks<'_> {
        SharedChunks { tables: self }
    }

    pub(crate) fn shared_chunks_mut(&mut self) -> SharedChunksMut<'_> {
        SharedChunksMut { tables: self }
    }

    pub(crate) fn path_table(&self) -> PathTable<'_> {
        PathTable { tables: self }
    }

    pub(crate) fn path_table_mut(&mut self) -> PathTableMut<'_> {
        PathTableMut { tables: self }
    }

    pub(crate) fn cuts(&self) -> Cuts<'_> {
        Cuts { tables: self }
    }

    pub(crate) fn cuts_mut(&mut self) -> CutsMut<'_> {
        CutsMut { tables: self }
    }

    pub(crate) fn imports(&self) -> Imports<'_> {
        Imports { tables: self }
    }

    pub(crate) fn imports_mut(&mut self) -> ImportsMut<'_> {
        ImportsMut { tables: self }
    }

    pub(crate) fn timelines(&self) -> Timelines<'_> {
        Timelines { tables: self }
    }

    pub(crate) fn timelines_mut(&mut self) -> TimelinesMut<'_> {
        TimelinesMut { tables: self }
    }

    pub(crate) fn trees(&self) -> Trees<'_> {
        Trees { tables: self }
    }

    pub(crate) fn cells(&self) -> Cells<'_> {
        Cells { tables: self }
    }

    pub(crate) fn cells_mut(&mut self) -> CellsMut<'_> {
        CellsMut { tables: self }
    }

    pub(crate) fn event_log(&self) -> EventLog<'_> {
        EventLog { tables: self }
    }
}
