//! Queries about confined sessions: those of an export's clients, which see only the tree below one directory.

use mooseng_types::{CellId, Export, ExportId, InodeId, SessionId};

use crate::cells::Junction;
use crate::codec::v1::row::Number;
use crate::confinement::{Confinement, nowhere};
use crate::key;
use crate::op::view::View;
use crate::session::SessionRecord;
use crate::state::MetaState;
use crate::tables::SessionTable;

impl Confinement {
    /// Returns the confinement of an export's sessions in a cell. `root_state` is any copy of the root cell.
    ///
    /// The sessions see the export's directory if it is in this cell, and the whole cell if that is inside the export.
    /// Otherwise their root is `nowhere`, an inode that does not exist, and they see nothing.
    #[must_use]
    pub fn of(export: &Export, cell: CellId, root_state: &MetaState) -> Self {
        let Export { id, generation, root, read_only, squash, anon_uid, anon_gid, .. } = *export;
        let own = Self { export: id, generation, root, read_only, squash, anon_uid, anon_gid };
        let map = root_state.cell_map();
        if let Some(root) = map.export_root_in(export, cell) {
            return Self { root, ..own };
        }
        // `pinned` lists the directories on the path to the junction.
        let is_inside_export = |junction: &&Junction| {
            export.cell == CellId::ROOT && junction.pinned().any(|inode| inode == root)
        };
        match map.junction_of(cell).filter(is_inside_export) {
            Some(junction) if root_state.session_table().view(own, None).sees(junction.inode) => {
                Self { root: cell.root(), ..own }
            }
            // The permissions of a directory above the cell hide it. The sessions do not become read-only, so that they
            // can save the data that they accepted before.
            Some(_) => Self { root: nowhere(cell), ..own },
            None => Self { root: nowhere(cell), read_only: true, ..own },
        }
    }
}

impl<'a> SessionTable<'a> {
    /// Returns the confinement under which a session's changes are applied, if it has one.
    #[must_use]
    pub fn confinement(self, session: SessionId) -> Option<Confinement> {
        self.tables.confined.of(session)
    }

    /// Returns the namespace as it appears under a confinement. Without a session, no deleted object is visible.
    #[must_use]
    pub fn view(self, confinement: Confinement, session: Option<SessionId>) -> View<'a> {
        View::new(self.tables, confinement, session)
    }

    /// Whether an object that has lost its names in an export is still visible to this session of it.
    #[must_use]
    pub fn is_kept_for(self, inode: InodeId, export: ExportId, session: SessionId) -> bool {
        crate::op::view::is_kept_for(self.tables, inode, export, session)
    }

    /// Returns the session of a client.
    #[must_use]
    pub fn session_of(self, client: &[u8; 16]) -> Option<SessionId> {
        self.tables.row::<Number>(&key::client(client)).map(Number::session)
    }

    /// Returns the name of a session.
    #[doc(hidden)]
    #[must_use]
    pub fn session_name(self, session: SessionId) -> Option<String> {
        self.tables.row::<SessionRecord>(&key::session(session)).map(|record| record.name)
    }

    /// Returns the client of a session.
    #[must_use]
    pub fn client_of(self, session: SessionId) -> Option<[u8; 16]> {
        self.tables.row::<SessionRecord>(&key::session(session)).map(|record| record.client)
    }
}
