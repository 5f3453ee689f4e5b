//! Tracks open files and their reporting to the masters. Pure.
//!
//! A *release* tells the masters that files are closed, and a *list* tells a new leader all files that are open.
//!
//! Opens and releases share one counter. The masters keep for each file the number under which it was opened: a release
//! closes only earlier opens, and a list replaces only the opens that it covers. Requests on different connections may
//! therefore be reordered, and an open in flight while a list is built is not lost.
//!
//! A file under a read lease may be opened without a request. The open is reported before the file loses its last name:
//! in the reply to [`Forget`](mooseng_protocol::pb::Forget) if another client removes the name, and in advance if this
//! client does.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{InodeId, invariant};

use crate::ClientError;

/// Files closed by one release.
const RELEASE_MAX: usize = 256;

#[derive(Debug, Default)]
struct Entry {
    handles: u32,
    /// Opens in progress.
    opening: u32,
    /// Those of them that send no request.
    opening_locally: u32,
    /// Whether the masters record the file as open.
    is_reported: bool,
    /// Whether the masters may record it as open.
    may_be_reported: bool,
    /// The number of known changes by other clients, and its value at the last revalidation.
    changes: u64,
    revalidated: u64,
    /// The change count at which a recall made the kernel drop the file's pages; `None` if it may have pages.
    no_pages_since: Option<u64>,
    /// The leader pushes the ranges of further commits.
    is_watched: bool,
    /// The change count at the last local write.
    written_at: u64,
}

impl Entry {
    fn is_open(&self) -> bool {
        self.handles > 0 || self.opening > 0
    }
}

/// Files that no program has open any more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Closed {
    /// The files.
    pub inodes: Vec<InodeId>,
    /// The number of their release, and those that the masters may record as open.
    pub release: Option<(u64, Vec<InodeId>)>,
}

/// All open files, for a new leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenList {
    /// The list covers every open and release up to this number.
    pub as_of: u64,
    /// The files that are open or being opened.
    pub inodes: Vec<InodeId>,
}

/// The open files of a client.
#[derive(Debug, Default)]
pub struct OpenFiles {
    /// The last number given to an open or a release.
    last: u64,
    /// Files that are open, or that the masters may record as open.
    open: BTreeMap<InodeId, Entry>,
    /// Those among them that no program has open.
    idle: BTreeSet<InodeId>,
    /// Creates in progress, whose files are not known yet.
    creating: BTreeSet<u64>,
    /// Whether a release was sent since the last list was started; the two may have been reordered.
    released_since: bool,
    /// The number of removals in progress.
    removals: u32,
    /// The number of lists taken so far.
    lists: u64,
    /// Whether a file was opened without a read lease, which must be requested.
    has_unleased: bool,
}

impl OpenFiles {
    /// Returns a table whose numbers follow `last`.
    pub(crate) fn after(last: u64) -> Self {
        Self { last, ..Self::default() }
    }

    /// Starts an open and returns its number.
    pub fn begin(&mut self, inode: InodeId) -> u64 {
        let entry = self.open.entry(inode).or_default();
        entry.opening += 1;
        entry.may_be_reported = true;
        self.idle.remove(&inode);
        self.number()
    }

    /// Starts an open without a request; the caller then checks for a read lease. Returns `false` if the masters must
    /// be asked, because the file may be losing its last name.
    pub fn begin_local(&mut self, inode: InodeId) -> bool {
        if self.removals > 0 {
            return false;
        }
        let entry = self.open.entry(inode).or_default();
        entry.opening += 1;
        entry.opening_locally += 1;
        self.idle.remove(&inode);
        true
    }

    /// Records another client's change of these files. Returns those with unreported opens, and the number under which
    /// they are reported now.
    pub fn recalled(&mut self, inodes: impl IntoIterator<Item = InodeId> + Clone) -> (u64, Vec<InodeId>) {
        for inode in inodes.clone() {
            if let Some(entry) = self.open.get_mut(&inode) {
                entry.changes += 1;
                entry.no_pages_since = (entry.handles > 0).then_some(entry.changes);
                entry.is_watched = false;
            }
        }
        let unreported =
            |inode: &InodeId| self.open.get(inode).is_some_and(|entry| entry.is_open() && !entry.is_reported);
        let reported: Vec<InodeId> = inodes.into_iter().filter(unreported).collect();
        for inode in &reported {
            self.open.entry(*inode).or_default().may_be_reported = true;
        }
        (self.number(), reported)
    }

    /// Marks a file as possibly changed.
    pub(crate) fn mark_stale(&mut self, inode: InodeId) {
        self.open.entry(inode).and_modify(|entry| entry.changes += 1);
    }

    /// Records an open without a read lease. The masters report no change of that file until it is revalidated.
    pub(crate) fn mark_unleased(&mut self, inode: InodeId) {
        self.mark_stale(inode);
        self.has_unleased = true;
    }

    /// Whether there was such an open since the last call.
    pub(crate) fn take_unleased(&mut self) -> bool {
        std::mem::take(&mut self.has_unleased)
    }

    /// Marks all files as possibly changed after a gap in the read leases. Returns the open ones.
    pub fn mark_all_stale(&mut self) -> Vec<InodeId> {
        for entry in self.open.values_mut() {
            entry.changes += 1;
            entry.is_watched = false;
        }
        self.open.iter().filter(|(_, entry)| entry.is_open()).map(|(inode, _)| *inode).collect()
    }

    /// Records that the kernel keeps pages of a recalled file, because the leader goes on pushing its changes.
    pub(crate) fn watch(&mut self, inode: InodeId) {
        if let Some(entry) = self.open.get_mut(&inode) {
            entry.is_watched = true;
            entry.no_pages_since = None;
        }
    }

    pub(crate) fn is_watched(&self, inode: InodeId) -> bool {
        self.open.get(&inode).is_some_and(|entry| entry.is_watched)
    }

    /// Whether a program has any file open.
    #[must_use]
    pub fn is_any_open(&self) -> bool {
        self.open.len() > self.idle.len()
    }

    /// Returns the change count if another client has changed the file since its last revalidation.
    #[must_use]
    pub fn changes(&self, inode: InodeId) -> Option<u64> {
        self.open.get(&inode).filter(|entry| entry.changes > entry.revalidated).map(|entry| entry.changes)
    }

    /// Records a local write. Returns whether another client has changed the file since the last one.
    pub fn written(&mut self, inode: InodeId) -> bool {
        let Some(entry) = self.open.get_mut(&inode) else { return false };
        let is_changed = entry.written_at < entry.changes;
        entry.written_at = entry.changes;
        is_changed
    }

    /// Whether the kernel may have pages from before a newly observed change.
    #[must_use]
    pub fn may_have_pages(&self, inode: InodeId) -> bool {
        self.open.get(&inode).is_none_or(|entry| entry.no_pages_since.is_none())
    }

    /// Records that the kernel is about to get pages of the file.
    pub fn gets_pages(&mut self, inode: InodeId) {
        self.gets_pages_as_of(inode, u64::MAX);
    }

    /// The same for a call that began at this change count. A later recall drops that call's pages too.
    pub(crate) fn gets_pages_as_of(&mut self, inode: InodeId, changes: u64) {
        if let Some(entry) = self.open.get_mut(&inode)
            && entry.no_pages_since.is_some_and(|since| since <= changes)
        {
            entry.no_pages_since = None;
        }
    }

    /// Records a revalidation at this change count.
    pub fn revalidated(&mut self, inode: InodeId, changes: u64) {
        if let Some(entry) = self.open.get_mut(&inode) {
            entry.revalidated = entry.revalidated.max(changes);
        }
    }

    /// Starts removing a name of this file, or of an unknown one. Returns the files whose opens must be reported first.
    pub fn begin_removal(&mut self, of: Option<InodeId>) -> Vec<InodeId> {
        self.removals += 1;
        let unreported = self.open.iter().filter(|(inode, entry)| {
            // An open that is at the masters may wait for chunkservers, and must not hold up the removal of other files.
            let is_local = entry.handles > 0 || entry.opening_locally > 0;
            entry.is_open() && !entry.is_reported && of.map_or(is_local, |of| of == **inode)
        });
        unreported.map(|(inode, _)| *inode).collect()
    }

    /// Ends a removal, whether or not it succeeded.
    pub fn end_removal(&mut self) {
        self.removals = self.removals.saturating_sub(1);
    }

    /// Starts a create that opens its file, and returns its number.
    pub fn begin_create(&mut self) -> u64 {
        let number = self.number();
        self.creating.insert(number);
        number
    }

    /// Ends a create; `inode` is the file that it created and opened.
    pub fn end_create(&mut self, number: u64, inode: Option<InodeId>) {
        self.creating.remove(&number);
        if let Some(inode) = inode {
            let entry = self.open.entry(inode).or_default();
            entry.handles += 1;
            entry.is_reported = true;
            entry.may_be_reported = true;
            self.update_idle(inode);
        }
    }

    fn number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Ends an open that was sent to the masters; `open` is set if it added a handle.
    pub fn end(&mut self, inode: InodeId, open: bool) {
        self.open.entry(inode).or_default().is_reported |= open;
        self.end_opening(inode, open);
    }

    /// Ends an open that only reported local opens before a removal. After an error, the name must stay.
    #[doc(hidden)]
    pub fn end_report<T>(
        &mut self,
        inode: InodeId,
        reply: Result<T, ClientError>,
    ) -> Result<(), ClientError> {
        self.end(inode, reply.is_ok());
        match reply {
            // `end` has counted a handle, but this request opened none.
            Ok(_) => self.closed(inode),
            // Another client has removed it, or this client may not open it, so there is nothing to preserve.
            Err(ClientError::Refused(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Ends an open that was not sent to the masters.
    pub fn end_local(&mut self, inode: InodeId, open: bool) {
        self.open
            .entry(inode)
            .and_modify(|entry| entry.opening_locally = entry.opening_locally.saturating_sub(1));
        self.end_opening(inode, open);
    }

    fn end_opening(&mut self, inode: InodeId, open: bool) {
        let entry = self.open.entry(inode).or_default();
        entry.opening = entry.opening.saturating_sub(1);
        entry.handles += u32::from(open);
        self.update_idle(inode);
    }

    /// Records that a handle was closed.
    pub fn closed(&mut self, inode: InodeId) {
        if let Some(entry) = self.open.get_mut(&inode) {
            entry.handles = entry.handles.saturating_sub(1);
        }
        self.update_idle(inode);
    }

    fn update_idle(&mut self, inode: InodeId) {
        if self.is_known(inode) && !self.is_open(inode) {
            self.idle.insert(inode);
        } else {
            self.idle.remove(&inode);
        }
    }

    /// Returns the number of closed files not yet reported to the masters.
    #[must_use]
    pub fn idle(&self) -> usize {
        self.idle.len()
    }

    /// Whether a program has the file open, or is about to.
    #[must_use]
    pub fn is_open(&self, inode: InodeId) -> bool {
        self.open.get(&inode).is_some_and(Entry::is_open)
    }

    /// Whether the file is open, or the masters may record it as open.
    #[must_use]
    pub fn is_known(&self, inode: InodeId) -> bool {
        self.open.contains_key(&inode)
    }

    /// Takes the closed files that `may_go` allows; `None` if there are none.
    pub fn take_closed(&mut self, may_go: impl Fn(InodeId) -> bool) -> Option<Closed> {
        self.debug_validate();
        let closing: Vec<InodeId> =
            self.idle.iter().copied().filter(|inode| may_go(*inode)).take(RELEASE_MAX).collect();
        if closing.is_empty() {
            return None;
        }
        let mut reported = Vec::new();
        for inode in &closing {
            self.idle.remove(inode);
            if self.open.remove(inode).is_some_and(|entry| entry.may_be_reported) {
                reported.push(*inode);
            }
        }
        self.released_since |= !reported.is_empty();
        let release = (!reported.is_empty()).then(|| (self.number(), reported));
        Some(Closed { inodes: closing, release })
    }

    /// Lists all open files, for a new leader.
    pub fn list(&mut self) -> OpenList {
        self.released_since = false;
        self.lists += 1;
        for entry in self.open.values_mut() {
            entry.may_be_reported = true;
        }
        // The list lacks the file of a create in progress, so it must not cover the number of that create.
        let as_of = self.creating.first().map_or(self.last, |first| first - 1);
        OpenList { as_of, inodes: self.open.keys().copied().collect() }
    }

    /// Returns how many lists have been taken.
    pub(crate) fn lists(&self) -> u64 {
        self.lists
    }

    /// Whether a file is open under a read lease alone. The masters keep it for a lapsed session only if they know of
    /// it.
    #[must_use]
    pub fn has_unlisted(&self) -> bool {
        self.open.values().any(|entry| entry.is_open() && !entry.may_be_reported)
    }

    /// Whether the last list sent is still valid. It may have undone a release that overtook it.
    #[must_use]
    pub fn list_holds(&self) -> bool {
        !self.released_since
    }
}

impl Validate for OpenFiles {
    fn validate(&self) -> Result<(), Violation> {
        for inode in self.idle.iter().take(RELEASE_MAX) {
            invariant!(
                self.is_known(*inode) && !self.is_open(*inode),
                "{inode} is due for release, but not closed"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn inode(raw: u64) -> InodeId {
        InodeId::from_raw(raw)
    }

    #[test]
    fn removal_of_an_unknown_file_does_not_wait_for_opens_at_the_masters() {
        let mut files = OpenFiles::default();
        let [asked, local] = [7, 8].map(InodeId::from_raw);
        files.begin(asked);
        files.begin_local(local);
        assert_eq!((files.begin_removal(None), files.begin_removal(Some(asked))), (vec![local], vec![asked]));
    }

    #[test]
    fn read_that_a_recall_overtakes_leaves_no_pages() {
        let mut files = OpenFiles::default();
        let file = inode(5);
        files.begin(file);
        files.end(file, true);
        let [first, second] = [(); 2].map(|()| {
            files.recalled([file]);
            files.changes(file).unwrap()
        });
        files.gets_pages_as_of(file, first);
        assert!(!files.may_have_pages(file));
        files.mark_stale(file);
        files.gets_pages_as_of(file, second);
        assert!(files.may_have_pages(file), "only a recall drops pages");
    }

    #[test]
    fn list_includes_opens_in_progress() {
        let mut files = OpenFiles::default();
        let number = files.begin(inode(5));
        let list = files.list();
        assert_eq!(list, OpenList { as_of: number, inodes: vec![inode(5)] });
        files.end(inode(5), true);
        files.closed(inode(5));
        assert!(files.take_closed(|_| false).is_none());
        let (release, closed) = files.take_closed(|_| true).unwrap().release.unwrap();
        assert!(release > number && closed == [inode(5)]);
        assert!(!files.list_holds(), "the list may have passed the release");
        assert!(files.list().inodes.is_empty() && files.list_holds());
    }

    #[test]
    fn list_excludes_creates_in_progress() {
        let mut files = OpenFiles::default();
        files.begin(inode(5));
        let number = files.begin_create();
        files.begin(inode(6));
        assert!(files.list().as_of < number);
        files.end_create(number, Some(inode(7)));
        assert!(files.is_open(inode(7)) && files.list().as_of > number);
    }

    #[test]
    fn local_open_is_reported_before_last_unlink() {
        let mut files = OpenFiles::default();
        for raw in [5, 6] {
            assert!(files.begin_local(inode(raw)));
            files.end_local(inode(raw), true);
        }
        files.begin(inode(7));
        files.end(inode(7), true);
        assert_eq!(files.recalled([5, 7, 8].map(inode)).1, [inode(5)]);
        assert_eq!(files.begin_removal(Some(inode(6))), [inode(6)]);
        assert!(!files.begin_local(inode(6)), "the name is being removed");
        assert_eq!(
            files.begin_removal(None),
            [5, 6].map(inode),
            "the masters may not have received the report"
        );
        files.begin(inode(6));
        files.end(inode(6), false);
        for _ in 0..2 {
            files.end_removal();
        }
        assert!(files.begin_local(inode(9)));
        files.end_local(inode(9), false);
        assert_eq!(files.take_closed(|_| true), Some(Closed { inodes: vec![inode(9)], release: None }));
    }

    #[test]
    fn remote_change_during_revalidation_needs_another() {
        let mut files = OpenFiles::default();
        files.begin(inode(5));
        files.end(inode(5), true);
        assert_eq!(files.changes(inode(5)), None);
        files.recalled([5, 6].map(inode));
        let before = files.changes(inode(5)).unwrap();
        files.recalled([inode(5)]);
        files.revalidated(inode(5), before);
        let now = files.changes(inode(5)).unwrap();
        files.revalidated(inode(5), now);
        assert_eq!((files.changes(inode(5)), files.changes(inode(6))), (None, None));
    }

    /// A model of how the masters use the numbers.
    #[derive(Default)]
    struct Masters {
        open: BTreeMap<InodeId, u64>,
    }

    #[derive(Debug, Clone)]
    enum Message {
        Open(InodeId, u64),
        Release(Vec<InodeId>, u64),
        List(OpenList),
    }

    impl Masters {
        fn take(&mut self, message: Message) {
            match message {
                Message::Open(inode, number) => {
                    let known = self.open.entry(inode).or_default();
                    *known = (*known).max(number);
                }
                Message::Release(inodes, number) => {
                    self.open.retain(|inode, opened| !inodes.contains(inode) || *opened > number);
                }
                Message::List(list) => {
                    self.open.retain(|_, opened| *opened > list.as_of);
                    for inode in list.inodes {
                        self.open.entry(inode).or_insert(list.as_of);
                    }
                }
            }
        }
    }

    proptest! {
        #[test]
        fn reordered_requests_never_close_open_file(
            steps in proptest::collection::vec((0u8..4, 1u64..4, any::<prop::sample::Index>()), 1..80)
        ) {
            let mut files = OpenFiles::default();
            let mut masters = Masters::default();
            let mut in_flight: Vec<Message> = Vec::new();
            let mut handles: BTreeMap<InodeId, u32> = BTreeMap::new();
            for (what, which, index) in steps {
                match what {
                    0 => in_flight.push(Message::Open(inode(which), files.begin(inode(which)))),
                    1 if handles.get(&inode(which)).copied().unwrap_or(0) > 0 => {
                        *handles.entry(inode(which)).or_default() -= 1;
                        files.closed(inode(which));
                        let closed = files.take_closed(|_| true);
                        if let Some((number, inodes)) = closed.and_then(|closed| closed.release) {
                            in_flight.push(Message::Release(inodes, number));
                        }
                    }
                    2 => in_flight.push(Message::List(files.list())),
                    _ if !in_flight.is_empty() => {
                        let message = in_flight.swap_remove(index.index(in_flight.len()));
                        masters.take(message.clone());
                        if let Message::Open(inode, _) = message {
                            files.end(inode, true);
                            *handles.entry(inode).or_default() += 1;
                        }
                    }
                    _ => {}
                }
                for (inode, count) in &handles {
                    prop_assert!(*count == 0 || masters.open.contains_key(inode), "{inode} counts as closed");
                }
            }
        }
    }
}
