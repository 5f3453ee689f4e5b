//! Finds the cells that a path concerns, and how to reach them: directly, or without a credential through a mount.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use mooseng_client::FileRequest;
use mooseng_protocol::pb;
use mooseng_tree::mount::{normalize, split_at_mount};
use mooseng_types::CellId;

use super::feed::{Feed, Origin, Source};
use crate::Target;
use crate::admin::{self, Cells, OnLocalPath, paths};

/// The wanted part of the file system.
pub(super) enum Scope<'a> {
    /// A path from the file system root.
    Cluster { target: &'a Target, path: Vec<u8> },
    /// A local path, and the point of its mount.
    Mount { point: PathBuf, path: PathBuf },
}

impl<'a> Scope<'a> {
    /// Interprets a typed path; without one, the scope is all that the caller can see.
    pub(super) fn new(target: &'a Target, typed: Option<&Path>) -> anyhow::Result<Self> {
        // The object may be gone, so a name counts as escaped unless it exists literally.
        let is_literal = |path: &Path| paths::unescaped(path) == path || path.symlink_metadata().is_ok();
        let typed = typed.map(|path| if is_literal(path) { path.to_owned() } else { paths::unescaped(path) });
        let is_administrator = admin::masters(target).is_ok_and(|masters| masters.is_administrator());
        let local = typed.as_deref().unwrap_or(Path::new("."));
        // Only an administrator may ask the masters directly. Anyone else goes through the path's mount, if it has one.
        if !is_administrator
            && let Some(whole) = paths::mounted(&paths::resolved(local)?)
            && let Some((point, below)) = split_at_mount(&normalize(&whole))
        {
            let path = if typed.is_some() { normalize(&point.join(below)) } else { point.clone() };
            return Ok(Self::Mount { point, path });
        }
        let Some(typed) = typed else { return Ok(Self::Cluster { target, path: b"/".to_vec() }) };
        OnLocalPath::Note.check(&typed)?;
        let cells = Cells::open(target)?;
        // Resolving links goes through the mount, which would hang if the path is in a cell that does not answer.
        let real = if cells.silent_below(&typed).is_ok() { paths::resolved(&typed)? } else { typed };
        Ok(Self::Cluster { target, path: admin::from_root(&cells, &real)? })
    }

    /// Returns a feed for each cell that has a part of the scope now.
    pub(super) fn feeds(&self, since_ns: i64) -> anyhow::Result<Vec<Feed>> {
        match self {
            Self::Cluster { target, path } => {
                let cells = Cells::open(target)?;
                let feed = |cell| {
                    let masters = cells.masters(cell);
                    let origin = origin(&cells, cell);
                    let top = masters.full_path(b"/");
                    let is_silent = cells.silent().contains(&cell);
                    let feed = Feed::new(Source::Leader(masters.into(), origin), &top, path, since_ns);
                    if is_silent && is_mirror(&cells, cell) { feed.unreachable() } else { feed }
                };
                Ok(cells.covering(std::slice::from_ref(path)).into_iter().map(feed).collect())
            }
            Self::Mount { point, path } => {
                let usage = FileRequest::Usage.ask::<pb::GetUsageReply>(point).unwrap_or_default();
                let junctions =
                    usage.junctions.iter().map(|junction| point.join(OsStr::from_bytes(&junction.path)));
                let concerned =
                    junctions.filter(|junction| junction.starts_with(path) || path.starts_with(junction));
                let feed = |top: PathBuf| {
                    let source = Source::Mount(top.clone(), None);
                    Feed::new(source, top.as_os_str().as_bytes(), path.as_os_str().as_bytes(), since_ns)
                };
                Ok(std::iter::once(point.clone()).chain(concerned).map(feed).collect())
            }
        }
    }
}

/// Whether another cell is the primary of this one. With `--cell`, no cell counts as a mirror.
fn is_mirror(cells: &Cells, cell: CellId) -> bool {
    // A shared directory has no primary, which the map gives as 0.
    let has_other_primary =
        |junction: &pb::Junction| junction.primary != 0 && junction.primary != u32::from(cell.raw());
    cells.selected.is_none() && cells.junction(cell).is_some_and(has_other_primary)
}

/// Returns which of a cell's changes to show. Mirrors and the members of a shared directory repeat each other's
/// changes, so each cell shows only its own, unless it is the root cell or the only one selected.
fn origin(cells: &Cells, cell: CellId) -> Origin {
    if cell == CellId::ROOT || cells.selected.is_some() { Origin::Any } else { Origin::Own }
}
