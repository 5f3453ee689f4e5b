//! Describes the root of a cell that does not answer, so that its parent can be listed (docs/design/cells.md).
//!
//! The kernel asks for attributes in the same way for `stat` and for a permission check. Invented ones would admit the
//! wrong callers, or refuse those that should wait. The answer is therefore what the cell last reported.

use bytes::Bytes;
use mooseng_types::{Acl, AclKind, Attributes, FsError, InodeFlags};

use super::calls::{Kind, Request};
use super::junctions::is_cell_root;
use super::{FuseFs, Router, caller};
use crate::Result;
use crate::cell_map::{CellMap, PinnedDirectory};

impl Router {
    /// Returns what is known of a request's object, if that is a cell's root which this mount shows at a junction.
    pub(super) fn cell_root(&self, map: &CellMap, request: &Request) -> Option<PinnedDirectory> {
        let cell = is_cell_root(request.objects[0]).then(|| request.cell())?;
        let junction = self.junctions.shown_junction(map, cell)?;
        let attr = self.junctions.root_attr(cell, &junction.attributes());
        let access_acl = known_acl(&attr, map.roots.get(&cell), request.uid)?;
        Some(PinnedDirectory { attr: attr.into(), parent: junction.parent, name: Bytes::new(), access_acl })
    }

    /// Whether a walk that is to stay on one file system enters a lost cell. It would pass a dead NFS mount, but FUSE
    /// cannot give a cell its own device number. Other programs wait, since many take an error for an empty directory.
    pub(super) fn turns_walk_away(&self, request: &Request) -> bool {
        is_cell_root(request.objects[0])
            && request.kind == Kind::Query
            && self.outage.is_lost(&self.namespace, request.cell())
            && stays_on_one_file_system(&caller::command_line(request.thread))
    }
}

impl FuseFs {
    /// Waits for the cell if the kernel may have admitted a request by reported permissions. If they have changed,
    /// `ESTALE` makes the kernel check again.
    pub(super) fn confirm_permissions(&self, request: &Request) -> Result<()> {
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

fn stays_on_one_file_system(command_line: &str) -> bool {
    let mut words = command_line.split('\0');
    let has_x = |word: &str| word.starts_with('-') && !word.starts_with("--") && word.contains('x');
    match words.next().and_then(|program| program.rsplit('/').next()) {
        Some("find") => words.any(|word| matches!(word, "-xdev" | "-mount")),
        Some("du") => words.any(|word| word == "--one-file-system" || has_x(word)),
        _ => false,
    }
}

fn permissions(attr: &Attributes) -> (u16, u32, u32, bool) {
    (attr.mode, attr.uid, attr.gid, attr.flags().has(InodeFlags::ACLS))
}

/// Returns the access ACL that goes with `attr`, or `None` if the caller must wait for the cell. Permissions that no
/// report confirms are shown only to the superuser, for whom they decide nothing.
fn known_acl(attr: &Attributes, reported: Option<&PinnedDirectory>, uid: Option<u32>) -> Option<Bytes> {
    let confirming = reported.filter(|it| permissions(&it.attributes()) == permissions(attr));
    confirming.map(|it| it.access_acl.clone()).or_else(|| (uid == Some(0)).then(Bytes::new))
}

#[cfg(test)]
mod tests {
    use mooseng_types::{CellId, InodeId};

    use super::*;
    use crate::posix::blank_directory;

    #[test]
    fn only_walks_of_one_file_system_are_turned_away() {
        let stays = |line: &str| stays_on_one_file_system(&line.replace(' ', "\0"));
        assert!(["du -sx .", "/bin/du --one-file-system", "find / -xdev"].into_iter().all(stays));
        assert!(!["du --exclude x", "find . -xtype l", "ls -x", ""].into_iter().any(stays));
    }

    #[test]
    fn users_are_judged_only_by_reported_permissions() {
        let (attr, access_acl) = (blank_directory(CellId::from_raw(1).root()), Bytes::from_static(b"acl"));
        let reported =
            PinnedDirectory { attr: attr.into(), parent: InodeId::ROOT, name: Bytes::new(), access_acl };
        assert_eq!(known_acl(&attr.with(|it| it.size = 3), Some(&reported), Some(1000)).unwrap(), "acl");
        assert_eq!(known_acl(&attr.with(|it| it.mode = 0o700), Some(&reported), Some(1000)), None);
        assert_eq!(known_acl(&attr, None, Some(1000)), None);
        assert_eq!(known_acl(&attr, None, Some(0)), Some(Bytes::new()));
    }
}
