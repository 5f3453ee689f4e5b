//! Checks that a delegated namespace operation has the same result on the client and on the masters.
#![expect(clippy::unwrap_used, reason = "a test's panic is its verdict")]

use std::sync::Arc;
use std::time::Duration;

use mooseng_client::cache::{AppliedOp, AttrReply, MetaCache, OpTime, PostOpAttrs, RequestStamp, Target};
use mooseng_meta::{
    AttrCommand, ClusterCommand, Command, DelegatedOp, Entry, MemoryStore, MetaState, NameCommand,
    RenameMode, Response,
};
use mooseng_types::{
    Attr, CellId, ClusterId, FileKind, FileName, FormatVersion, InodeId, NewObject, SetAttr, SetTime, TimeNs,
};
use proptest::prelude::*;

const TERM: Duration = Duration::from_secs(2);
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// The masters' state and the cache of a client that holds a directory delegation.
struct Fixture {
    state: MetaState,
    cache: MetaCache,
    count: u64,
    next: u64,
    directories: Vec<InodeId>,
}

fn name(which: usize) -> FileName {
    FileName::parse(NAMES[which % NAMES.len()].as_bytes()).unwrap()
}

fn create(parent: InodeId, name: &FileName, new: &NewObject) -> Command {
    let NewObject { kind, mode, uid, gid, rdev, .. } = *new;
    let (name, target) = (name.clone(), bytes::Bytes::new());
    NameCommand::Create { parent, name, kind, mode, umasked: 0, uid, gid, rdev, target }.into()
}

fn new(kind: FileKind, mode: u16) -> NewObject {
    NewObject { kind, mode, uid: 5, gid: 6, rdev: 0, target_bytes: 0 }
}

impl Fixture {
    fn new(mode: u16) -> Self {
        let state = MetaState::open(Arc::new(MemoryStore::new()), CellId::ROOT).unwrap();
        let mut fixture = Self { state, cache: MetaCache::new(TERM), count: 0, next: 0, directories: vec![] };
        fixture
            .apply(ClusterCommand::Bootstrap { cluster: ClusterId::from_bytes([7; 16]), copies: 2 }.into());
        fixture.apply(ClusterCommand::RaiseLevel { level: FormatVersion::DELEGATED_OPS }.into());
        let Response::Inodes(first) = fixture.apply(ClusterCommand::ReserveInodes.into()) else { panic!() };
        fixture.next = first.raw();
        let begun = fixture.when().asked;
        assert!(!fixture.cache.renewed(fixture.cache.epoch(), Duration::ZERO, Some(TERM), begun.stamp));
        let begun = fixture.when().asked;
        let made = fixture.apply(create(InodeId::ROOT, &name(0), &new(FileKind::Directory, mode)));
        let Response::Attr(attr) = made else { panic!("{made:?}") };
        let left = PostOpAttrs {
            attrs: vec![fixture.state.namespace().getattr(InodeId::ROOT).unwrap()],
            others: vec![],
            delegated: true,
        };
        let reply_attr = AttrReply { attr, leased: true, delegated: true };
        let now = fixture.when().asked;
        let names = vec![(InodeId::ROOT, "a".into(), Target::To(attr.inode))];
        fixture.cache.names_changed(names, &left, Some(&reply_attr), begun, now.stamp, now.at);
        fixture.cache.mark_empty(attr.inode);
        fixture.directories.push(attr.inode);
        fixture
    }

    fn when(&mut self) -> OpTime {
        self.count += 1;
        let asked = RequestStamp { stamp: 2 * self.count, at: Duration::from_millis(1) };
        OpTime { asked, wall: TimeNs::from_raw(1000 + (self.count / 3) as i64) }
    }

    fn apply(&mut self, command: Command) -> Response {
        self.count += 1;
        let entry = Entry { stamp: TimeNs::from_raw(1000), request: None, command };
        self.state.apply(self.state.applied_index() + 1, &entry)
    }

    fn own(&mut self, change: Command, AppliedOp { inode, replaced, made }: AppliedOp) -> Response {
        self.apply(DelegatedOp::new(change, (inode, replaced), made).unwrap().into())
    }

    fn step(&mut self, (what, which, from, to, mode): (u8, usize, usize, usize, u16)) -> bool {
        let parent = self.directories[which % self.directories.len()];
        let (when, place, target) = (self.when(), name(from), name(to));
        match what {
            0..=3 => {
                let kind = if what == 0 { FileKind::Directory } else { FileKind::File };
                let (new, inode) = (new(kind, mode), InodeId::from_raw(self.next));
                let Some(attr) = self.cache.make((parent, &place), &new, inode, when) else { return false };
                self.next += 1;
                let done = AppliedOp { inode, replaced: None, made: attr.ctime };
                assert_eq!(self.own(create(parent, &place, &new), done), Response::Attr(attr));
                if kind == FileKind::Directory {
                    self.directories.push(inode);
                }
            }
            4..=5 => {
                let is_directory = what == 4;
                let Some(done) = self.cache.remove_name((parent, &place), is_directory, when) else {
                    return false;
                };
                let change = match is_directory {
                    true => NameCommand::Rmdir { parent, name: place },
                    false => NameCommand::Unlink { parent, name: place },
                };
                assert_eq!(self.own(change.into(), done), Response::Done);
            }
            6..=7 => {
                let other = self.directories[to % self.directories.len()];
                let places = ((parent, &place), (other, &target));
                let Some(done) = self.cache.move_name(places.0, places.1, what == 6, when) else {
                    return false;
                };
                let (new_parent, new_name, mode) = (other, target, RenameMode::Replace);
                let change = NameCommand::Rename { parent, name: place, new_parent, new_name, mode };
                assert_eq!(self.own(change.into(), done), Response::Done);
            }
            _ => {
                let Ok(Attr { inode, .. }) = self.state.namespace().lookup(parent, &place) else {
                    return false;
                };
                let mtime = Some(SetTime::At(TimeNs::from_raw(mode.into())));
                let change = SetAttr { mode: Some(mode | 0o777), mtime, ..SetAttr::default() };
                let Some((attr, _)) = self.cache.set_attributes(inode, &change, when) else { return false };
                let set = AttrCommand::SetAttr { inode, change, session: None };
                let done = AppliedOp { inode, replaced: None, made: attr.ctime };
                assert_eq!(self.own(set.into(), done), Response::Attr(attr));
            }
        }
        true
    }

    /// Asserts that the client's cache matches the masters' state.
    fn compare(&mut self) {
        let now = Duration::from_millis(1);
        for directory in self.directories.clone() {
            let known = self.cache.attr(directory, now).map(|known| known.attr);
            assert_eq!(known, self.state.namespace().getattr(directory).ok());
            for which in 0..NAMES.len() {
                let there = self.state.namespace().lookup(directory, &name(which)).ok();
                let known = match self.cache.lookup(directory, name(which).as_bytes(), now) {
                    mooseng_client::cache::LookupResult::Found(known) => Some(known.attr),
                    mooseng_client::cache::LookupResult::Absent => None,
                    mooseng_client::cache::LookupResult::Unknown => panic!("{directory} is not known"),
                };
                assert_eq!(known, there);
            }
        }
    }
}

proptest! {
    #[test]
    fn delegated_operations_match_the_masters(
        mode in 0u16..0o7777,
        steps in proptest::collection::vec((0u8..10, any::<usize>(), any::<usize>(), any::<usize>(), 0u16..0o7777), 1..120)
    ) {
        let mut fixture = Fixture::new(mode);
        let made = steps.into_iter().filter(|step| fixture.step(*step)).count();
        fixture.compare();
        prop_assert!(made > 0 || fixture.directories.len() == 1);
    }
}
