//! Checks that entries under kernel leases are never stale, with a model kernel while this client and others change
//! names.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

/// Higher inode numbers are files.
const DIRS: [u64; 2] = [1, 2];
const NAMES: [&str; 3] = ["a", "b", "c"];
/// A time of day at which all directories are quiet.
const MUCH_LATER: TimeNs = TimeNs::from_raw(i64::MAX);

#[derive(Clone, Copy, Debug)]
enum Op {
    /// A program looks up a name.
    Lookup(usize),
    /// A program lists a directory.
    List(usize),
    /// A program here moves a name to another place.
    Move(usize, usize),
    /// A program here removes a name.
    Remove(usize),
    /// Another client puts a new file there; the masters push the name, or recall the directory.
    Replace(usize, bool),
    /// Another client changes the attributes of what is there.
    Change(usize),
    /// A keep-alive reaches the masters, or time passes without one.
    Renew,
    Pass(u64),
    GiveUp,
}

fn op() -> impl Strategy<Value = Op> {
    let place = || 0..DIRS.len() * NAMES.len();
    prop_oneof![
        6 => place().prop_map(Op::Lookup),
        2 => (0..DIRS.len()).prop_map(Op::List),
        2 => (place(), place()).prop_map(|(from, to)| Op::Move(from, to)),
        1 => place().prop_map(Op::Remove),
        2 => (place(), any::<bool>()).prop_map(|(at, is_pushed)| Op::Replace(at, is_pushed)),
        1 => place().prop_map(Op::Change),
        3 => Just(Op::Renew),
        3 => (1_u64..1500).prop_map(Op::Pass),
        1 => Just(Op::GiveUp),
    ]
}

fn place(number: usize) -> (u64, &'static str) {
    (DIRS[number / NAMES.len()], NAMES[number % NAMES.len()])
}

fn in_directory(place: (u64, &'static str), target: Target) -> Dentry {
    (InodeId::from_raw(place.0), place.1.into(), target)
}

/// Maps names to inodes.
type Names = BTreeMap<(u64, &'static str), u64>;

struct World {
    test: Test,
    /// The masters' state.
    names: Names,
    attrs: BTreeMap<u64, Attr>,
    next: u64,
    /// Another client made a change without waiting for this one.
    missed: bool,
    /// What the kernel caches under kernel leases.
    kernel_names: BTreeMap<(u64, String), u64>,
    kernel_attrs: BTreeMap<u64, Attr>,
    kernel_lists: BTreeMap<u64, Names>,
    kernel_absent: BTreeSet<(u64, String)>,
}

impl World {
    fn new() -> Self {
        Self {
            test: Test::leasing(),
            names: BTreeMap::new(),
            attrs: DIRS.iter().map(|dir| (*dir, reply(*dir, 2, true).attr)).collect(),
            next: 100,
            missed: false,
            kernel_names: BTreeMap::new(),
            kernel_attrs: BTreeMap::new(),
            kernel_lists: BTreeMap::new(),
            kernel_absent: BTreeSet::new(),
        }
    }

    fn bump(&mut self, inodes: &[u64]) {
        for inode in inodes {
            let attr = self.attrs.get_mut(inode).unwrap();
            attr.ctime = TimeNs::from_raw(attr.ctime.raw() + 1);
        }
    }

    /// Applies another client's change.
    fn apply_invalidation(&mut self, inode: u64, names: Option<&[Bytes]>) {
        self.bump(&[inode]);
        if self.test.cache.are_leased(self.test.now) {
            let (change, now) = (Invalidation { inode: InodeId::from_raw(inode), names }, self.test.stamp());
            self.test.cache.apply_invalidation(change, now.stamp, now.at);
        } else {
            self.missed = true;
        }
    }

    fn kernel_lookup(&mut self, at: (u64, &'static str)) {
        let (dir, key) = (InodeId::from_raw(at.0), (at.0, at.1.to_owned()));
        let Some(&inode) = self.names.get(&at) else {
            if self.test.cache.lookup(dir, at.1.as_bytes(), self.test.now) != LookupResult::Absent {
                let requested_at = self.test.stamp();
                self.test.insert_name(in_directory(at, Target::Nowhere), true, requested_at);
            }
            let requested_at = self.test.stamp();
            self.test.insert_attr(
                &AttrReply { attr: self.attrs[&at.0], leased: true, delegated: false },
                requested_at,
            );
            if self.test.cache.kernel_lease_negative(dir, at.1.as_bytes(), self.test.now, MUCH_LATER) {
                self.kernel_absent.insert(key);
            }
            return;
        };
        let known = match self.test.cache.lookup(dir, at.1.as_bytes(), self.test.now) {
            LookupResult::Found(known) => known.attr,
            _ => {
                let requested_at = self.test.stamp();
                let attr = self.attrs[&inode];
                self.test.insert_name(in_directory(at, Target::To(attr.inode)), true, requested_at);
                self.test.insert_attr(&AttrReply { attr, leased: true, delegated: false }, requested_at);
                attr
            }
        };
        let reply = self.test.cache.kernel_lease(&known, Some((dir, at.1.as_bytes())), self.test.now);
        if reply.name {
            self.kernel_names.insert(key, known.inode.raw());
        } else {
            self.kernel_names.remove(&key);
        }
        if reply.attributes || reply.attributes_briefly {
            self.kernel_attrs.insert(known.inode.raw(), known);
        } else {
            self.kernel_attrs.remove(&known.inode.raw());
        }
    }

    fn names_in(&self, dir: u64) -> Names {
        self.names.iter().filter(|(at, _)| at.0 == dir).map(|(at, inode)| (*at, *inode)).collect()
    }

    fn list(&mut self, dir: u64) {
        let requested_at = self.test.stamp();
        let (names, attr) = (self.names_in(dir), self.attrs[&dir]);
        for (at, inode) in &names {
            let target = Target::To(InodeId::from_raw(*inode));
            self.test.insert_name(in_directory(*at, target), true, requested_at);
        }
        self.test.insert_attr(&AttrReply { attr, leased: true, delegated: false }, requested_at);
        if names.is_empty() {
            // The empty directory is fully cached without any lookup.
            self.test.cache.mark_empty(attr.inode);
        }
        self.test.cache.kernel_lease_listing(InodeId::from_raw(dir), requested_at, self.test.now);
        self.kernel_lists.insert(dir, names);
    }

    /// Applies a local change of names; the kernel refetches the attributes of everything affected.
    fn change_here(&mut self, changed: &[(u64, &'static str)], target: Vec<Dentry>, others: &[u64]) {
        let begun = self.test.stamp();
        let mut dirs: Vec<u64> = changed.iter().map(|at| at.0).collect();
        dirs.dedup();
        self.bump(&dirs);
        let attrs = dirs.iter().map(|dir| self.attrs[dir]).collect();
        self.bump(others);
        self.kernel_attrs.retain(|inode, _| !dirs.contains(inode) && !others.contains(inode));
        self.kernel_lists.retain(|dir, _| !dirs.contains(dir));
        let others = others.iter().copied().map(InodeId::from_raw).collect();
        self.test.names_changed(target, &PostOpAttrs { attrs, others, delegated: false }, None, begun);
    }

    fn step(&mut self, op: Op) {
        match op {
            Op::Lookup(at) => self.kernel_lookup(place(at)),
            Op::List(dir) => self.list(DIRS[dir]),
            Op::Move(from, to) => {
                let (from, to) = (place(from), place(to));
                let Some(inode) = self.names.get(&from).copied().filter(|_| from != to) else { return };
                self.names.remove(&from);
                let others: Vec<u64> =
                    [Some(inode), self.names.insert(to, inode)].into_iter().flatten().collect();
                // The moved object is not always known.
                let target =
                    if inode % 2 == 0 { Target::Somewhere } else { Target::To(InodeId::from_raw(inode)) };
                let names = vec![in_directory(from, Target::Nowhere), in_directory(to, target)];
                self.change_here(&[from, to], names, &others);
                self.kernel_names.remove(&(to.0, to.1.to_owned()));
                self.kernel_absent.remove(&(to.0, to.1.to_owned()));
                if let Some(known) = self.kernel_names.remove(&(from.0, from.1.to_owned())) {
                    self.kernel_names.insert((to.0, to.1.to_owned()), known);
                }
                self.test.cache.kernel_lease_renamed(InodeId::from_raw(to.0), to.1.as_bytes(), self.test.now);
            }
            Op::Remove(at) => {
                let at = place(at);
                let Some(inode) = self.names.remove(&at) else { return };
                self.change_here(&[at], vec![in_directory(at, Target::Nowhere)], &[inode]);
                self.kernel_names.remove(&(at.0, at.1.to_owned()));
            }
            Op::Replace(at, is_pushed) => {
                self.next += 1;
                self.attrs.insert(self.next, reply(self.next, 1, true).attr);
                let old = self.names.insert(place(at), self.next);
                self.apply_invalidation(place(at).0, is_pushed.then_some(&[place(at).1.into()]));
                old.into_iter().for_each(|old| self.apply_invalidation(old, None));
            }
            Op::Change(at) => {
                if let Some(inode) = self.names.get(&place(at)).copied() {
                    self.apply_invalidation(inode, None);
                }
            }
            Op::Renew => {
                let (epoch, stamp) = (self.test.cache.epoch(), self.test.stamp().stamp);
                let term = if std::mem::take(&mut self.missed) { Duration::ZERO } else { TERM };
                if self.test.cache.renewed(epoch, self.test.now, Some(term), stamp) {
                    self.test.renew();
                }
            }
            Op::Pass(ms) => {
                self.test.now += Duration::from_millis(ms);
                self.test.cache.lapse(self.test.now);
            }
            Op::GiveUp => self.test.cache.new_epoch(),
        }
    }

    /// Invalidates ended kernel leases in the model kernel.
    fn invalidate_ended(&mut self) {
        for ended in self.test.cache.take_ended() {
            self.kernel_attrs.remove(&ended.inode.raw());
            if ended.is_directory() {
                self.kernel_lists.remove(&ended.inode.raw());
            }
            for name in ended.names() {
                let key = (ended.inode.raw(), String::from_utf8(name.to_vec()).unwrap());
                self.kernel_names.remove(&key);
                self.kernel_absent.remove(&key);
            }
        }
    }
}

proptest! {
    #[test]
    fn kernel_cache_stays_coherent_under_any_changes(ops in prop::collection::vec(op(), 1..80)) {
        let mut world = World::new();
        for op in ops {
            world.step(op);
            world.invalidate_ended();
            for ((dir, name), inode) in &world.kernel_names {
                let now = world.names.iter().find(|((d, n), _)| d == dir && n == name).map(|(_, inode)| inode);
                prop_assert_eq!(now, Some(inode), "{}/{} after {:?}", dir, name, op);
            }
            for (dir, name) in &world.kernel_absent {
                prop_assert!(world.names.keys().all(|at| (at.0, at.1) != (*dir, name)), "{}/{} after {:?}", dir, name, op);
            }
            for (dir, names) in &world.kernel_lists {
                prop_assert_eq!(&world.names_in(*dir), names, "after {:?}", op);
            }
            for (inode, attr) in &world.kernel_attrs {
                prop_assert_eq!(&world.attrs[inode], attr, "after {:?}", op);
            }
        }
    }
}

#[test]
fn kernel_leases_keep_read_leases_renewed() {
    let mut test = Test::leasing();
    let requested_at = test.stamp();
    test.insert_attr(&reply(FILE, 1, true), requested_at);
    let older = Attr { ctime: TimeNs::from_raw(-1), ..reply(FILE, 1, true).attr };
    assert_eq!(
        test.cache.kernel_lease(&older, None, test.now),
        KernelLease::default(),
        "newer ones are known"
    );
    test.renew();
    test.now += TERM - MS;
    assert!(!test.cache.wants_renewal(test.now), "the cache is unused");
    assert!(test.cache.kernel_lease(&reply(FILE, 1, true).attr, None, test.now).attributes);
    assert!(test.cache.wants_renewal(test.now));
    assert_eq!(test.cache.kernel_leases_until(), Some(MS + TERM));
    test.invalidate(FILE);
    assert_eq!(test.cache.kernel_leases_until(), None);
}

#[test]
fn stale_listing_is_invalidated_despite_new_lease() {
    let mut test = Test::leasing();
    let (dir, before) = (InodeId::from_raw(DIR), test.stamp());
    test.invalidate(DIR);
    let after = test.stamp();
    test.insert_attr(&reply(DIR, 2, true), after);
    test.cache.kernel_lease_listing(dir, after, test.now);
    assert!(!test.cache.has_ended());
    test.cache.kernel_lease_listing(dir, before, test.now);
    assert_eq!(test.cache.take_ended().iter().map(|ended| ended.inode).collect::<Vec<_>>(), [dir]);
}

#[test]
fn kernel_caches_negative_entry_only_in_quiet_directory() {
    let mut test = Test::leasing();
    let (dir, requested_at) = (reply(DIR, 2, true), test.stamp());
    test.insert_attr(&dir, requested_at);
    test.insert_name(name("a", None), true, requested_at);
    assert!(!test.cache.kernel_lease_negative(dir.attr.inode, b"a", test.now, dir.attr.mtime));
    assert!(test.cache.kernel_lease_negative(dir.attr.inode, b"a", test.now, MUCH_LATER));
}
