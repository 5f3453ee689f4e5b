//! One full scan of the metadata: what it reads, and the reply with its result.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_meta::history::Author;
use mooseng_meta::{
    CheckReport, FormatError, Names, StoreView, TrashEntry, check_view, deletions_in_view, names_in_view,
};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, FileKind, InodeId};
use prost::Message;

/// The maximum number of objects whose names one request may ask for.
pub(super) const NAMED_MAX: usize = 10_000;

/// The maximum number of deleted objects in one reply.
const TRASHED_MAX: usize = 10_000;

/// The maximum number of paths to which a listing of the trash is limited.
pub(super) const PATHS_MAX: usize = 64;

/// Bytes of paths after which a reply takes no more objects. The paths of one object fit into the rest of the frame.
pub(super) const PATHS_BYTES: usize = 4 << 20;

/// The purpose of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Scan {
    /// Check the consistency of the metadata.
    Check,
    /// Find the paths of these objects.
    Names(Vec<InodeId>),
    /// List the restorable deleted objects, starting at this one.
    Trash(InodeId),
}

/// The result of a scan.
#[derive(Debug)]
pub enum ScanResult {
    /// The result of a check.
    Checked(CheckReport),
    /// Names of objects.
    Names(Vec<Names>),
    /// Deleted objects.
    Trash(Vec<TrashEntry>),
}

/// A `ScanResult` together with the data that cannot be added to that public type without breaking its API.
#[derive(Debug)]
pub(crate) struct ScanOutput {
    result: ScanResult,
    /// Who deleted each object of a trash listing, in the same order. It may be empty.
    deleters: Vec<Author>,
}

impl From<ScanResult> for ScanOutput {
    fn from(result: ScanResult) -> Self {
        Self { result, deleters: Vec::new() }
    }
}

impl Scan {
    pub(super) fn for_names(cell: CellId, request: &pb::FindNamesRequest) -> Result<Self, CallError> {
        let inodes: Vec<InodeId> = request.inodes.iter().copied().map(InodeId::from_raw).collect();
        let rejected = |message: String| Err(CallError::Rejected { message });
        if inodes.len() > NAMED_MAX {
            return rejected(format!("a request can look up the names of at most {NAMED_MAX} objects"));
        }
        match inodes.iter().find(|inode| inode.cell() != cell) {
            Some(other) => rejected(format!("{other} is in {}: select it with --cell", other.cell())),
            None => Ok(Self::Names(inodes)),
        }
    }

    /// Whether a row counts as progress: inodes, directory entries and chunks, whose numbers are known in advance.
    #[must_use]
    pub fn counts(key: &[u8]) -> bool {
        matches!(key.first(), Some(b'i' | b'd' | b'c'))
    }

    /// Scans the rows of this cell's store. This can be slow.
    pub fn read(&self, view: Arc<dyn StoreView>, cell: CellId) -> Result<ScanResult, FormatError> {
        self.run(view, cell).map(|output| output.result)
    }

    /// Like `read`, with the whole output.
    pub(crate) fn run(&self, view: Arc<dyn StoreView>, cell: CellId) -> Result<ScanOutput, FormatError> {
        Ok(match self {
            Self::Check => ScanResult::Checked(check_view(view, cell)?).into(),
            Self::Names(inodes) => ScanResult::Names(names_in_view(view, cell, inodes)?).into(),
            Self::Trash(from) => {
                // One more object is read than a reply holds, to tell where the next page begins.
                let (trashed, deleters) =
                    deletions_in_view(view, cell, *from, TRASHED_MAX + 1)?.into_iter().unzip();
                ScanOutput { result: ScanResult::Trash(trashed), deleters }
            }
        })
    }
}

impl ScanOutput {
    pub(super) fn reply(&self, damage: &[String], paths: &[Bytes]) -> Vec<u8> {
        match &self.result {
            ScanResult::Checked(found) => {
                let mut reply = checked(found);
                reply.violations.extend_from_slice(damage);
                reply.encode_to_vec()
            }
            ScanResult::Names(names) => named(names).encode_to_vec(),
            ScanResult::Trash(trashed) => listed(trashed, &self.deleters, paths).encode_to_vec(),
        }
    }
}

fn checked(found: &CheckReport) -> pb::CheckReply {
    let violations = found.violations.iter().map(ToString::to_string).collect();
    pb::CheckReply { violations, inodes: found.totals.inodes, chunks: found.totals.chunks }
}

pub(super) fn named(names: &[Names]) -> pb::FindNamesReply {
    // The object that crosses the limit is still included, so that every reply has at least one.
    let mut bytes = 0;
    let fitting = names.iter().take_while(|names| {
        let fits = bytes < PATHS_BYTES;
        bytes += names.paths.iter().map(Vec::len).sum::<usize>();
        fits
    });
    let object = |names: &Names| pb::ObjectNames {
        inode: names.inode.raw(),
        exists: names.exists,
        links: names.links,
        paths: names.paths.iter().map(|path| path.clone().into()).collect(),
    };
    pb::FindNamesReply { objects: fitting.map(object).collect() }
}

/// Whether an object is at or below one of the paths, or is a directory above one, which a restore would need. An empty
/// list selects every object.
fn is_wanted(entry: &TrashEntry, paths: &[Bytes]) -> bool {
    let is_at_or_below = |path: &[u8], above: &[u8]| {
        path.strip_prefix(above.strip_suffix(b"/").unwrap_or(above))
            .is_some_and(|rest| matches!(rest, [] | [b'/', ..]))
    };
    let is_dir = entry.attr.kind == FileKind::Directory;
    paths.is_empty()
        || paths
            .iter()
            .any(|path| is_at_or_below(&entry.path, path) || is_dir && is_at_or_below(path, &entry.path))
}

fn listed(trashed: &[TrashEntry], deleters: &[Author], paths: &[Bytes]) -> schema::ListTrashReply {
    let mut bytes = 0;
    let fitting = trashed.iter().take(TRASHED_MAX).take_while(|trashed| {
        let fits = bytes < PATHS_BYTES;
        bytes += trashed.path.len();
        fits
    });
    let (page, rest) = trashed.split_at(fitting.count());
    let object = |(at, trashed): (usize, &TrashEntry)| schema::TrashedObject {
        inode: trashed.attr.inode.raw(),
        kind: trashed.attr.kind.raw().into(),
        length: if trashed.attr.kind == FileKind::File { trashed.attr.size } else { 0 },
        uid: trashed.attr.uid,
        path: trashed.path.clone().into(),
        parent: trashed.parent.raw(),
        is_parent_deleted: trashed.is_parent_deleted,
        deleted_ns: trashed.deleted.raw(),
        end_ns: trashed.end.raw(),
        deleter: deleters.get(at).map(super::reply_parts::author),
    };
    let objects =
        page.iter().enumerate().filter(|(_, trashed)| is_wanted(trashed, paths)).map(object).collect();
    // The next page begins at the first object that did not fit. 0 ends the listing.
    let next = rest.first().map_or(0, |trashed| trashed.attr.inode.raw());
    schema::ListTrashReply { objects, next }
}
