//! Lists the history of a tree, with the paths that its objects had at the time.
//!
//! Each change is a *record* with a `serial`, its number in the history. A record names only directories and objects,
//! so a path "at a record" is rebuilt from the present names and from the later records that have changed them.

mod names;

use mooseng_types::{FileKind, FileName, InodeId, Squash, TimeNs};

pub use self::names::NameCache;
use self::names::Unfinished;
use crate::confinement::DEPTH_MAX;
use crate::history::{Action, Author, ObjectChange, Place, Position, Record};
use crate::op::view::View;
use crate::state::MetaState;
use crate::tables::Tables;

/// The records and directories that one request examines, which bounds the delay of others.
const STEPS_MAX: usize = 2048;
/// The size of a page after which it takes no further change. It must fit into an extended attribute.
const PAGE_BYTES: usize = 40 << 10;
/// What a change takes in a page beside its texts.
const CHANGE_BYTES: usize = 96;
/// Longer paths end in dots.
const PATH_MAX: usize = 8 << 10;

/// Selects changes.
#[derive(Debug)]
pub struct Query<'a> {
    /// The directory at which paths begin. Changes outside it are left out.
    pub top: InodeId,
    /// Only changes at and below this path count, and those of the directories above it.
    pub path: &'a [u8],
    /// Where the page begins; `None` for the oldest change.
    pub from: Option<Position>,
    /// Earlier changes are left out.
    pub since: TimeNs,
    /// What a client of an export may see.
    pub view: Option<&'a View<'a>>,
}

/// A change in a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// When the masters applied it.
    pub time: TimeNs,
    /// Who made it. A client of an export does not learn of other clients.
    pub author: Author,
    /// The object.
    pub object: InodeId,
    /// Its type.
    pub kind: FileKind,
    /// What happened.
    pub action: Action,
    /// Its path; for a rename the old one, or `None` if that is outside the top.
    pub path: Option<Vec<u8>>,
    /// For a rename the new path, unless that is outside the top.
    pub new_path: Option<Vec<u8>>,
}

/// A part of a listing. It may be empty although more follows.
#[derive(Debug, Default)]
pub struct Page {
    /// The changes, in the order of the log.
    pub changes: Vec<Change>,
    /// Where the next page begins.
    pub next: Position,
    /// Whether the history goes on after `next`.
    pub has_more: bool,
    /// Set if changes between the start of the query and this time are forgotten.
    pub gap_until: Option<TimeNs>,
}

impl MetaState {
    /// Returns a page of the recent changes to names and permissions.
    #[doc(hidden)]
    pub fn history(&self, query: &Query<'_>, names: &mut NameCache) -> Page {
        let tables = &self.tables;
        let epoch = self.membership().epoch;
        // `from` is a log index and an ordinal within that entry. A position from another epoch counts as none, so the
        // listing starts again at the oldest change.
        let from = query
            .from
            .filter(|position| position.epoch == epoch)
            .map_or((0, 0), |position| (position.index, position.ordinal));
        // `begins` is the point before which changes may be missing. That is a gap only if the query starts before it,
        // both in position and in time.
        let gap = tables.history.begins.filter(|(offset, time)| from < *offset && query.since <= *time);
        let next = Position { epoch, index: self.applied_index() + 1, ordinal: 0 };
        let mut page = Page { next, gap_until: gap.map(|(_, time)| time), ..Page::default() };

        names.begin_request();
        let mut lister = Lister { tables, query, names, last_directory: None, steps: 0, bytes: 0 };
        for (serial, record) in tables.history.since(from) {
            let Ok(change) = lister.describe(serial, record) else {
                page.next = Position { epoch, index: record.index, ordinal: record.ordinal };
                page.has_more = true;
                break;
            };
            page.changes.extend(change);
        }
        page
    }
}

/// The work of one request.
struct Lister<'a> {
    tables: &'a Tables,
    query: &'a Query<'a>,
    names: &'a mut NameCache,
    /// The last result of [`Lister::directory_path`].
    last_directory: Option<(InodeId, Option<Vec<u8>>)>,
    steps: usize,
    bytes: usize,
}

impl Lister<'_> {
    /// Returns a record as a change, if the query selects it. `Unfinished` means that the page must end before this
    /// record, because the request has done enough work.
    fn describe(&mut self, serial: u64, record: &Record) -> Result<Option<Change>, Unfinished> {
        if self.steps >= STEPS_MAX || self.bytes >= PAGE_BYTES {
            return Err(Unfinished);
        }
        self.steps += 1;
        let change = &record.change;
        // A directory that loses its name changes the paths below it, so the cached path is dropped.
        if change.kind == FileKind::Directory && change.from.is_some() {
            self.last_directory = None;
        }
        if record.stamp < self.query.since {
            return Ok(None);
        }
        let (path, new_path) = match (&change.from, &change.to) {
            (Some(from), Some(to)) => (self.path_of(from, serial)?, self.path_of(to, serial)?),
            (Some(only), None) | (None, Some(only)) => (self.path_of(only, serial)?, None),
            (None, None) => (self.object_path(change, serial)?, None),
        };
        if !path.iter().chain(&new_path).any(|path| are_nested(path, self.query.path)) {
            return Ok(None);
        }
        let may_know_author =
            self.query.view.is_none_or(|view| Some(view.confinement.export) == record.export);
        let author = if may_know_author { record.author.clone() } else { Author::default() };
        let [path, new_path] = [path, new_path].map(|path| path.map(shortened));
        self.bytes += CHANGE_BYTES + author.client.len();
        self.bytes += path.iter().chain(&new_path).map(Vec::len).sum::<usize>();
        let object = change.object;
        let kind = change.kind;
        let action = change.action;
        Ok(Some(Change { time: record.stamp, author, object, kind, action, path, new_path }))
    }

    /// Returns the path that an entry had at a record; `None` if it was outside the top or is hidden.
    fn path_of(&mut self, place: &Place, serial: u64) -> Result<Option<Vec<u8>>, Unfinished> {
        Ok(self.directory_path(place.directory, serial)?.map(|path| [&path[..], &place.name].join(&b'/')))
    }

    /// Like `path_of`, for an object. Its name is sought only if its directory matters.
    fn object_path(&mut self, change: &ObjectChange, serial: u64) -> Result<Option<Vec<u8>>, Unfinished> {
        let object = change.object;
        if object == self.query.top {
            return Ok(Some(b"/".to_vec()));
        }
        let Some(directory) = change.directory else { return Ok(None) };
        let path = self.directory_path(directory, serial)?.filter(|path| are_nested(path, self.query.path));
        let Some(path) = path else { return Ok(None) };
        Ok(Some([path, self.name_at(directory, object, serial)?].join(&b'/')))
    }

    /// Like `path_of`, for a directory whose entries are shown. The path of the top is empty.
    fn directory_path(&mut self, directory: InodeId, serial: u64) -> Result<Option<Vec<u8>>, Unfinished> {
        if let Some((_, path)) = self.last_directory.as_ref().filter(|(last, _)| *last == directory) {
            return Ok(path.clone());
        }
        let mut path = None;
        if let Some(chain) = self.chain_to_top(directory, serial) {
            let mut joined = Vec::new();
            // Each pair is a directory and its parent.
            for pair in chain.windows(2).rev() {
                joined.push(b'/');
                joined.extend(self.name_at(pair[1], pair[0], serial)?);
            }
            path = Some(joined);
        }
        self.last_directory = Some((directory, path.clone()));
        Ok(path)
    }

    /// Returns a directory and those above it, up to the top, if the caller may list them all.
    fn chain_to_top(&mut self, directory: InodeId, serial: u64) -> Option<Vec<InodeId>> {
        let squashed = self.query.view.filter(|view| view.confinement.squash != Squash::None);
        let mut chain = Vec::new();
        let mut at = directory;
        // Only a client of an export that squashes users needs permission to list a directory.
        while chain.len() <= DEPTH_MAX && squashed.is_none_or(|view| view.check_list(at).is_ok()) {
            self.steps += 1;
            chain.push(at);
            if at == self.query.top {
                return Some(chain);
            }
            at = self.directory_at(at, serial)?;
        }
        None
    }

    /// Returns the parent that a directory had at a record: that of the next name that it lost, or else its present one.
    fn directory_at(&self, object: InodeId, serial: u64) -> Option<InodeId> {
        let lost = self.tables.history.lost_names(object, serial).next();
        lost.map(|place| place.directory).or_else(|| self.tables.rows.directories_of(object, 0).pop())
    }

    /// Returns the name that an object had in a directory at a record, or dots if it is unknown.
    fn name_at(&mut self, directory: InodeId, object: InodeId, serial: u64) -> Result<Vec<u8>, Unfinished> {
        if let Some(place) =
            self.tables.history.lost_names(object, serial).find(|lost| lost.directory == directory)
        {
            return Ok(place.name.to_vec());
        }
        if self.tables.rows.trees.snapshots_dir_at(object).is_some() {
            return Ok(mooseng_types::snapshot::DIRECTORY.into());
        }
        let likely =
            self.tables.history.last_name(object, serial).and_then(|place| FileName::parse(&place.name).ok());
        let name = self.names.find(self.tables, (directory, object), likely)?;
        Ok(name.map_or(b"...".to_vec(), |name| name.as_bytes().to_vec()))
    }
}

/// Whether one path is at or below the other.
fn are_nested(one: &[u8], other: &[u8]) -> bool {
    let [one, other] =
        [one, other].map(|path| path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()));
    one.zip(other).all(|(one, other)| one == other)
}

fn shortened(mut path: Vec<u8>) -> Vec<u8> {
    if path.len() > PATH_MAX {
        path.truncate(PATH_MAX);
        path.extend(b"...");
    }
    path
}
