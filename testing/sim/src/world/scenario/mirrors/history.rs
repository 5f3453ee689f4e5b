//! The oracle for mirrors: the states that a primary has had. It reads live rows only, and so does not depend on
//! snapshots. The bytes of each state are those of the writers' models at that time.

use std::collections::BTreeMap;

use mooseng_meta::MetaState;
use mooseng_types::{CellId, FileKind, InodeId, TimeNs};

use crate::oracle::PrivateDir;
use crate::world::World;

/// It belongs to one cell, so no tree includes it.
const LOST_AND_FOUND: &str = "lost+found";

/// The attributes that a mirror reproduces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Object {
    count: u64,
    kind: FileKind,
    permissions: (u16, u32, u32),
    links: u32,
    size: u64,
    mtime: TimeNs,
}

/// Objects by path.
pub(super) type Tree = BTreeMap<String, Object>;

/// Returns the entries of the root directory that `is_wanted` selects, with everything below them.
fn walk(state: &MetaState, is_wanted: impl Fn(&str) -> bool) -> Tree {
    let (mut tree, mut directories) = (Tree::new(), vec![(String::new(), state.cell().root())]);
    while let Some((prefix, directory)) = directories.pop() {
        for entry in
            state.namespace().readdir(directory, 0, 1 << 16).into_iter().flat_map(|listing| listing.entries)
        {
            let path = format!("{prefix}{}", String::from_utf8_lossy(entry.name.as_bytes()));
            let Some(attr) = (!prefix.is_empty() || is_wanted(&path))
                .then(|| state.namespace().getattr(entry.inode).ok())
                .flatten()
            else {
                continue;
            };
            if attr.kind == FileKind::Directory {
                directories.push((format!("{path}/"), attr.inode));
            }
            let (count, permissions) = (count_of(attr.inode), (attr.mode, attr.uid, attr.gid));
            let (kind, links, size, mtime) = (attr.kind, attr.nlink, attr.size, attr.mtime);
            tree.insert(path, Object { count, kind, permissions, links, size, mtime });
        }
    }
    tree
}

fn count_of(inode: InodeId) -> u64 {
    inode.raw() ^ inode.cell().root().raw()
}

/// Returns a cell's tree, if a master of it runs.
pub(super) fn tree_of(world: &World, cell: CellId) -> Option<Tree> {
    let state = world.state_of(cell)?;
    let mut tree = walk(state, |name| name != LOST_AND_FOUND);
    // Each member of a shared directory has its own inode numbers, and its own times of directories.
    for object in tree.values_mut().filter(|_| state.members().is_some()) {
        object.count = 0;
        if object.kind == FileKind::Directory {
            object.mtime = TimeNs::from_raw(0);
        }
    }
    Some(tree)
}

/// Returns the paths at which two trees differ, with both objects.
pub(super) fn differences(one: &Tree, other: &Tree) -> Vec<String> {
    let paths = one.keys().chain(other.keys().filter(|path| !one.contains_key(*path)));
    let different = paths.filter(|path| one.get(*path) != other.get(*path));
    different.map(|path| format!("{path}: {:?} and {:?}", one.get(path), other.get(path))).collect()
}

/// The primary's tree in the directories of the current writers, and what the writers knew.
#[derive(Debug)]
struct Moment {
    tree: Tree,
    writers: Vec<PrivateDir>,
}

/// The states of the primary since its mirror last equalled it.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The directories that can no longer change.
    settled: Tree,
    /// The number of the first writer since then.
    pub(super) first_writer: usize,
    moments: Vec<Moment>,
    /// The applied index and the completed operations at the last moment.
    position: (u64, u64),
}

impl History {
    pub(super) fn starting_at(settled: Tree, first_writer: usize) -> Self {
        Self { settled, first_writer, ..Self::default() }
    }

    /// Records the primary's state if it may have changed.
    pub(super) fn observe(&mut self, world: &World, primary: CellId) {
        let (Some(state), Some(oracle)) = (world.state_of(primary), world.oracles.get(&primary)) else {
            return;
        };
        let oracle = oracle.borrow();
        let position = (state.applied_index(), oracle.completed);
        // A master that has restarted applies old entries again.
        if position.0 < self.position.0 || position == self.position {
            return;
        }
        self.position = position;
        let writers = oracle.private[self.first_writer..].to_vec();
        let tree = walk(state, |name| name != LOST_AND_FOUND && !self.settled.contains_key(name));
        self.moments.push(Moment { tree, writers });
    }

    /// Requires that `promoted` is a state of the primary, and returns what each writer may have stored by then.
    ///
    /// A master may apply a cut between two changes of different writers in one step, so each writer's directory may be
    /// as in either of two consecutive moments.
    pub(super) fn writers_at(
        &self,
        promoted: &Tree,
        writers: &[PrivateDir],
    ) -> Result<Vec<PrivateDir>, String> {
        let part = |tree: &Tree, top: &str| -> Tree {
            let inside = tree.iter().filter(|(path, _)| path.split('/').next() == Some(top));
            inside.map(|(path, object)| (path.clone(), *object)).collect()
        };
        let mut rest = promoted.clone();
        rest.retain(|path, _| writers.iter().all(|it| path.split('/').next() != Some(&it.name)));
        if rest != self.settled {
            return Err(format!("shipped files have changed: {:?}", differences(&self.settled, &rest)));
        }
        let matches = |moment: &Moment, name: &str| part(&moment.tree, name) == part(promoted, name);
        let is_cut =
            |pair: &&[Moment]| writers.iter().all(|it| pair.iter().any(|moment| matches(moment, &it.name)));
        let cuts: Vec<_> = self.moments.windows(2).filter(is_cut).flatten().collect();
        if cuts.is_empty() {
            return Err(format!("the primary never had this tree: {promoted:#?}"));
        }
        let at_cut = |(at, writer): (usize, &PrivateDir)| {
            let moments = cuts.iter().filter(|moment| matches(moment, &writer.name));
            let states: Vec<_> = moments.filter_map(|moment| moment.writers.get(at)).collect();
            let mut last = (*states.last().unwrap_or(&writer)).clone();
            last.earlier = states
                .iter()
                .flat_map(|it| it.earlier.iter().cloned().chain([(0, it.model.clone())]))
                .collect();
            last.is_created = promoted.contains_key(&writer.name);
            last
        };
        Ok(writers.iter().enumerate().map(at_cut).collect())
    }
}

/// Returns the files of `old` whose content `promoted` lacks, judged by their size and time.
pub(super) fn unshipped(old: Tree, promoted: &Tree) -> Tree {
    let is_shipped = |file: &Object| {
        promoted.values().any(|it| (it.count, it.size, it.mtime) == (file.count, file.size, file.mtime))
    };
    old.into_iter().filter(|(_, it)| it.kind == FileKind::File && !is_shipped(it)).collect()
}

/// Requires that a former primary has each of these files in its `lost+found`.
pub(super) fn check_preserved(world: &World, cell: CellId, unshipped: &Tree) {
    let kept =
        world.state_of(cell).map(|state| walk(state, |name| name == LOST_AND_FOUND)).unwrap_or_default();
    for (path, file) in unshipped {
        let is_kept =
            kept.values().any(|it| (it.kind, it.size, it.mtime) == (file.kind, file.size, file.mtime));
        if !is_kept && !world.has_violation() {
            world.report_violation(format!(
                "failback_keeps_files: {cell} lacks {path}: {file:?}; it has {kept:#?}"
            ));
        }
    }
}
