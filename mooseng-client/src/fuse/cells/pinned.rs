//! Answers queries about pinned directories from the cell map while the root cell has no leader, so that paths still
//! lead to the other cells. It does the same for the root of any other cell, so that its parent can be listed.
//!
//! The *pinned* directories are the junctions and their ancestors. They cannot be renamed, and the map has them all.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fuser::{INodeNo, ReplyAttr, ReplyEntry, ReplyStatx};
use mooseng_types::{AclKind, Attributes, CellId, FsError, InodeFlags};

use super::junctions::JUNCTION_TTL;
use crate::Result;
use crate::fuse::caches::state::AttrOutcome;
use crate::fuse::convert::is_cell_root;
use crate::fuse::convert::reply_handle;
use crate::fuse::convert::statx_attr;
use crate::fuse::convert::{file_attr, generation, unlabelled};
use crate::fuse::serving::calls::{Call, Request};
use crate::fuse::serving::reply::Reply;
use crate::fuse::{FuseFs, Router};
use crate::library::posix::LeaderOutcome;
use crate::pure::cell_map::{CellMap, PinnedDirectory};

/// How long the kernel caches an answer from the map.
const MAP_TTL: Duration = Duration::from_secs(1);

/// The map's answer to a lookup.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Found {
    Directory(Attributes),
    /// See [`super::junctions::Junctions::root_attr`].
    CellRoot(Attributes),
    /// The answer for `.` or `..`.
    Handle(Attributes),
}

impl Router {
    /// Like [`Router::serve`], for a query that `from_map` may be able to answer. `send` replies with that answer.
    pub(crate) fn query<R: Reply, T, const N: usize>(
        self: &Arc<Self>,
        request: Request,
        reply: R,
        arguments: [&[u8]; N],
        handler: impl Fn(&FuseFs, &Call<'_, R>, [&[u8]; N]) + Send + 'static,
        from_map: impl FnOnce(&Self, &CellMap, &PinnedDirectory, [&[u8]; N]) -> Option<T> + Send + 'static,
        send: impl FnOnce(&Self, T, &Call<'_, R>) + Send + 'static,
    ) {
        self.dispatch(request, reply, arguments, move |router, request, call, arguments| {
            if let Err(error) = router.pace(request, router.cost_of(request), call) {
                return call.fail(error);
            }
            let ask = || router.in_cell(request, call, |fs| handler(fs, call, arguments));
            let cell = request.cell();
            let object = request.objects[0];
            let may_be_in_map = cell == CellId::ROOT || is_cell_root(object);
            if !may_be_in_map || !router.junctions.has_cells() {
                return ask();
            }
            let map = router.namespace.map();
            let root = router.cell_root(&map, request);
            match map
                .directory(object)
                .or(root.as_ref())
                .map(|directory| from_map(router, &map, directory, arguments))
            {
                // The object is neither pinned nor the known root of a cell.
                None => ask(),
                // The map has the directory, but cannot answer this query.
                Some(None) => router.in_cell_confirmed(request, call, |fs| handler(fs, call, arguments)),
                // The map's answer is sent only if the cell has no leader.
                Some(Some(answer)) => {
                    let is_finished = router.ask_leader(cell, call, ask);
                    if !is_finished {
                        router.junctions.assume(&map, cell);
                        send(router, answer, call);
                    }
                }
            }
        });
    }

    /// Runs `ask` for as long as the cell may have a leader. Returns whether the request is finished.
    fn ask_leader<R: Reply>(&self, cell: CellId, call: &Call<'_, R>, ask: impl Fn()) -> bool {
        let attempt = || match self.namespace.await_open_in_background(cell) {
            Ok(()) => ask(),
            Err(error) => call.fail(error),
        };
        let asked = self.outage.ask_leader(&self.namespace, cell, || call.attempt(attempt));
        // `Call::attempt` does not send a failure to the kernel. `Failed` is an ordinary error and no outage, so the
        // request runs again to answer the caller.
        if asked == LeaderOutcome::Failed {
            ask();
        }
        asked != LeaderOutcome::Lost
    }

    /// Looks up a name in a pinned directory. The map does not know which other names exist.
    pub(crate) fn pinned_lookup(
        &self,
        map: &CellMap,
        node: INodeNo,
        parent: &PinnedDirectory,
        name: &[u8],
    ) -> Option<Found> {
        let handle = |inode| {
            let directory = map.directory(inode)?;
            if !self.junctions.shows(map, inode) {
                return None;
            }
            let attr = directory.attributes();
            self.junctions.check_uncovered(&attr).ok().map(|()| Found::Handle(attr))
        };
        match name {
            b"." | b".." if parent.attr.inode == self.root.0 => {
                let root = handle(self.root.0);
                if node == INodeNo::ROOT { root } else { None }
            }
            b"." => handle(parent.attr.inode),
            b".." => handle(parent.parent),
            _ => {
                let child = map.child(parent.attr.inode, name)?;
                Some(match self.junctions.cell_at(map, child) {
                    Some(cell) => Found::CellRoot(self.junctions.root_attr(cell, &child.attributes())),
                    None => Found::Directory(child.attributes()),
                })
            }
        }
    }

    pub(crate) fn send_pinned_entry(&self, found: Found, call: &Call<'_, ReplyEntry>) {
        let Some(reply) = call.take() else { return };
        match found {
            Found::Handle(attr) => {
                reply_handle(reply, self.root, &attr, self.record_attr(&attr), generation(&attr))
            }
            Found::CellRoot(attr) => reply_cell_root(reply, &attr),
            Found::Directory(attr) => {
                // The kernel drops a cached ACL only when it refreshes the attributes, so they must expire at once.
                let has_acl =
                    attr.flags().has(InodeFlags::ACLS) || self.kernel.state(attr.inode).sent.had_acl();
                let attr_ttl = if has_acl { Duration::ZERO } else { MAP_TTL };
                reply.entry_with_ttls(&attr_ttl, &MAP_TTL, &self.record_attr(&attr), generation(&attr));
            }
        }
    }

    pub(crate) fn send_pinned_attr(&self, attr: Attributes, call: &Call<'_, ReplyAttr>) {
        let checked = self.junctions.check_uncovered(&attr);
        call.finish(checked, |reply, ()| reply.attr(&attr_ttl(&attr), &self.record_attr(&attr)));
    }

    pub(crate) fn send_pinned_statx(&self, attr: Attributes, call: &Call<'_, ReplyStatx>) {
        let checked = self.junctions.check_uncovered(&attr);
        call.finish(checked, |reply, ()| reply.statx(&attr_ttl(&attr), &statx_attr(self.record_attr(&attr))));
    }

    fn record_attr(&self, attr: &Attributes) -> fuser::FileAttr {
        let now = self.namespace.clock().monotonic();
        self.kernel.state(attr.inode).record_reply(
            attr,
            AttrOutcome::MayDiscard,
            0,
            now,
            now + self.kernel.timeout,
        );
        file_attr(attr)
    }
}

/// The reported attributes of a cell's root serve only the caller that has asked.
fn attr_ttl(attr: &Attributes) -> Duration {
    if is_cell_root(attr.inode) { Duration::ZERO } else { MAP_TTL }
}

/// Answers a query of `ls -l` for which the map has no value. The root of a cell gets `EIO`, because listing its parent
/// must not wait. Any other directory gets `None`, so that the request waits for the cell.
pub(crate) fn unknown<T>(directory: &PinnedDirectory) -> Option<Result<T>> {
    is_cell_root(directory.attr.inode).then(|| Err(FsError::Io.into()))
}

/// Replies to the lookup of a junction.
pub(crate) fn reply_cell_root(reply: ReplyEntry, attr: &Attributes) {
    reply.entry_with_ttls(&Duration::ZERO, &JUNCTION_TTL, &file_attr(attr), generation(attr));
}

/// Returns an extended attribute of a pinned directory, or `None` if the request must wait for the cell. The map has
/// only the access ACL, and flags that show whether other attributes exist.
pub(crate) fn xattr(directory: &PinnedDirectory, name: &[u8], has_acls: bool) -> Option<Result<Bytes>> {
    let attr = &directory.attributes();
    match AclKind::of_attribute(name) {
        Some(_) if !has_acls => Some(Err(FsError::NotSupported.into())),
        Some(kind) if !attr.flags().has(kind.flag()) => Some(Err(FsError::NoAttribute.into())),
        Some(AclKind::Access) => Some(Ok(directory.access_acl.clone())),
        Some(AclKind::Default) => unknown(directory),
        None if !attr.no_xattrs && name.starts_with(b"security.") => unknown(directory),
        None => attr.no_xattrs.then(|| Err(unlabelled(name, FsError::NoAttribute.into()))),
    }
}

/// Returns the names of a pinned directory's extended attributes, if it has none but ACLs.
pub(crate) fn xattr_names(directory: &PinnedDirectory, has_acls: bool) -> Option<Vec<Bytes>> {
    let is_set = |kind: &AclKind| has_acls && directory.attr.flags().has(kind.flag());
    let acls = [AclKind::Access, AclKind::Default].into_iter().filter(is_set);
    directory.attributes().no_xattrs.then(|| acls.map(|kind| Bytes::from_static(kind.attribute())).collect())
}

/// Returns a pinned directory's attributes, as [`Router::query`] asks for them.
pub(crate) fn attr(
    _: &Router,
    _: &CellMap,
    directory: &PinnedDirectory,
    []: [&[u8]; 0],
) -> Option<Attributes> {
    Some(directory.attributes())
}

#[cfg(test)]
mod tests {
    use mooseng_types::InodeId;

    use super::*;
    use crate::library::posix::blank_directory;

    #[test]
    fn map_denies_only_attributes_that_it_knows_to_be_absent() {
        let attr = blank_directory(InodeId::ROOT).with_flags(InodeFlags::ACLS);
        let access_acl = Bytes::from_static(b"acl");
        let mut directory =
            PinnedDirectory { attr: attr.into(), parent: InodeId::ROOT, name: Bytes::new(), access_acl };
        assert_eq!(xattr(&directory, AclKind::Access.attribute(), true).unwrap().unwrap(), "acl");
        assert!(xattr(&directory, AclKind::Default.attribute(), true).is_none());
        assert!(xattr(&directory, b"user.a", true).is_none() && xattr_names(&directory, true).is_none());
        directory.attr.bare = true;
        assert!(xattr(&directory, b"user.a", true).unwrap().unwrap_err().is(FsError::NoAttribute));
        assert_eq!(xattr_names(&directory, true).unwrap().len(), 2);
        assert!(xattr_names(&directory, false).unwrap().is_empty());
    }
}
