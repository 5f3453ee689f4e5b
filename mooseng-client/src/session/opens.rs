//! Which files are open, and what the masters are told of it. Pure.
//!
//! Opens and releases are numbered by one count. The masters keep for each file the number under which it was opened: a
//! release closes only what was opened before it, and a list replaces only what it can know of. So requests on different
//! connections may pass each other, and an open that is under way while a list is made is not lost.
//!
//! A file on which this client has a read lease may be opened without a word to them. They hear of it before it loses its last name: with the answer
//! to [`Forget`](mooseng_protocol::pb::Forget) if somebody else removes that, and in advance if this client does.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::InodeId;

/// Files closed by one release.
const RELEASE_MAX: usize = 256;

#[derive(Debug, Default)]
struct Entry {
    handles: u32,
    /// Opens under way.
    opening: u32,
    /// The masters have it down as open.
    is_told: bool,
    /// They may have.
    may_be_told: bool,
    /// How often somebody else is known to have changed it, and how often that was when it was last looked at.
    changes: u64,
    looked_at: u64,
    /// The kernel drops its pages for the last of these changes, and has got none since.
    has_no_pages: bool,
    /// How often it had been changed when it was last written here.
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
    /// Which.
    pub inodes: Vec<InodeId>,
    /// The number of their release, and which of them the masters may have down as open.
    pub release: Option<(u64, Vec<InodeId>)>,
}

/// Everything that is open, for a new leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenList {
    /// It knows of every open and release up to this number.
    pub as_of: u64,
    /// What is open, or being opened.
    pub inodes: Vec<InodeId>,
}

/// The open files of a client.
#[derive(Debug, Default)]
pub struct OpenFiles {
    last: u64,
    /// Files that are open, or that the masters have, or may have, down as open.
    open: BTreeMap<InodeId, Entry>,
    /// Those among them that no program has open.
    idle: BTreeSet<InodeId>,
    /// Creates under way: which files they open is not known yet.
    creating: BTreeSet<u64>,
    /// Releases that were told since the last list was begun: it may have passed them.
    released_since: bool,
    /// Names that this client is removing.
    removals: u32,
}

impl OpenFiles {
    /// An open begins; returns its number.
    pub fn begin(&mut self, inode: InodeId) -> u64 {
        let entry = self.open.entry(inode).or_default();
        entry.opening += 1;
        entry.may_be_told = true;
        self.idle.remove(&inode);
        self.number()
    }

    /// An open begins of which the masters are not told, if there is a read lease on the file: the caller looks after this. `false` if it has to ask
    /// them, because the file may be losing its last name.
    pub fn begin_untold(&mut self, inode: InodeId) -> bool {
        if self.removals > 0 {
            return false;
        }
        self.open.entry(inode).or_default().opening += 1;
        self.idle.remove(&inode);
        true
    }

    /// Somebody else has changed these files. Returns those that are open without a word to the masters, and the number under which they are told
    /// now.
    pub fn tell(&mut self, inodes: impl IntoIterator<Item = InodeId> + Clone) -> (u64, Vec<InodeId>) {
        for inode in inodes.clone() {
            if let Some(entry) = self.open.get_mut(&inode) {
                entry.changes += 1;
                entry.has_no_pages = entry.handles > 0;
            }
        }
        let untold =
            |inode: &InodeId| self.open.get(inode).is_some_and(|entry| entry.is_open() && !entry.is_told);
        let told: Vec<InodeId> = inodes.into_iter().filter(untold).collect();
        for inode in &told {
            self.open.entry(*inode).or_default().may_be_told = true;
        }
        (self.number(), told)
    }

    /// Read leases were over for a while, so any file may have changed unheard of. Returns those that are open.
    pub fn doubt_all(&mut self) -> Vec<InodeId> {
        self.open.values_mut().for_each(|entry| entry.changes += 1);
        self.open.iter().filter(|(_, entry)| entry.is_open()).map(|(inode, _)| *inode).collect()
    }

    /// Whether a program has any file open.
    #[must_use]
    pub fn is_any_open(&self) -> bool {
        self.open.len() > self.idle.len()
    }

    /// Whether somebody else has changed a file since it was last looked at: then how often that was.
    #[must_use]
    pub fn changes(&self, inode: InodeId) -> Option<u64> {
        self.open.get(&inode).filter(|entry| entry.changes > entry.looked_at).map(|entry| entry.changes)
    }

    /// A program here writes a file. Returns whether somebody else has changed it since the last write.
    pub fn written(&mut self, inode: InodeId) -> bool {
        let is_changed =
            |entry: &mut Entry| std::mem::replace(&mut entry.written_at, entry.changes) < entry.changes;
        self.open.get_mut(&inode).is_some_and(is_changed)
    }

    /// Whether the kernel may have pages of the file from before a change that is learnt of now.
    #[must_use]
    pub fn may_have_pages(&self, inode: InodeId) -> bool {
        self.open.get(&inode).is_none_or(|entry| !entry.has_no_pages)
    }

    /// The kernel is about to get pages of the file.
    pub fn gets_pages(&mut self, inode: InodeId) {
        if let Some(entry) = self.open.get_mut(&inode) {
            entry.has_no_pages = false;
        }
    }

    /// The masters were asked how a file is, after so many changes.
    pub fn looked_at(&mut self, inode: InodeId, changes: u64) {
        if let Some(entry) = self.open.get_mut(&inode) {
            entry.looked_at = entry.looked_at.max(changes);
        }
    }

    /// This client begins to remove a name: that of this file, or of one that is not known. Returns the files that the masters have to hear of
    /// before.
    pub fn begin_removal(&mut self, of: Option<InodeId>) -> Vec<InodeId> {
        self.removals += 1;
        let untold = self
            .open
            .iter()
            .filter(|(inode, entry)| entry.is_open() && !entry.is_told && of.is_none_or(|of| of == **inode));
        untold.map(|(inode, _)| *inode).collect()
    }

    /// The name is removed, or not.
    pub fn end_removal(&mut self) {
        self.removals = self.removals.saturating_sub(1);
    }

    /// A create that opens its file begins; returns its number.
    pub fn begin_create(&mut self) -> u64 {
        let number = self.number();
        self.creating.insert(number);
        number
    }

    /// A create has come to an end; `inode` is what it has made and opened.
    pub fn end_create(&mut self, number: u64, inode: Option<InodeId>) {
        self.creating.remove(&number);
        if let Some(inode) = inode {
            let entry = self.open.entry(inode).or_default();
            entry.handles += 1;
            (entry.is_told, entry.may_be_told) = (true, true);
            self.look(inode);
        }
    }

    fn number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// An open that the masters were told of has come to an end; `open` says whether there is a handle more.
    pub fn end(&mut self, inode: InodeId, open: bool) {
        self.open.entry(inode).or_default().is_told |= open;
        self.end_untold(inode, open);
    }

    /// The same of one that they were not told of.
    pub fn end_untold(&mut self, inode: InodeId, open: bool) {
        let entry = self.open.entry(inode).or_default();
        entry.opening = entry.opening.saturating_sub(1);
        entry.handles += u32::from(open);
        self.look(inode);
    }

    /// A handle is closed.
    pub fn closed(&mut self, inode: InodeId) {
        if let Some(entry) = self.open.get_mut(&inode) {
            entry.handles = entry.handles.saturating_sub(1);
        }
        self.look(inode);
    }

    fn look(&mut self, inode: InodeId) {
        if self.is_known(inode) && !self.is_open(inode) {
            self.idle.insert(inode);
        } else {
            self.idle.remove(&inode);
        }
    }

    /// How many files no program has open and the masters do not know it.
    #[must_use]
    pub fn idle(&self) -> usize {
        self.idle.len()
    }

    /// Whether a program has the file open, or is about to.
    #[must_use]
    pub fn is_open(&self, inode: InodeId) -> bool {
        self.open.get(&inode).is_some_and(Entry::is_open)
    }

    /// Whether it is open, or the masters may have it down as open.
    #[must_use]
    pub fn is_known(&self, inode: InodeId) -> bool {
        self.open.contains_key(&inode)
    }

    /// Files that no program has open and that `may_go` lets go; `None` if there are none.
    pub fn take_closed(&mut self, may_go: impl Fn(InodeId) -> bool) -> Option<Closed> {
        let going: Vec<InodeId> =
            self.idle.iter().copied().filter(|inode| may_go(*inode)).take(RELEASE_MAX).collect();
        if going.is_empty() {
            return None;
        }
        let mut told = Vec::new();
        for inode in &going {
            self.idle.remove(inode);
            if self.open.remove(inode).is_some_and(|entry| entry.may_be_told) {
                told.push(*inode);
            }
        }
        self.released_since |= !told.is_empty();
        let release = (!told.is_empty()).then(|| (self.number(), told));
        Some(Closed { inodes: going, release })
    }

    /// Everything that is open, for a new leader.
    pub fn list(&mut self) -> OpenList {
        self.released_since = false;
        self.open.values_mut().for_each(|entry| entry.may_be_told = true);
        let as_of = self.creating.first().map_or(self.last, |first| first - 1);
        OpenList { as_of, inodes: self.open.keys().copied().collect() }
    }

    /// Whether a file is open under a read lease alone. The masters keep it for a lapsed session only if they know of it.
    #[must_use]
    pub fn has_unlisted(&self) -> bool {
        self.open.values().any(|entry| entry.is_open() && !entry.may_be_told)
    }

    /// Whether the last list that was told is still right. A release that passed it may have been undone by it.
    #[must_use]
    pub fn list_holds(&self) -> bool {
        !self.released_since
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
    fn a_list_names_what_is_being_opened_and_says_how_far_it_knows() {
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
    fn a_list_says_nothing_of_a_create_that_is_under_way() {
        let mut files = OpenFiles::default();
        files.begin(inode(5));
        let number = files.begin_create();
        files.begin(inode(6));
        assert!(files.list().as_of < number);
        files.end_create(number, Some(inode(7)));
        assert!(files.is_open(inode(7)) && files.list().as_of > number);
    }

    #[test]
    fn what_is_opened_without_a_word_is_told_before_it_may_lose_its_last_name() {
        let mut files = OpenFiles::default();
        for raw in [5, 6] {
            assert!(files.begin_untold(inode(raw)));
            files.end_untold(inode(raw), true);
        }
        files.begin(inode(7));
        files.end(inode(7), true);
        assert_eq!(files.tell([5, 7, 8].map(inode)).1, [inode(5)]);
        assert_eq!(files.begin_removal(Some(inode(6))), [inode(6)]);
        assert!(!files.begin_untold(inode(6)), "the name is going");
        assert_eq!(files.begin_removal(None), [5, 6].map(inode), "nobody knows whether they have heard");
        files.begin(inode(6));
        files.end(inode(6), false);
        (0..2).for_each(|_| files.end_removal());
        assert!(files.begin_untold(inode(9)));
        files.end_untold(inode(9), false);
        assert_eq!(files.take_closed(|_| true), Some(Closed { inodes: vec![inode(9)], release: None }));
    }

    #[test]
    fn a_file_that_others_have_changed_is_looked_at_again_also_if_they_do_so_meanwhile() {
        let mut files = OpenFiles::default();
        files.begin(inode(5));
        files.end(inode(5), true);
        assert_eq!(files.changes(inode(5)), None);
        files.tell([5, 6].map(inode));
        let before = files.changes(inode(5)).unwrap();
        files.tell([inode(5)]);
        files.looked_at(inode(5), before);
        let now = files.changes(inode(5)).unwrap();
        files.looked_at(inode(5), now);
        assert_eq!((files.changes(inode(5)), files.changes(inode(6))), (None, None));
    }

    /// What the masters do with the numbers.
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
        fn whatever_order_requests_arrive_in_nothing_that_is_open_counts_as_closed(
            steps in proptest::collection::vec((0u8..4, 1u64..4, any::<prop::sample::Index>()), 1..80)
        ) {
            let mut files = OpenFiles::default();
            let mut masters = Masters::default();
            let mut under_way: Vec<Message> = Vec::new();
            let mut handles: BTreeMap<InodeId, u32> = BTreeMap::new();
            for (what, which, index) in steps {
                match what {
                    0 => under_way.push(Message::Open(inode(which), files.begin(inode(which)))),
                    1 if handles.get(&inode(which)).copied().unwrap_or(0) > 0 => {
                        *handles.entry(inode(which)).or_default() -= 1;
                        files.closed(inode(which));
                        let closed = files.take_closed(|_| true);
                        if let Some((number, inodes)) = closed.and_then(|closed| closed.release) {
                            under_way.push(Message::Release(inodes, number));
                        }
                    }
                    2 => under_way.push(Message::List(files.list())),
                    _ if !under_way.is_empty() => {
                        let message = under_way.swap_remove(index.index(under_way.len()));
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
