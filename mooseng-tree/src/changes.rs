//! Compares a snapshot with another state of its tree. Only the directories that the masters report are read.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use mooseng_admin::escape;
use mooseng_client::FileRequest;
use mooseng_protocol::pb;
use mooseng_types::{InodeId, snapshot};

use crate::directory::Directory;
use crate::object::Object;

/// What stays the same for an object and its images in snapshots.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    is_directory: bool,
    /// The part of the inode number that an image keeps.
    inode_bits: u64,
    created: Option<SystemTime>,
}

/// The sides of a comparison, as indexes.
const OLD: usize = 0;
const NEW: usize = 1;

fn identity(stat: &Metadata) -> Identity {
    Identity {
        is_directory: stat.is_dir(),
        inode_bits: stat.ino() % (1 << snapshot::PAGE_BITS),
        created: stat.created().ok(),
    }
}

/// Whether two states, of which each may be in a snapshot, belong to one object.
pub(crate) fn is_same_object(one: &Metadata, other: &Metadata) -> bool {
    identity(one) == identity(other)
}

/// The objects of a snapshot that may have changed although their times have not.
pub(crate) struct Changes(HashSet<u64>);

/// A name whose object differs: what it leads to in the snapshot, and in the other state.
pub(crate) type Difference = (OsString, Option<Metadata>, Option<Metadata>);

/// What has happened to an object since a snapshot.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Change {
    /// Only the snapshot has it.
    Removed,
    /// It has moved to this path.
    Renamed(PathBuf),
    /// The snapshot lacks it.
    Added,
    /// Its content or attributes differ.
    Modified,
}

impl Changes {
    pub(crate) fn fetch(old: &Directory, new: &Directory) -> Result<Self> {
        let other = new.stat(".".as_ref())?.ino();
        let mut cursor = Vec::new();
        let mut found = HashSet::new();
        loop {
            let page: pb::ListChangesReply = FileRequest::Changes { other, cursor }
                .ask(&old.entry("."))
                .with_context(|| escape::path(&old.shown))?;
            found.extend(page.inodes);
            if page.next.is_empty() {
                return Ok(Self(found));
            }
            cursor = page.next.to_vec();
        }
    }

    /// Returns the entries of two directories that differ, or have a difference below them.
    pub(crate) fn between(&self, old: &Directory, new: &Directory) -> Result<Vec<Difference>> {
        let mut others = new.list()?;
        let mut found = Vec::new();
        for (name, stat) in old.list()? {
            let other = others.remove(&name);
            // A name that leads into another cell is not compared.
            let is_junction = |other: &Metadata| {
                InodeId::from_raw(other.ino()).cell() != InodeId::from_raw(stat.ino()).cell()
            };
            let is_equal = |other: &Metadata| {
                identity(other) == identity(&stat)
                    && !self.0.contains(&stat.ino())
                    && !is_touched(&stat, other)
            };
            let is_skipped = other.as_ref().is_some_and(|other| is_junction(other) || is_equal(other));
            if !is_skipped {
                found.push((name, Some(stat), other));
            }
        }
        Ok(found.into_iter().chain(others.into_iter().map(|(name, stat)| (name, None, Some(stat)))).collect())
    }
}

/// Returns all changes from an object in a snapshot to one in another state, by their paths below those objects.
pub(crate) fn compare(old: Option<&Object>, new: Option<&Object>) -> Result<Vec<(PathBuf, Change)>> {
    let changes = match (old, new) {
        (Some(old), Some(new)) => Changes::fetch(&old.nearest_directory()?, &new.nearest_directory()?)?,
        _ => Changes(HashSet::new()),
    };
    let mut walk = Walk {
        changes: &changes,
        roots: [old, new].map(|object| object.map(Object::path).unwrap_or_default()),
        open: Vec::new(),
        unpaired: Default::default(),
        lines: Vec::new(),
    };
    match (old, new) {
        // A restore keeps a directory that has taken the place of another, so their entries are compared too.
        (Some(old), Some(new))
            if is_same_object(&old.stat, &new.stat) || (old.stat.is_dir() && new.stat.is_dir()) =>
        {
            walk.pair([PathBuf::new(), PathBuf::new()], [&old.stat, &new.stat], false);
        }
        _ => {
            for (side, object) in [(OLD, old), (NEW, new)] {
                if let Some(object) = object {
                    walk.found(side, PathBuf::new(), object.stat.clone());
                }
            }
        }
    }
    // All paired directories are compared before an unpaired one is taken as added or removed, because a comparison may
    // still find its other name.
    while walk.compare_next()? || walk.expand_next()? {}
    let Walk { unpaired: [removed, added], mut lines, .. } = walk;
    lines.extend(removed.into_values().flatten().map(|(path, _)| (path, Change::Removed)));
    lines.extend(added.into_values().flatten().map(|(path, _)| (path, Change::Added)));
    lines.sort();
    Ok(lines)
}

/// Whether the mtime, the length, an owner or the mode differs. The set-ID bits are not compared.
fn is_rewritten(old: &Metadata, new: &Metadata) -> bool {
    let facts = |stat: &Metadata| {
        (stat.mtime(), stat.mtime_nsec(), stat.len(), stat.uid(), stat.gid(), stat.mode() & 0o1777)
    };
    facts(old) != facts(new)
}

/// Like `is_rewritten`, but a different ctime counts too.
fn is_touched(old: &Metadata, new: &Metadata) -> bool {
    (old.ctime(), old.ctime_nsec()) != (new.ctime(), new.ctime_nsec()) || is_rewritten(old, new)
}

/// The state of a comparison. Each pair has the snapshot's side first.
struct Walk<'a> {
    changes: &'a Changes,
    roots: [PathBuf; 2],
    /// The directories that remain to be compared.
    open: Vec<[PathBuf; 2]>,
    /// The objects that were found on one side only, directories last.
    unpaired: [BTreeMap<Identity, Vec<(PathBuf, Metadata)>>; 2],
    lines: Vec<(PathBuf, Change)>,
}

impl Walk<'_> {
    fn directory(&self, side: usize, path: &Path) -> Result<Directory> {
        Directory::open(&self.roots[side].join(path))
    }

    /// Records how the two states of one object differ.
    fn pair(&mut self, paths: [PathBuf; 2], [old, new]: [&Metadata; 2], is_renamed: bool) {
        let is_reported = self.changes.0.contains(&old.ino());
        if is_renamed {
            self.lines.push((paths[OLD].clone(), Change::Renamed(paths[NEW].clone())));
        }
        // Beyond `is_rewritten`, two signs show a modification. A new ctime does, except after a rename, which changes
        // it anyway. A report of the masters does for a file, but a directory is also reported for changes below it.
        if is_rewritten(old, new) || (!is_renamed && is_touched(old, new)) || (is_reported && old.is_file()) {
            self.lines.push((paths[NEW].clone(), Change::Modified));
        }
        if old.is_dir() {
            self.open.push(paths);
        }
    }

    /// Handles an object that only one side has at this path. If the other side has it unpaired, it was renamed;
    /// otherwise it becomes unpaired itself.
    fn found(&mut self, side: usize, path: PathBuf, stat: Metadata) {
        let other_side = if side == OLD { NEW } else { OLD };
        let counterpart = self.unpaired[other_side].get_mut(&identity(&stat)).and_then(Vec::pop);
        match counterpart {
            Some((other_path, other)) if side == OLD => self.pair([path, other_path], [&stat, &other], true),
            Some((other_path, other)) => self.pair([other_path, path], [&other, &stat], true),
            None => self.unpaired[side].entry(identity(&stat)).or_default().push((path, stat)),
        }
    }

    /// Compares one pair of directories. Returns whether there was one.
    fn compare_next(&mut self) -> Result<bool> {
        let Some(paths) = self.open.pop() else { return Ok(false) };
        for (name, old, new) in
            self.changes.between(&self.directory(OLD, &paths[OLD])?, &self.directory(NEW, &paths[NEW])?)?
        {
            let [old_path, new_path] = paths.each_ref().map(|path| path.join(&name));
            match (old, new) {
                (Some(old), Some(new)) if identity(&old) == identity(&new) => {
                    self.pair([old_path, new_path], [&old, &new], false)
                }
                (old, new) => {
                    if let Some(old) = old {
                        self.found(OLD, old_path.clone(), old);
                    }
                    if let Some(new) = new {
                        self.found(NEW, new_path.clone(), new);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Takes an unpaired directory as added or removed, and examines its entries, which may have been moved. Returns
    /// whether there was such a directory.
    fn expand_next(&mut self) -> Result<bool> {
        for (side, change) in [(NEW, Change::Added), (OLD, Change::Removed)] {
            let Some(entry) = self.unpaired[side].last_entry().filter(|entry| entry.key().is_directory)
            else {
                continue;
            };
            if let Some((path, _)) = entry.remove().pop() {
                for (name, stat) in self.directory(side, &path)?.list()? {
                    self.found(side, path.join(name), stat);
                }
                self.lines.push((path, change));
            }
            return Ok(true);
        }
        Ok(false)
    }
}
