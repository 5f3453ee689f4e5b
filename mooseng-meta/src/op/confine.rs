//! Sets and drops the confinement of a session.

use mooseng_types::SessionId;

use crate::confinement::{Confinement, rows};
use crate::tables::Tables;

/// Sets the confinement of an open session, unless it has one of a later generation.
pub(crate) fn confine(tables: &mut Tables, session: SessionId, confinement: Confinement) {
    let is_outdated =
        tables.confined.of(session).is_some_and(|stored| stored.generation > confinement.generation);
    if tables.need_session(session).is_ok() && !is_outdated {
        tables.confined.insert(session, confinement);
        tables.rows.put(&rows::session(session), confinement.encode());
        super::tree_snapshot::open_export(tables, confinement.root);
    }
}

/// Drops the confinement of a session that ends.
pub(crate) fn end_session(tables: &mut Tables, session: SessionId) {
    if tables.confined.remove(session) {
        tables.rows.delete(&rows::session(session));
    }
}
