//! Describes the root of a cell that does not answer, so that its parent can be listed (docs/design/cells.md).
//!
//! The kernel asks for attributes in the same way for `stat` and for a permission check. Invented ones would admit the
//! wrong callers, or refuse those that should wait. The answer is therefore what the cell last reported.

use bytes::Bytes;
use mooseng_types::{Acl, AclKind, Attributes, FsError, InodeFlags};

use crate::Result;
use crate::fuse::convert::is_cell_root;
use crate::fuse::serving::calls::{Kind, Request};
use crate::fuse::{FuseFs, Router};
use crate::pure::cell_map::{CellMap, PinnedDirectory};

impl Router {
    /// Returns what is known of a request's object, if that is a cell's root which this mount shows at a junction.
    pub(crate) fn cell_root(&self, map: &CellMap, request: &Request) -> Option<PinnedDirectory> {
        if !is_cell_root(request.objects[0]) {
            return None;
        }
        let cell = request.cell();
        let junction = self.junctions.shown_junction(map, cell)?;
        let attr = self.junctions.root_attr(cell, &junction.attributes());
        let access_acl = known_acl(&attr, map.roots.get(&cell), request.uid)?;
        Some(PinnedDirectory { attr: attr.into(), parent: junction.parent, name: Bytes::new(), access_acl })
    }
}

impl FuseFs {
    /// Waits for the cell if the kernel may have admitted a request by reported permissions. If they have changed,
    /// `ESTALE` makes the kernel check again.
    pub(crate) fn confirm_permissions(&self, request: &Request) -> Result<()> {
        let root = request.cell().root();
        if !matches!(request.kind, Kind::Query | Kind::Change) || !request.objects.contains(&root) {
            return Ok(());
        }
        let Some(assumed) = self.junctions.assumed(root) else { return Ok(()) };
        let (attr, _) = self.client.attrs.getattr_current(root)?;
        let acl =
            self.client.attrs.acl(&attr, AclKind::Access)?.as_ref().map(Acl::encode).unwrap_or_default();
        let is_same = permissions(&attr) == permissions(&assumed.attributes()) && assumed.access_acl == acl;
        if is_same { Ok(()) } else { Err(FsError::Stale.into()) }
    }
}

fn permissions(attr: &Attributes) -> (u16, u32, u32, bool) {
    (attr.mode, attr.uid, attr.gid, attr.flags().has(InodeFlags::ACLS))
}

/// Returns the access ACL that goes with `attr`, or `None` if the caller must wait for the cell. Permissions that no
/// report confirms are shown only to the superuser, for whom they decide nothing.
fn known_acl(attr: &Attributes, reported: Option<&PinnedDirectory>, uid: Option<u32>) -> Option<Bytes> {
    let confirming = reported.filter(|root| permissions(&root.attributes()) == permissions(attr));
    confirming.map(|root| root.access_acl.clone()).or_else(|| (uid == Some(0)).then(Bytes::new))
}

#[cfg(test)]
mod tests {
    use mooseng_types::{CellId, InodeId};

    use super::*;
    use crate::library::posix::blank_directory;

    #[test]
    fn users_are_judged_only_by_reported_permissions() {
        let attr = blank_directory(CellId::from_raw(1).root());
        let access_acl = Bytes::from_static(b"acl");
        let reported =
            PinnedDirectory { attr: attr.into(), parent: InodeId::ROOT, name: Bytes::new(), access_acl };
        assert_eq!(known_acl(&attr.with(|attr| attr.size = 3), Some(&reported), Some(1000)).unwrap(), "acl");
        assert_eq!(known_acl(&attr.with(|attr| attr.mode = 0o700), Some(&reported), Some(1000)), None);
        assert_eq!(known_acl(&attr, None, Some(1000)), None);
        assert_eq!(known_acl(&attr, None, Some(0)), Some(Bytes::new()));
    }
}
