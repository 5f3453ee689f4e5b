//! The expected state of the file system through both mounts: names, files, and what each mount must see.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::content::Content;

/// A mount, by its index.
pub(super) type Side = usize;
pub(super) type FileNumber = u64;

pub(super) fn other(side: Side) -> Side {
    1 - side
}

/// How long a `stat` without an open may return an old size; the kernel caches attributes for one second.
const CACHE_TIMEOUT: Duration = Duration::from_millis(1500);
const SIZES_MAX: usize = 64;

/// A file, with or without a name.
#[derive(Debug, Default)]
pub(super) struct Node {
    pub(super) content: Content,
    /// Whether each mount has opened the file since the other changed it, which makes reads through its handles
    /// current.
    pub(super) is_current: [bool; 2],
    /// The handle with writes that no close or sync has covered yet.
    pub(super) unsaved: Option<u64>,
    sizes: VecDeque<(Instant, u64)>,
}

impl Node {
    /// Notes that `side` changes it now: to be called before the change.
    pub(super) fn changing(&mut self, side: Side) {
        if let Some(is_current) = self.is_current.get_mut(other(side)) {
            *is_current = false;
        }
        self.sizes.push_back((Instant::now(), self.content.size()));
        if self.sizes.len() > SIZES_MAX {
            self.sizes.pop_front();
        }
    }

    /// Whether a `stat` may return this size.
    pub(super) fn may_have_size(&self, size: u64) -> bool {
        size == self.content.size()
            || self.sizes.iter().any(|(until, old)| *old == size && until.elapsed() < CACHE_TIMEOUT)
    }
}

/// An open file.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) number: u64,
    pub(super) side: Side,
    pub(super) file: FileNumber,
    pub(super) append: bool,
    /// Shared only during an operation, since closing a duplicate descriptor would flush the file.
    pub(super) open: Arc<File>,
}

/// All names and files.
#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) names: BTreeMap<String, FileNumber>,
    pub(super) files: BTreeMap<FileNumber, Node>,
    pub(super) handles: Vec<Handle>,
}

impl Model {
    /// Drops files that have neither a name nor a handle.
    pub(super) fn prune(&mut self) {
        let (names, handles) = (&self.names, &self.handles);
        self.files.retain(|number, _| {
            names.values().any(|named| named == number) || handles.iter().any(|handle| handle.file == *number)
        });
    }

    pub(super) fn node(&mut self, file: FileNumber) -> &mut Node {
        self.files.entry(file).or_default()
    }

    /// The handle of that number.
    pub(super) fn handle(&self, number: u64) -> Option<&Handle> {
        self.handles.iter().find(|handle| handle.number == number)
    }
}
