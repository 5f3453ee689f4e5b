//! Finds the path names of inodes. This scans the directories that they record, and all other directories only if
//! names are left; it should run on a store view in its own thread.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mooseng_types::{CellId, InodeId};

use crate::codec::v1::row::decode;
use crate::inode::Dentry;
use crate::key;
use crate::state::{FormatError, MetaState};
use crate::store::StoreView;

/// Maximum number of names returned per object; the rest are only counted.
pub const NAMES_MAX: usize = 8;
/// Longer paths are truncated at the front.
const PATH_MAX: usize = 64 << 10;

/// The names of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Names {
    /// The object.
    pub inode: InodeId,
    /// Whether the object exists.
    pub exists: bool,
    /// The number of names; 0 if it is unlinked but still open, or in the trash.
    pub links: u32,
    /// The full paths of its first names, or its last path if it is in the trash.
    pub paths: Vec<Vec<u8>>,
}

/// A directory entry: parent directory and name.
type Entry = (InodeId, Vec<u8>);

/// Returns the names of these inodes, in order, from a point-in-time view of a cell's store.
pub fn names_in_view(
    view: Arc<dyn StoreView>,
    cell: CellId,
    inodes: &[InodeId],
) -> Result<Vec<Names>, FormatError> {
    let state = MetaState::of_view(view, cell)?;
    let entries = entries_of(&state, inodes);
    let above = directories_above(&state, entries.values().flatten().map(|(directory, _)| *directory));
    let names = |&inode: &InodeId| {
        let row = state.tables.inode(inode);
        let is_root = inode == cell.root();
        let links = row.as_ref().map_or(0, |row| if row.is_dir() { row.nlink.min(1) } else { row.nlink });
        let paths = entries.get(&inode).into_iter().flatten().map(|entry| path(&above, cell.root(), entry));
        let paths = if is_root { vec![b"/".to_vec()] } else { paths.collect() };
        Names { inode, exists: row.is_some(), links, paths }
    };
    Ok(inodes.iter().map(names).collect())
}

/// Returns each inode's first entries, or its last one if it is in the trash. The scan stops once all are found.
fn entries_of(state: &MetaState, inodes: &[InodeId]) -> BTreeMap<InodeId, Vec<Entry>> {
    let links = |inode: &InodeId| {
        let row = state.tables.inode(*inode)?;
        let links = if row.is_dir() { row.nlink.min(1) } else { row.nlink };
        (links > 0 && *inode != state.cell().root()).then_some((*inode, links as usize))
    };
    // `remaining` has the number of names that each object has yet to be found under.
    let mut remaining: BTreeMap<InodeId, usize> = inodes.iter().filter_map(links).collect();
    let trashed = |inode: &InodeId| {
        let last = state.tables.trashed(*inode)?;
        Some((*inode, vec![(last.parent, last.name.as_bytes().to_vec())]))
    };
    let mut found: BTreeMap<InodeId, Vec<Entry>> = inodes.iter().filter_map(trashed).collect();
    let recorded = |inode: &InodeId| state.tables.rows.directories_of(*inode, NAMES_MAX);
    let parents: BTreeSet<InodeId> = remaining.keys().flat_map(recorded).collect();
    // The recorded directories are scanned first. The final `None` stands for a scan of all others.
    for parent in parents.iter().copied().map(Some).chain([None]) {
        if remaining.is_empty() {
            break;
        }
        let prefix = parent.map_or(b"d".to_vec(), |parent| key::dentries(parent).to_vec());
        state.tables.rows.scan(&prefix, &[], &mut |key, value| {
            let directory = InodeId::from_raw(key::number_at(key, 1));
            if parent.is_none() && parents.contains(&directory) {
                return true;
            }
            let inode = decode::<Dentry>(key, value).inode;
            let Some(count) = remaining.get_mut(&inode) else { return true };
            let entries = found.entry(inode).or_default();
            entries.push((directory, name_in(key)));
            *count -= 1;
            if *count == 0 || entries.len() == NAMES_MAX {
                remaining.remove(&inode);
            }
            !remaining.is_empty()
        });
    }
    found
}

/// Returns the entries of these directories and their ancestors, excluding the root. A directory in the trash yields
/// its last entry. Each directory is read once.
pub(crate) fn directories_above(
    state: &MetaState,
    directories: impl Iterator<Item = InodeId>,
) -> BTreeMap<InodeId, Entry> {
    // The first loop collects the directories whose names are needed, by parent. The second scans each parent once.
    let mut in_parent: BTreeMap<InodeId, BTreeSet<InodeId>> = BTreeMap::new();
    let mut found = BTreeMap::new();
    for mut directory in directories {
        while directory != state.cell().root()
            && !found.contains_key(&directory)
            && let Some(row) = state.tables.inode(directory)
        {
            let parent = match state.tables.trashed(directory) {
                Some(trashed) => {
                    found.insert(directory, (trashed.parent, trashed.name.as_bytes().to_vec()));
                    trashed.parent
                }
                // A `.snapshots` directory has no entry in its parent.
                None if state
                    .tables
                    .rows
                    .trees
                    .snapshots_dir_at(directory)
                    .is_some_and(|snapshots_dir| snapshots_dir.directory == row.parent) =>
                {
                    found.insert(directory, (row.parent, mooseng_types::snapshot::DIRECTORY.into()));
                    row.parent
                }
                None => {
                    let is_first_visit = in_parent.entry(row.parent).or_default().insert(directory);
                    if !is_first_visit {
                        // An earlier walk has collected the directories above this one.
                        break;
                    }
                    row.parent
                }
            };
            directory = parent;
        }
    }
    for (parent, mut children) in in_parent {
        state.tables.rows.scan(&key::dentries(parent), &[], &mut |key, value| {
            let inode = decode::<Dentry>(key, value).inode;
            if children.remove(&inode) {
                found.insert(inode, (parent, name_in(key)));
            }
            !children.is_empty()
        });
    }
    found
}

/// Returns the name in the key of a directory entry, which follows the table byte, the parent and the cookie.
fn name_in(key: &[u8]) -> Vec<u8> {
    key.get(17..).unwrap_or_default().to_vec()
}

/// Returns an entry's full path. An unknown or truncated prefix is shown as dots.
pub(crate) fn path(above: &BTreeMap<InodeId, Entry>, root: InodeId, entry: &Entry) -> Vec<u8> {
    let &(mut directory, ref name) = entry;
    let mut names = vec![&name[..]];
    let mut length = name.len();
    while directory != root {
        let entry = if length < PATH_MAX { above.get(&directory) } else { None };
        let Some((parent, name)) = entry else {
            names.push(b"...");
            names.reverse();
            return names.join(&b'/');
        };
        length += name.len() + 1;
        names.push(name);
        directory = *parent;
    }
    // The empty name gives the path its leading slash.
    names.push(b"");
    names.reverse();
    names.join(&b'/')
}

#[cfg(test)]
mod tests {
    use mooseng_types::FileKind;

    use super::*;
    use crate::command::NameCommand;
    use crate::store::MetaStore as _;
    use crate::testing::World;

    #[test]
    fn all_paths_are_found_and_unlinked_objects_have_none() {
        let mut world = World::new();
        let a = world.make(InodeId::ROOT, "a", FileKind::Directory);
        let b = world.make(a, "b", FileKind::Directory);
        let file = world.make(b, "file", FileKind::File);
        world.make(b, "other", FileKind::File);
        let name = World::name("link");
        world.attr(NameCommand::Link { inode: file, new_parent: InodeId::ROOT, new_name: name });
        let open = world.make(a, "open", FileKind::File);
        world.run(World::unlink(a, "open"));
        let batch = world.state.freeze().unwrap();
        world.store.write(&batch);

        let missing = InodeId::from_raw(9999);
        let queried = [file, b, open, missing, InodeId::ROOT];
        let names = names_in_view(world.store.view().into(), CellId::ROOT, &queried).unwrap();
        let found: Vec<_> = names
            .iter()
            .map(|names| {
                let mut paths: Vec<_> =
                    names.paths.iter().map(|path| String::from_utf8_lossy(path)).collect();
                paths.sort();
                (names.inode, names.exists, names.links, paths.join(" "))
            })
            .collect();
        let wanted = [
            (file, true, 2, "/a/b/file /link"),
            (b, true, 1, "/a/b"),
            (open, true, 0, ""),
            (missing, false, 0, ""),
            (InodeId::ROOT, true, 1, "/"),
        ];
        assert_eq!(
            found,
            wanted.map(|(inode, exists, links, paths)| (inode, exists, links, paths.to_owned()))
        );
    }
}
