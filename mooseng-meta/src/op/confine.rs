//! Sets and drops the confinement of a session.

use mooseng_types::SessionId;

use crate::confinement::{Confinement, rows};
use crate::tables::Tables;

/// Sets the confinement of an open session, unless it has one of a later generation.
pub(crate) fn confine(t: &mut Tables, session: SessionId, confinement: Confinement) {
    let is_outdated = t.confined.of(session).is_some_and(|stored| stored.generation > confinement.generation);
    if t.need_session(session).is_ok() && !is_outdated {
        t.confined.insert(session, confinement);
        t.rows.put(&rows::session(session), confinement.encode());
        super::tree_snapshot::open_export(t, confinement.root);
    }
}

/// Drops the confinement of a session that ends.
pub(crate) fn end_session(t: &mut Tables, session: SessionId) {
    if t.confined.remove(session) {
        t.rows.delete(&rows::session(session));
    }
}
