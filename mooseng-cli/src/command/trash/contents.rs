//! Queries the contents of the trash from the leader.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, FileKind, TimeNs};

use crate::admin::{self, Cells, Masters, Unanswered, call_scan, from_root};
use crate::author::Author;
use crate::command::file::objects;
use crate::output;

/// The leader's limit on the paths of a listing.
const PATHS_MAX: usize = 64;

/// A deleted object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Deleted {
    pub(super) inode: u64,
    pub(super) is_directory: bool,
    pub(super) length_bytes: u64,
    pub(super) uid: u32,
    /// Its last path, from the file system root.
    pub(super) path: Vec<u8>,
    pub(super) parent: u64,
    /// Whether its directory must be restored first.
    pub(super) is_parent_deleted: bool,
    pub(super) deleted: TimeNs,
    /// When it expires from the trash.
    pub(super) end: TimeNs,
    pub(super) deleter: Author,
}

impl Deleted {
    /// Returns the last component of its path.
    pub(super) fn name(&self) -> &[u8] {
        self.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
    }

    /// Formats its path for display.
    pub(super) fn display_path(&self) -> String {
        output::printable(&output::raw_name(&self.path))
    }

    /// Whether it was at or below `path`.
    pub(super) fn is_at_or_below(&self, path: &[u8]) -> bool {
        admin::is_at_or_below(&self.path, path)
    }
}

impl Deleted {
    fn new(masters: &Masters, object: &schema::TrashedObject) -> Self {
        Self {
            inode: object.inode,
            is_directory: object.kind == u32::from(FileKind::Directory.raw()),
            length_bytes: object.length,
            uid: object.uid,
            path: masters.full_path(&object.path),
            parent: object.parent,
            is_parent_deleted: object.is_parent_deleted,
            deleted: TimeNs::from_raw(object.deleted_ns),
            end: TimeNs::from_raw(object.end_ns),
            deleter: object.deleter.clone().into(),
        }
    }
}

/// The trash of some cells.
pub(super) struct Contents {
    /// Grouped by cell.
    pub(super) all: Vec<Deleted>,
    /// The typed paths, from the file system root.
    pub(super) paths: Vec<Vec<u8>>,
    pub(super) unanswered: Unanswered,
}

/// Lists the trash of the cells that can have entries at or below the typed paths; without paths, of all covered cells.
pub(super) fn at(cells: &Cells, typed: &[PathBuf]) -> anyhow::Result<Contents> {
    // A typed path may be meant literally or as an escaped name. Both readings are listed, and `select` then chooses
    // one.
    let mut readings = Vec::new();
    for path in typed {
        // If the path is in a cell whose leader has not reported recently, the mount could block, so it is skipped.
        // That cell's masters are still asked below.
        if cells.silent_below(path).is_ok() {
            publish_removals(path);
        }
        let unescaped = output::unescape(path.as_os_str().as_bytes());
        readings.push(from_root(cells, path)?);
        if unescaped != path.as_os_str().as_bytes() {
            readings.extend(from_root(cells, Path::new(std::ffi::OsStr::from_bytes(&unescaped))));
        }
    }
    let mut wanted = if typed.is_empty() { cells.covered() } else { cells.covering(&readings) };
    wanted.retain(|cell| cells.selected.is_some() || !is_mirror(cells, *cell));
    let mut contents = of(cells, &wanted, &readings)?;
    contents.paths = typed.iter().map(|path| select(cells, &contents.all, path)).collect::<Result<_, _>>()?;
    Ok(contents)
}

/// Whether a cell's trash is a copy of another's.
pub(super) fn is_mirror(cells: &Cells, cell: CellId) -> bool {
    cells.junction(cell).is_some_and(|junction| {
        let is_shared = junction.primary == 0;
        !is_shared && junction.primary != u32::from(cell.raw())
    })
}

/// Converts paths from the file system root into the filter of a request, whose paths start at the cell's root. An
/// empty filter selects the whole cell. That is the result if a path covers the cell, or if there are too many.
fn inside(masters: &Masters, paths: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let root = masters.full_path(b"/");
    if paths.len() > PATHS_MAX || paths.iter().any(|path| admin::is_at_or_below(&root, path)) {
        return Vec::new();
    }
    let skipped = root.strip_suffix(b"/").unwrap_or(&root).len();
    paths
        .iter()
        .filter(|path| admin::is_at_or_below(path, &root))
        .map(|path| path[skipped..].to_vec())
        .collect()
}

/// Lists the object with this inode, and the deleted directories above it. The list is empty if the object is not in
/// the trash.
pub(super) fn around(cells: &Cells, cell: CellId, inode: u64) -> anyhow::Result<Contents> {
    let masters = cells.masters(cell);
    let page = call_scan(&masters, &pb::ListTrashRequest { from: inode }, "listing the trash")?;
    let found = page
        .objects
        .first()
        .filter(|object| object.inode == inode)
        .map(|object| masters.full_path(&object.path));
    match found {
        Some(path) => of(cells, &[cell], &[path]),
        None => of(cells, &[], &[]),
    }
}

/// Lists the trash of these cells: at least what is at or below the paths, and the directories above them.
fn of(cells: &Cells, wanted: &[CellId], paths: &[Vec<u8>]) -> anyhow::Result<Contents> {
    let mut all = Vec::new();
    let unanswered = cells.each_of(wanted, |masters| {
        let mut from = 0;
        let mut own = Vec::new();
        loop {
            let request = schema::ListTrashRequest {
                from,
                paths: inside(masters, paths).into_iter().map(Into::into).collect(),
            };
            let reply = call_scan(masters, &request, "listing the trash")?;
            own.extend(reply.objects.iter().map(|object| Deleted::new(masters, object)));
            // `next` is 0 on the last page. A cell that fails before that adds nothing to `all`.
            if reply.next <= from {
                all.extend(own);
                return Ok(());
            }
            from = reply.next;
        }
    })?;
    Ok(Contents { all, paths: Vec::new(), unanswered })
}

/// Makes the mount that holds `path`, if any, send its queued removals, as it does before it serves `statvfs`. The path
/// may be deleted, so the nearest directory that exists is used.
fn publish_removals(path: &Path) {
    let whole = std::path::absolute(path).unwrap_or_default();
    for above in whole.ancestors() {
        if rustix::fs::statvfs(above).is_ok() {
            break;
        }
    }
}

/// Converts a typed path to one from the file system root. It is taken literally or as an escaped name, whichever
/// matches something in `all`.
fn select(cells: &Cells, all: &[Deleted], typed: &Path) -> anyhow::Result<Vec<u8>> {
    let matches = |path: &Path| {
        from_root(cells, path).is_ok_and(|path| all.iter().any(|object| object.is_at_or_below(&path)))
    };
    from_root(cells, &objects::choose(typed, matches)?)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) fn deleted(inode: u64, path: &str, parent: (u64, bool)) -> Deleted {
        Deleted {
            inode,
            is_directory: path.ends_with('/'),
            length_bytes: 1,
            uid: 0,
            path: path.trim_end_matches('/').as_bytes().to_vec(),
            parent: parent.0,
            is_parent_deleted: parent.1,
            deleted: TimeNs::from_raw(i64::try_from(inode).unwrap()),
            end: TimeNs::from_raw(99),
            deleter: Author::default(),
        }
    }

    #[test]
    fn path_prefix_matches_whole_components() {
        let file = deleted(5, "/dir/file", (1, false));
        for above in ["/", "/dir", "/dir/", "/dir/file"] {
            assert!(file.is_at_or_below(above.as_bytes()), "{above}");
        }
        for other in ["/di", "/dir/fil", "/dir/file/x", "/other"] {
            assert!(!file.is_at_or_below(other.as_bytes()), "{other}");
        }
        assert_eq!(file.name(), b"file");
    }

    #[test]
    fn cell_is_asked_only_for_its_part_of_the_paths() {
        let cells = admin::test_cells(&["/east"]);
        let inside = |cell, path: &str| inside(&cells.masters(CellId::from_raw(cell)), &[path.into()]);
        assert_eq!([inside(0, "/a/b"), inside(1, "/east/b")], [[b"/a/b".to_vec()], [b"/b".to_vec()]]);
        assert!([inside(0, "/"), inside(1, "/"), inside(1, "/east")].iter().all(Vec::is_empty));
    }

    #[test]
    fn unmounted_path_is_relative_to_root() {
        let cells = admin::test_cells(&[]);
        let all = [deleted(5, "/no such dir/a\nb", (1, false))];
        let select = |typed| select(&cells, &all, Path::new(typed)).unwrap();
        assert_eq!(select("/dir/that is not there"), b"/dir/that is not there");
        assert_eq!(select(r"/no such dir/a\x0ab"), b"/no such dir/a\nb");
    }
}
