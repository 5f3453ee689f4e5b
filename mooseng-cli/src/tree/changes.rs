//! Compares a snapshot with another state of its tree. Only the directories that the masters report are read.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use mooseng_client::FileRequest;
use mooseng_protocol::pb;
use mooseng_types::{InodeId, snapshot};

use super::directory::Directory;
use crate::output;

/// What stays the same for an object and its images in snapshots.
type Identity = (bool, u64, Option<SystemTime>);

pub(crate) fn is_in_snapshot(inode: u64) -> bool {
    snapshot::is_in_range(InodeId::from_raw(inode))
}

fn identity(stat: &Metadata) -> Identity {
    (stat.is_dir(), stat.ino() % (1 << snapshot::PAGE_BITS), stat.created().ok())
}

/// The objects of a snapshot that may have changed although their times have not.
pub(crate) struct Changes(HashSet<u64>);

/// A name whose object differs: what it leads to in the snapshot, and in the other state.
pub(super) type Difference = (OsString, Option<Metadata>, Option<Metadata>);

/// A line of a comparison.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Change {
    Removed,
    Renamed(PathBuf),
    Added,
    Modified,
}

impl Changes {
    pub(crate) fn fetch(old: &Directory, new: &Directory) -> Result<Self> {
        let (other, mut cursor, mut found) = (new.stat(".".as_ref())?.ino(), Vec::new(), HashSet::new());
        loop {
            let page: pb::ListChangesReply = FileRequest::Changes { other, cursor }
                .ask(&old.entry("."))
                .with_context(|| output::path(&old.shown))?;
            found.extend(page.inodes);
            if page.next.is_empty() {
                return Ok(Self(found));
            }
            cursor = page.next.to_vec();
        }
    }

    /// Returns the entries of two directories that differ, or have a difference below them.
    pub(super) fn between(&self, old: &Directory, new: &Directory) -> Result<Vec<Difference>> {
        let (mut others, mut found) = (new.list()?, Vec::new());
        for (name, stat) in old.list()? {
            let other = others.remove(&name);
            let is_junction =
                |it: &Metadata| InodeId::from_raw(it.ino()).cell() != InodeId::from_raw(stat.ino()).cell();
            let is_equal = |it: &Metadata| {
                identity(it) == identity(&stat) && !self.0.contains(&stat.ino()) && !is_touched(&stat, it)
            };
            if !other.as_ref().is_some_and(|it| is_junction(it) || is_equal(it)) {
                found.push((name, Some(stat), other));
            }
        }
        Ok(found.into_iter().chain(others.into_iter().map(|(name, stat)| (name, None, Some(stat)))).collect())
    }

    /// Returns all changes, by their paths below the roots.
    pub(crate) fn list(&self, old: &Directory, new: &Directory) -> Result<Vec<(PathBuf, Change)>> {
        let mut walk = Walk {
            changes: self,
            roots: [old, new],
            open: Vec::new(),
            unpaired: Default::default(),
            lines: Vec::new(),
        };
        walk.pair(
            [PathBuf::new(), PathBuf::new()],
            [&old.stat(".".as_ref())?, &new.stat(".".as_ref())?],
            false,
        );
        while walk.compare_next()? || walk.expand_next()? {}
        let Walk { unpaired: [removed, added], mut lines, .. } = walk;
        lines.extend(removed.into_values().flatten().map(|it| (it.0, Change::Removed)));
        lines.extend(added.into_values().flatten().map(|it| (it.0, Change::Added)));
        lines.sort();
        Ok(lines)
    }
}

fn is_rewritten(old: &Metadata, new: &Metadata) -> bool {
    let facts =
        |it: &Metadata| (it.mtime(), it.mtime_nsec(), it.len(), it.uid(), it.gid(), it.mode() & 0o1777);
    facts(old) != facts(new)
}

fn is_touched(old: &Metadata, new: &Metadata) -> bool {
    (old.ctime(), old.ctime_nsec()) != (new.ctime(), new.ctime_nsec()) || is_rewritten(old, new)
}

/// The state of a comparison. Each pair has the snapshot's side first.
struct Walk<'a> {
    changes: &'a Changes,
    roots: [&'a Directory; 2],
    /// The directories that remain to be compared.
    open: Vec<[PathBuf; 2]>,
    /// The objects that were found on one side only, directories last.
    unpaired: [BTreeMap<Identity, Vec<(PathBuf, Metadata)>>; 2],
    lines: Vec<(PathBuf, Change)>,
}

impl Walk<'_> {
    fn directory(&self, side: usize, path: &Path) -> Result<Directory> {
        Directory::open(&self.roots[side].shown.join(path))
    }

    fn pair(&mut self, paths: [PathBuf; 2], [old, new]: [&Metadata; 2], is_renamed: bool) {
        let is_reported = self.changes.0.contains(&old.ino());
        if is_renamed {
            self.lines.push((paths[0].clone(), Change::Renamed(paths[1].clone())));
        }
        if is_rewritten(old, new) || !is_renamed && is_touched(old, new) || is_reported && old.is_file() {
            self.lines.push((paths[1].clone(), Change::Modified));
        }
        self.open.extend(old.is_dir().then_some(paths));
    }

    /// Pairs an object with its other name, or records it.
    fn found(&mut self, side: usize, path: PathBuf, stat: Metadata) {
        match self.unpaired[1 - side].get_mut(&identity(&stat)).and_then(Vec::pop) {
            Some((other_path, other)) if side == 0 => self.pair([path, other_path], [&stat, &other], true),
            Some((other_path, other)) => self.pair([other_path, path], [&other, &stat], true),
            None => self.unpaired[side].entry(identity(&stat)).or_default().push((path, stat)),
        }
    }

    fn compare_next(&mut self) -> Result<bool> {
        let Some(paths) = self.open.pop() else { return Ok(false) };
        for (name, old, new) in
            self.changes.between(&self.directory(0, &paths[0])?, &self.directory(1, &paths[1])?)?
        {
            let [old_path, new_path] = paths.each_ref().map(|path| path.join(&name));
            match (old, new) {
                (Some(old), Some(new)) if identity(&old) == identity(&new) => {
                    self.pair([old_path, new_path], [&old, &new], false)
                }
                (old, new) => {
                    old.into_iter().for_each(|old| self.found(0, old_path.clone(), old));
                    new.into_iter().for_each(|new| self.found(1, new_path.clone(), new));
                }
            }
        }
        Ok(true)
    }

    /// Takes a directory as added or removed, and examines its entries, which may have been moved.
    fn expand_next(&mut self) -> Result<bool> {
        for (side, change) in [(1, Change::Added), (0, Change::Removed)] {
            let Some(entry) = self.unpaired[side].last_entry().filter(|it| it.key().0) else { continue };
            if let Some((path, _)) = entry.remove().pop() {
                self.directory(side, &path)?
                    .list()?
                    .into_iter()
                    .for_each(|(name, stat)| self.found(side, path.join(name), stat));
                self.lines.push((path, change));
            }
            return Ok(true);
        }
        Ok(false)
    }
}
