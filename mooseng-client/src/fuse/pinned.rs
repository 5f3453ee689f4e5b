//! Answers queries about pinned directories from the cell map while the root cell has no leader, so that paths still
//! lead to the other cells. It does the same for the root of any other cell, so that its parent can be listed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use fuser::{INodeNo, ReplyAttr, ReplyEntry, ReplyStatx};
use mooseng_types::{AclKind, Attr, CellId, FsError, InodeFlags};

use super::calls::{Call, Request};
use super::convert::{file_attr, generation, unlabelled};
use super::entry::statx_attr;
use super::export::reply_handle;
use super::junctions::{JUNCTION_TTL, is_cell_root};
use super::reply::Reply;
use super::{FuseFs, Router};
use crate::cell_map::{CellMap, PinnedDirectory};
use crate::{Result, interrupt, lock};

/// How long the kernel caches an answer from the map.
const MAP_TTL: Duration = Duration::from_secs(1);
/// How long a query waits for a cell's leader before the map answers, apart from round trips.
const PATIENCE: Duration = Duration::from_secs(1);
/// The round trips of a new connection and a request.
const ROUND_TRIPS: u32 = 4;

/// When a query last waited in vain for each cell's leader.
#[derive(Debug, Default)]
pub(super) struct Outage(Mutex<BTreeMap<CellId, Duration>>);

impl Outage {
    fn begin(&self, cell: CellId, now: Duration) {
        lock(&self.0).insert(cell, now);
    }

    /// Whether no leader has confirmed the session since. The last confirmation was `silence` ago.
    fn continues(&self, cell: CellId, now: Duration, silence: Duration) -> bool {
        lock(&self.0).get(&cell).is_some_and(|begun| now.saturating_sub(silence) < *begun)
    }
}

/// The map's answer to a lookup.
#[derive(Debug, Clone, Copy)]
pub(super) enum Found {
    Directory(Attr),
    /// See [`super::junctions::Junctions::root_attr`].
    CellRoot(Attr),
    /// The answer for `.` or `..`.
    Handle(Attr),
}

impl Router {
    /// Like [`Router::serve`], for a query that `from_map` may be able to answer. `send` replies with that answer.
    pub(super) fn query<R: Reply, T, const N: usize>(
        self: &Arc<Self>,
        (request, reply, arguments): (Request, R, [&[u8]; N]),
        handler: impl Fn(&FuseFs, &Call<'_, R>, [&[u8]; N]) + Send + 'static,
        from_map: impl FnOnce(&Self, &CellMap, &PinnedDirectory, [&[u8]; N]) -> Option<T> + Send + 'static,
        send: impl FnOnce(&Self, T, &Call<'_, R>) + Send + 'static,
    ) {
        self.dispatch(request, reply, arguments, move |router, request, call, arguments| {
            let ask = || router.in_cell(request, call, |fs| handler(fs, call, arguments));
            let (cell, object) = (request.cell(), request.objects[0]);
            if cell != CellId::ROOT && !is_cell_root(object) || !router.junctions.has_cells() {
                return ask();
            }
            let map = router.namespace.map();
            let root = router.cell_root(&map, request);
            match map.directory(object).or(root.as_ref()).map(|it| from_map(router, &map, it, arguments)) {
                None => ask(),
                Some(None) => router.in_cell_confirmed(request, call, |fs| handler(fs, call, arguments)),
                Some(Some(_)) if router.ask_leader(cell, call, ask) => {}
                Some(Some(answer)) => {
                    router.junctions.assume(&map, cell);
                    send(router, answer, call);
                }
            }
        });
    }

    /// Returns the time since a cell's leader last confirmed the session.
    fn leader_silence(&self, cell: CellId) -> Duration {
        self.namespace.open_client(cell).map_or(Duration::MAX, |client| client.masters.leader_silence())
    }

    /// Whether a cell counts as lost. A cell behind a junction must also have stopped reporting.
    pub(super) fn is_lost(&self, cell: CellId) -> bool {
        let now = self.namespace.clock().monotonic();
        self.outage.continues(cell, now, self.leader_silence(cell))
            && (cell == CellId::ROOT || self.namespace.map().is_silent(cell, now))
    }

    /// Runs `ask` for as long as the cell may have a leader. Returns whether the request is finished.
    fn ask_leader<R: Reply>(&self, cell: CellId, call: &Call<'_, R>, ask: impl Fn()) -> bool {
        let mut patience = match self.namespace.open_client(CellId::ROOT) {
            Some(root) => PATIENCE + root.masters.timers().rtt_max() * ROUND_TRIPS,
            None if cell == CellId::ROOT => return false,
            None => PATIENCE,
        };
        let now = || self.namespace.clock().monotonic();
        let attempt = || self.namespace.open_aside(cell).map_or_else(|error| call.fail(error), |()| ask());
        while !self.is_lost(cell) {
            let begun = now();
            if call.attempt(|| interrupt::within(patience, attempt)) || interrupt::check().is_err() {
                return true;
            }
            let waited = now().saturating_sub(begun);
            if waited < patience || self.leader_silence(cell) >= waited {
                tracing::debug!(%cell, "the cell does not answer; the cell map may answer instead");
                self.outage.begin(cell, now());
            }
            if waited < patience && !self.is_lost(cell) {
                // The failure is no outage, so the caller gets it.
                ask();
                return true;
            }
            // The leader may be waiting for another client.
            patience = patience.saturating_mul(2);
        }
        false
    }

    /// Looks up a name in a pinned directory. The map does not know which other names exist.
    pub(super) fn pinned_lookup(
        &self,
        map: &CellMap,
        (node, parent): (INodeNo, &PinnedDirectory),
        name: &[u8],
    ) -> Option<Found> {
        let handle = |inode| {
            let attr = map.directory(inode).filter(|_| self.junctions.shows(map, inode))?.attr;
            self.junctions.check_uncovered(&attr).ok().map(|()| Found::Handle(attr))
        };
        match name {
            b"." | b".." if parent.attr.inode == self.root.0 => {
                handle(self.root.0).filter(|_| node == INodeNo::ROOT)
            }
            b"." => handle(parent.attr.inode),
            b".." => handle(parent.parent),
            _ => {
                let child = map.child(parent.attr.inode, name)?;
                Some(match self.junctions.cell_at(map, child) {
                    Some(cell) => Found::CellRoot(self.junctions.root_attr(cell, &child.attr)),
                    None => Found::Directory(child.attr),
                })
            }
        }
    }

    pub(super) fn send_pinned_entry(&self, found: Found, call: &Call<'_, ReplyEntry>) {
        let Some(reply) = call.take() else { return };
        match found {
            Found::Handle(attr) => reply_handle(reply, self.root, &attr, self.record_attr(&attr)),
            Found::CellRoot(attr) => reply_cell_root(reply, &attr),
            Found::Directory(attr) => {
                // Only a refresh of the attributes makes the kernel drop a cached ACL.
                let has_acl = attr.flags().has(InodeFlags::ACLS) || self.kernel.had_acl(attr.inode);
                let attr_ttl = if has_acl { Duration::ZERO } else { MAP_TTL };
                reply.entry_with_ttls(&attr_ttl, &MAP_TTL, &self.record_attr(&attr), generation(&attr));
            }
        }
    }

    pub(super) fn send_pinned_attr(&self, attr: Attr, call: &Call<'_, ReplyAttr>) {
        let checked = self.junctions.check_uncovered(&attr);
        call.finish(checked, |reply, ()| reply.attr(&attr_ttl(&attr), &self.record_attr(&attr)));
    }

    pub(super) fn send_pinned_statx(&self, attr: Attr, call: &Call<'_, ReplyStatx>) {
        let checked = self.junctions.check_uncovered(&attr);
        call.finish(checked, |reply, ()| reply.statx(&attr_ttl(&attr), &statx_attr(self.record_attr(&attr))));
    }

    fn record_attr(&self, attr: &Attr) -> fuser::FileAttr {
        self.kernel.record_attr(attr, self.namespace.clock().monotonic());
        file_attr(attr)
    }
}

/// The reported attributes of a cell's root serve only the caller that has asked.
fn attr_ttl(attr: &Attr) -> Duration {
    if is_cell_root(attr.inode) { Duration::ZERO } else { MAP_TTL }
}

/// Returns the answer to a question of `ls -l` that the map cannot answer. At a junction it must not wait.
pub(super) fn unknown<T>(directory: &PinnedDirectory) -> Option<Result<T>> {
    is_cell_root(directory.attr.inode).then(|| Err(FsError::Io.into()))
}

/// Replies to the lookup of a junction.
pub(super) fn reply_cell_root(reply: ReplyEntry, attr: &Attr) {
    reply.entry_with_ttls(&Duration::ZERO, &JUNCTION_TTL, &file_attr(attr), generation(attr));
}

/// Returns an extended attribute of a pinned directory, if the map can tell. It has no value but the access ACL.
pub(super) fn xattr(directory: &PinnedDirectory, name: &[u8], has_acls: bool) -> Option<Result<Bytes>> {
    let attr = &directory.attr;
    match AclKind::of_attribute(name) {
        Some(_) if !has_acls => Some(Err(FsError::NotSupported.into())),
        Some(kind) if !attr.flags().has(kind.flag()) => Some(Err(FsError::NoAttribute.into())),
        Some(AclKind::Access) => Some(Ok(directory.access_acl.clone())),
        Some(AclKind::Default) => unknown(directory),
        None if !attr.bare && name.starts_with(b"security.") => unknown(directory),
        None => attr.bare.then(|| Err(unlabelled(name, FsError::NoAttribute.into()))),
    }
}

/// Returns the names of a pinned directory's extended attributes, if it has none but ACLs.
pub(super) fn xattr_names(directory: &PinnedDirectory, has_acls: bool) -> Option<Vec<Bytes>> {
    let is_set = |kind: &AclKind| has_acls && directory.attr.flags().has(kind.flag());
    let acls = [AclKind::Access, AclKind::Default].into_iter().filter(is_set);
    directory.attr.bare.then(|| acls.map(|kind| Bytes::from_static(kind.attribute())).collect())
}

/// Returns a pinned directory's attributes, as [`Router::query`] asks for them.
pub(super) fn attr(_: &Router, _: &CellMap, directory: &PinnedDirectory, []: [&[u8]; 0]) -> Option<Attr> {
    Some(directory.attr)
}

#[cfg(test)]
mod tests {
    use mooseng_types::InodeId;

    use super::*;
    use crate::fuse::dir::bare_directory;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn outage_lasts_until_a_leader_confirms_the_session() {
        let outage = Outage::default();
        assert!(!outage.continues(CellId::ROOT, 100 * SECOND, 100 * SECOND), "no query has failed");
        outage.begin(CellId::ROOT, 100 * SECOND);
        assert!(outage.continues(CellId::ROOT, 500 * SECOND, 401 * SECOND));
        assert!(!outage.continues(CellId::ROOT, 500 * SECOND, 399 * SECOND));
    }

    #[test]
    fn map_denies_only_attributes_that_it_knows_to_be_absent() {
        let attr = bare_directory(InodeId::ROOT).with_flags(InodeFlags::ACLS);
        let access_acl = Bytes::from_static(b"acl");
        let mut directory = PinnedDirectory { attr, parent: InodeId::ROOT, name: Bytes::new(), access_acl };
        assert_eq!(xattr(&directory, AclKind::Access.attribute(), true).unwrap().unwrap(), "acl");
        assert!(xattr(&directory, AclKind::Default.attribute(), true).is_none());
        assert!(xattr(&directory, b"user.a", true).is_none() && xattr_names(&directory, true).is_none());
        directory.attr.bare = true;
        assert!(xattr(&directory, b"user.a", true).unwrap().unwrap_err().is(FsError::NoAttribute));
        assert_eq!(xattr_names(&directory, true).unwrap().len(), 2);
        assert!(xattr_names(&directory, false).unwrap().is_empty());
    }
}
