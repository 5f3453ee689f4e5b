//! Shows the rows of snapshots and of `.snapshots` under inode numbers of their own, so that every query can read them.
//!
//! An object's number in a snapshot is its *shown* number, and its live number the *original*. A snapshot reads a row's
//! *image*, its saved old value, if the row has changed since, and otherwise the live row. A row's *head* lists its
//! images. The first byte of a key names its table: `i` for inodes, `d` for directory entries, `x` for extended
//! attributes.

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::permission::CAPABILITIES;
use mooseng_types::{CellId, FileKind, FileName, FormatVersion, InodeFlags, InodeId, snapshot};

use super::{Overlay, RowPage, Visit};
use crate::codec::v1::row::decode;
use crate::inode::{Dentry, InodeRow};
use crate::key::{self, tree};
use crate::tree_snapshot::{Head, SnapshotsDir, TreeImage, TreeSnapshot};

/// The rows that a scan reads at a time.
const SCAN_ROWS: usize = 128;
/// A page of a directory spans at most the range of hashes in which this many of its entries are expected.
const SPANNED_ENTRIES: u64 = 2 * SCAN_ROWS as u64;
/// The ancestors whose snapshots an export shows.
const DEPTH_MAX: usize = 1024;
const SET_ID: u16 = 0o6000;

impl Overlay {
    /// Whether a key names an object in the range of snapshots.
    #[inline]
    pub(super) fn is_shown(&self, key: &[u8]) -> bool {
        self.trees.counters.last_snapshot > 0
            && tree::owner(key).is_some_and(|(inode, _)| snapshot::is_in_range(inode))
    }

    /// Returns the value in the image that a snapshot reads: `Some(None)` if the row did not exist then, and `None` if
    /// the snapshot reads the live row.
    fn imaged(&self, number: u64, key: &[u8], head: &Head) -> Option<Option<Bytes>> {
        let (table, exists) = head.as_of(number)?;
        Some(exists.then(|| self.row::<TreeImage>(&tree::image(table, key))?.value).flatten())
    }

    /// Returns the row of an original as of a snapshot that contains it.
    pub(crate) fn get_in(&self, number: u64, key: &[u8]) -> Option<Bytes> {
        self.imaged(number, key, &self.head(key)).unwrap_or_else(|| self.get(key))
    }

    pub(super) fn get_shown(&self, key: &[u8]) -> Option<Bytes> {
        let (inode, offset) = tree::owner(key)?;
        if let Some(snapshots_dir) = self.trees.snapshots_dir_at(inode) {
            return self.get_in_snapshots_dir(snapshots_dir, key);
        }
        let (number, original) = self.trees.original(inode)?;
        let key = tree::with_inode(key, offset, original);
        self.show(&self.trees.snapshots[&number], &key, self.get_in(number, &key)?)
    }

    /// Converts a value. Programs in a snapshot have no privileges, because they cannot be fixed or removed.
    fn show(&self, snapshot: &TreeSnapshot, key: &[u8], value: Bytes) -> Option<Bytes> {
        Some(match key[0] {
            b'i' => {
                let mut row: InodeRow = decode(key, &value);
                let (original, _) = tree::owner(key)?;
                // A snapshot shows no object without a name. Its root lies in `.snapshots`, and parent 0 stays 0.
                row.parent = match original {
                    _ if row.nlink == 0 => return None,
                    directory if directory == snapshot.wanted.root => {
                        self.trees.inode_of(SnapshotsDir { inherits: false, directory })?
                    }
                    _ if row.parent.raw() == 0 => row.parent,
                    _ => snapshot.shown(row.parent)?,
                };
                if row.is_dir() {
                    row.rdev = 0
                } else if row.mode & SET_ID != 0 {
                    // A backup mount asks for the privileges only of objects that may have extended attributes.
                    row.mode &= !SET_ID;
                    row.xattr_names = row.xattr_names.max(1);
                }
                row.flags = row
                    .flags
                    .with(InodeFlags::JUNCTION | InodeFlags::PINNED | InodeFlags::RESTRICTIONS, false)
                    | InodeFlags::SNAPSHOT;
                row.encode(FormatVersion::RESILIENCE)
            }
            b'd' => {
                let dentry: Dentry = decode(key, &value);
                Bytes::copy_from_slice(&Dentry { inode: snapshot.shown(dentry.inode)?, ..dentry }.encode())
            }
            // The name of an extended attribute follows the table byte and the inode.
            b'x' if key[9..] == *CAPABILITIES => return None,
            _ => value,
        })
    }

    pub(super) fn scan_shown(&self, prefix: &[u8], from: &[u8], visit: Visit<'_>) {
        // `offset` is where the inode number lies in the key.
        let Some((inode, offset)) = tree::owner(prefix) else { return };
        if !from.starts_with(prefix) {
            return;
        }
        if let Some(snapshots_dir) = self.trees.snapshots_dir_at(inode)
            && prefix[0] == b'd'
        {
            let keyed = |(name, dentry): (FileName, Dentry)| (key::dentry(inode, &name).to_vec(), dentry);
            let entries: BTreeMap<_, _> =
                self.snapshots_dir_entries(snapshots_dir).into_iter().map(keyed).collect();
            for (key, dentry) in entries.range(from.to_vec()..) {
                if !visit(key, &dentry.encode()) {
                    break;
                }
            }
        }
        let Some((number, original)) = self.trees.original(inode) else { return };
        let snapshot = &self.trees.snapshots[&number];
        let is_link = prefix.starts_with(tree::LINKS);
        let shown_key = |key: &[u8]| {
            let key = tree::with_inode(key, offset, inode);
            // The key of a back-reference also names a directory, in the 8 bytes after the object.
            if !is_link {
                return Some(key);
            }
            Some(tree::with_inode(
                &key,
                offset + 8,
                snapshot.shown(InodeId::from_raw(key::number_at(&key, offset + 8)))?,
            ))
        };
        let mut next = Some(tree::with_inode(if is_link { prefix } else { from }, offset, original));
        while let Some(start) = next {
            let page = self.page_in(number, &tree::with_inode(prefix, offset, original), &start);
            let rows = page
                .rows
                .into_iter()
                .filter_map(|(key, value)| Some((shown_key(&key)?, self.show(snapshot, &key, value?)?)));
            let goes_on = rows.filter(|(key, _)| key[..] >= *from).all(|(key, value)| visit(&key, &value));
            next = if goes_on { page.next } else { None };
        }
    }

    /// Reads one page of the rows of a snapshot under their original keys: the images of the changed rows, and the live
    /// others.
    fn page_in(&self, number: u64, prefix: &[u8], from: &[u8]) -> RowPage {
        let mut page = RowPage::before(self.end_of_span(number, prefix, from));
        let end = page.next.as_deref().map(tree::head);
        let heads = self.collect_before(
            &tree::head(prefix),
            &tree::head(from),
            end.as_deref(),
            SCAN_ROWS,
            |key, value| (key[tree::HEADS.len()..].to_vec(), decode::<Head>(key, value)),
        );
        let changed = heads.into_iter().map(|(key, head)| {
            let value = self.imaged(number, &key, &head).unwrap_or_else(|| self.get(&key));
            (key, value)
        });
        page.add(changed.collect(), SCAN_ROWS);
        self.add_live_rows(&mut page, prefix, from, SCAN_ROWS);
        page
    }

    /// Returns the key before which a page of a large directory ends. Without it, every page would pass all heads that a
    /// sweep has deleted.
    fn end_of_span(&self, number: u64, prefix: &[u8], from: &[u8]) -> Option<Vec<u8>> {
        let (directory, offset) = tree::owner(prefix)?;
        if prefix != key::dentries(directory) {
            return None;
        }
        let inode_key = key::inode(directory);
        let row: InodeRow = decode(&inode_key, &self.get_in(number, &inode_key)?);
        if !row.is_dir() {
            return None;
        }
        // The entries are ordered by the hashes of their names, which are spread evenly.
        let span = key::COOKIES_END.checked_div(row.size)?.checked_mul(SPANNED_ENTRIES)?;
        let start = match from[offset + 8..].first_chunk() {
            Some(hash) => u64::from_be_bytes(*hash),
            None => 0,
        };
        let end = start.saturating_add(span);
        (end < key::COOKIES_END).then(|| key::dentries_from(directory, end).to_vec())
    }

    /// Returns a directory and those above it.
    fn path_up(&self, directory: InodeId) -> impl Iterator<Item = InodeId> {
        std::iter::successors(Some(directory), |at| self.directories_of(*at, 0).pop()).take(DEPTH_MAX)
    }

    /// Returns the directories whose snapshots a `.snapshots` directory shows, the nearest first.
    fn roots_of(&self, snapshots_dir: SnapshotsDir) -> impl Iterator<Item = InodeId> {
        self.path_up(snapshots_dir.directory).take(if snapshots_dir.inherits { DEPTH_MAX } else { 1 })
    }

    /// Returns the `.snapshots` directory's entry for a snapshot, if that contains its directory.
    fn snapshots_dir_entry(&self, snapshots_dir: SnapshotsDir, snapshot: &TreeSnapshot) -> Option<Dentry> {
        let inode = snapshot.shown(snapshots_dir.directory)?;
        let root = snapshot.shown(snapshot.wanted.root)?;
        (inode == root || self.path_up(inode).any(|at| at == root))
            .then_some(Dentry { inode, kind: FileKind::Directory })
    }

    /// Returns the number of a file in a snapshot, if it has a path there.
    pub(crate) fn file_in(&self, number: u64, original: InodeId) -> Option<InodeId> {
        let snapshot = self.trees.snapshots.get(&number)?;
        let file = snapshot.shown(original)?;
        let root = snapshot.shown(snapshot.wanted.root)?;
        let directories = self.directories_of(file, SCAN_ROWS);
        let is_inside = |directory: &InodeId| self.path_up(*directory).any(|at| at == root);
        (directories.len() > SCAN_ROWS || directories.iter().any(is_inside)).then_some(file)
    }

    /// Returns the `.snapshots` directories of the directories that rounds have removed, which that of the cell's root lists.
    fn orphans(&self, snapshots_dir: SnapshotsDir) -> BTreeMap<FileName, Dentry> {
        let cell = snapshots_dir.directory.cell();
        let lists_orphans =
            !snapshots_dir.inherits && cell != CellId::ROOT && snapshots_dir.directory == cell.root();
        let entry = |snapshots_dir: &SnapshotsDir| {
            let name =
                FileName::parse(format!("removed-{}", snapshots_dir.directory.raw()).as_bytes()).ok()?;
            Some((name, Dentry { inode: self.trees.inode_of(*snapshots_dir)?, kind: FileKind::Directory }))
        };
        let all = self
            .trees
            .snapshots_dirs
            .keys()
            .take_while(|snapshots_dir| lists_orphans && !snapshots_dir.inherits);
        all.filter(|snapshots_dir| self.inode(snapshots_dir.directory).is_none_or(|row| row.nlink == 0))
            .filter_map(entry)
            .collect()
    }

    fn snapshots_dir_entries(&self, snapshots_dir: SnapshotsDir) -> BTreeMap<FileName, Dentry> {
        let mut entries = self.orphans(snapshots_dir);
        for (_, snapshot) in self.roots_of(snapshots_dir).flat_map(|root| self.trees.of(root)) {
            if let Some(entry) = self.snapshots_dir_entry(snapshots_dir, snapshot) {
                entries.entry(snapshot.wanted.name.clone()).or_insert(entry);
            }
        }
        entries
    }

    fn get_in_snapshots_dir(&self, snapshots_dir: SnapshotsDir, key: &[u8]) -> Option<Bytes> {
        if key[0] == b'd' {
            let name = FileName::parse(key::dentry_name(key)).ok()?;
            let entry = self
                .roots_of(snapshots_dir)
                .find_map(|root| self.snapshots_dir_entry(snapshots_dir, self.trees.named(root, &name)?.1))
                .or_else(|| self.orphans(snapshots_dir).remove(&name))?;
            return Some(Bytes::copy_from_slice(&entry.encode()));
        }
        if key[0] != b'i' {
            return None;
        }
        let root = snapshots_dir.directory.cell().root();
        let directory = match self.inode(snapshots_dir.directory).filter(|row| row.nlink > 0) {
            Some(row) => InodeRow { mode: 0o555, parent: snapshots_dir.directory, ..row },
            // The ancestors that protected it are gone, so only root may enter.
            None => InodeRow {
                mode: 0o500,
                uid: 0,
                parent: self.trees.inode_of(SnapshotsDir { inherits: false, directory: root })?,
                ..self.inode(root)?
            },
        };
        let size = if snapshots_dir.inherits {
            self.snapshots_dir_entries(snapshots_dir).len()
        } else {
            self.trees.of(snapshots_dir.directory).count() + self.orphans(snapshots_dir).len()
        };
        let time = self
            .roots_of(snapshots_dir)
            .filter_map(|root| Some(self.trees.of(root).next_back()?.1.created))
            .max()
            // A `.snapshots` directory with nothing to show does not exist.
            .or((size > 0).then_some(directory.ctime))?;
        let row = InodeRow {
            nlink: 2 + size as u32,
            size: size as u64,
            atime: time,
            mtime: time,
            ctime: time,
            xattr_names: 0,
            flags: InodeFlags::SNAPSHOT,
            ..directory
        };
        Some(row.encode(FormatVersion::RESILIENCE))
    }
}
