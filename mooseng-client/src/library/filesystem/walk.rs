//! Resolves paths as Linux does (`path_resolution(7)`), across junctions.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mooseng_env::procfs;
use mooseng_types::permission::{SEARCH, WRITE};
use mooseng_types::{Attributes, CellId, FileKind, FileName, FsError, InodeId};

use super::FileSystem;
use super::error::{ensure, os};
use crate::common::interrupt;
use crate::library::posix::{LeaderOutcome, Name, Root, STICKY};
use crate::{ClientError, Namespace, Result};

/// The limits of Linux: `PATH_MAX`, and the symbolic links in one path.
const PATH_BYTES_MAX: usize = 4095;
const LINKS_MAX: u32 = 40;
/// Attempts at a call while other clients keep replacing its objects.
const TRIES: u32 = 16;

/// The root directory of a view.
#[derive(Debug, Clone, Copy)]
pub(super) struct Subtree {
    root: Root,
    /// The junction whose current cell the root follows. With `None`, the root stays in its cell.
    junction: Option<u32>,
}

impl Subtree {
    pub(super) fn new(directory: InodeId, namespace: &Namespace) -> Self {
        Self { root: Root(directory), junction: Root(directory).junction_to_follow(&namespace.map()) }
    }

    fn current(self, namespace: &Namespace) -> InodeId {
        let cell = self.junction.and_then(|junction| namespace.cell_at(&namespace.map(), junction));
        cell.map_or(self.root, |cell| self.root.in_cell(cell)).0
    }
}

/// What a walk does with a symbolic link at the end of the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LastLink {
    Follow,
    /// Follows it only before a trailing slash.
    Examine,
    /// Never follows it: the call is about the name.
    Keep,
}

/// Where a path leads.
#[derive(Debug)]
pub(super) struct Place {
    /// The directory of the last name. Without a name, the object itself.
    pub(super) directory: Attributes,
    /// The directories above it, each with the name that leads on.
    ancestors: Vec<(Attributes, FileName)>,
    /// `None` if the path is the root, or ends with `.` or `..`.
    pub(super) name: Option<FileName>,
    pub(super) object: Option<Attributes>,
    pub(super) has_trailing_slash: bool,
}

impl Place {
    /// Returns the object, which must exist.
    pub(super) fn existing(&self) -> io::Result<Attributes> {
        let object = self.object.ok_or_else(|| os(libc::ENOENT))?;
        ensure(!self.has_trailing_slash || object.kind == FileKind::Directory, libc::ENOTDIR).map(|()| object)
    }

    /// Returns the last name, or fails with `errno` if there is none.
    pub(super) fn name_or(&self, errno: i32) -> io::Result<Name<'_>> {
        Ok((self.directory.inode, self.name.as_ref().ok_or_else(|| os(errno))?))
    }

    /// Returns the name for a new object.
    pub(super) fn vacant(&self, kind: FileKind) -> io::Result<Name<'_>> {
        ensure(self.object.is_none(), libc::EEXIST)?;
        ensure(!self.has_trailing_slash || kind == FileKind::Directory, libc::ENOENT)?;
        self.name_or(libc::EEXIST)
    }

    pub(super) fn is_below(&self, object: &Attributes) -> bool {
        self.ancestors
            .iter()
            .map(|(directory, _)| directory)
            .chain([&self.directory])
            .any(|visited| visited.inode == object.inode)
    }

    /// Whether another user may have planted the object for this caller, in a sticky directory that `writers` may change.
    pub(super) fn may_be_planted(&self, object: &Attributes, caller: Option<u32>, writers: u16) -> bool {
        let Self { directory, .. } = self;
        directory.mode & STICKY != 0
            && directory.mode & writers != 0
            && object.uid != directory.uid
            && Some(object.uid) != caller
    }
}

/// One attempt at a call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Walk<'a> {
    pub(super) fs: &'a FileSystem,
    /// A retry uses no cached names, and keeps the files that it finds from being reaped.
    pub(super) is_retry: bool,
}

/// Turns `ENOENT` for an object that a walk has just found into `ESTALE`, after which the call is repeated.
pub(super) fn stale_if_gone(error: impl Into<io::Error>) -> io::Error {
    let error: io::Error = error.into();
    if error.raw_os_error() == Some(libc::ENOENT) { os(libc::ESTALE) } else { error }
}

impl FileSystem {
    /// Returns an object's path from the view's root, without `.`, `..` and symbolic links.
    pub fn canonicalize(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        let path = path.as_ref().to_owned();
        self.walk("canonicalize", move |walk| {
            let place = walk.resolve(&path, walk.fs.last_link())?;
            place.existing()?;
            let names = place.ancestors.iter().map(|(_, name)| name).chain(&place.name);
            let mut canonical = PathBuf::from("/");
            canonical.extend(names.map(|name| OsStr::from_bytes(name.as_bytes())));
            Ok(canonical)
        })
    }

    /// Runs a call that resolves paths, and repeats it after `ESTALE`.
    pub(super) fn walk<T: Send + 'static>(
        &self,
        name: &'static str,
        call: impl Fn(Walk<'_>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.run(name, move |fs| {
            for number in 0..TRIES {
                match call(Walk { fs, is_retry: number > 0 }) {
                    Err(error) if error.raw_os_error() == Some(libc::ESTALE) => {}
                    result => return result,
                }
            }
            Err(os(libc::ESTALE))
        })
    }

    pub(super) fn last_link(&self) -> LastLink {
        if self.follows { LastLink::Follow } else { LastLink::Examine }
    }
}

/// Puts the names of a path on a stack, the first on top.
fn push_names(stack: &mut Vec<Bytes>, path: &Bytes) {
    stack.extend(
        path.rsplit(|byte| *byte == b'/')
            .filter(|component| !component.is_empty())
            .map(|component| path.slice_ref(component)),
    );
}

/// Checks a path, or the target of a symbolic link.
pub(super) fn path_bytes(path: &Path) -> io::Result<&[u8]> {
    let bytes = path.as_os_str().as_bytes();
    ensure(!bytes.is_empty(), libc::ENOENT)?;
    ensure(bytes.len() <= PATH_BYTES_MAX, libc::ENAMETOOLONG)?;
    ensure(!bytes.contains(&0), libc::EINVAL).map(|()| bytes)
}

impl Walk<'_> {
    /// Resolves a path. The result shows the outcome of the abandoned calls on its object.
    pub(super) fn resolve(self, path: &Path, last_link: LastLink) -> io::Result<Place> {
        let changes = &self.fs.connection.changes;
        let ended = changes.abandoned_ends();
        let place = self.follow(path, last_link)?;
        changes.await_abandoned(|changed| place.object.is_some_and(|object| object.inode == changed))?;
        // An abandoned call that has ended meanwhile may have changed the path, which is then followed again.
        if changes.abandoned_ends() == ended { Ok(place) } else { self.follow(path, last_link) }
    }

    fn follow(self, path: &Path, last_link: LastLink) -> io::Result<Place> {
        let path = Bytes::copy_from_slice(path_bytes(path)?);
        let root = self.root()?;
        let has_trailing_slash = path.ends_with(b"/");
        let mut place =
            Place { directory: root, ancestors: Vec::new(), name: None, object: None, has_trailing_slash };
        let mut names = Vec::new();
        let mut links = 0;
        push_names(&mut names, &path);
        while let Some(name) = names.pop() {
            if matches!(&name[..], b"." | b"..") {
                self.check_search(&place.directory)?;
                // At the view's root there is no ancestor, so `..` stays there.
                if matches!(&name[..], b"..")
                    && let Some((above, _)) = place.ancestors.pop()
                {
                    place.directory = above;
                }
                continue;
            }
            let name = FileName::parse(&name).map_err(ClientError::from)?;
            let is_last = names.is_empty();
            let follows = !is_last
                || last_link == LastLink::Follow
                || last_link == LastLink::Examine && place.has_trailing_slash;
            match self.lookup(&place.directory, &name)? {
                Some(link) if link.kind == FileKind::Symlink && follows => {
                    links += 1;
                    ensure(links <= LINKS_MAX, libc::ELOOP)?;
                    let is_suspect = is_last && place.may_be_planted(&link, self.fs.ids().uid, WRITE);
                    ensure(!is_suspect || procfs::protection("symlinks") == 0, libc::EACCES)?;
                    let target = self
                        .fs
                        .connection
                        .cell(link.inode)?
                        .client
                        .readlink(link.inode)
                        .map_err(stale_if_gone)?;
                    if target.starts_with(b"/") {
                        place.directory = root;
                        place.ancestors = Vec::new();
                    }
                    place.has_trailing_slash |= is_last && target.ends_with(b"/");
                    push_names(&mut names, &target);
                }
                object if is_last => return Ok(Place { name: Some(name), object, ..place }),
                Some(next) if next.kind == FileKind::Directory => {
                    place.ancestors.push((place.directory, name));
                    place.directory = next;
                }
                Some(_) => return Err(os(libc::ENOTDIR)),
                None => return Err(os(libc::ENOENT)),
            }
        }
        Ok(Place { object: Some(place.directory), ..place })
    }

    fn root(self) -> Result<Attributes> {
        let namespace = &self.fs.connection.namespace;
        let root =
            self.fs.subtree.map_or_else(|| namespace.root(), |subtree| Ok(subtree.current(namespace)))?;
        let from_map = namespace.map().directory(root).map(|pinned| pinned.attributes());
        self.cross(self.leader_or_map(from_map, || self.attributes(root))?)
    }

    fn attributes(self, object: InodeId) -> Result<Attributes> {
        Ok(self.fs.connection.cell(object)?.client.attrs.getattr_cached(object)?.0)
    }

    fn check_search(self, directory: &Attributes) -> Result<()> {
        let ids = self.fs.ids();
        let connection = &self.fs.connection;
        // The cell map can only permit the search. A refusal must come from the leader.
        let map_permits = connection
            .namespace
            .map()
            .directory(directory.inode)
            .is_some_and(|pinned| ids.may_search(pinned));
        self.leader_or_map(map_permits.then_some(()), || {
            connection.cell(directory.inode)?.check_access_to(ids, directory, SEARCH)
        })
    }

    fn lookup(self, directory: &Attributes, name: &FileName) -> Result<Option<Attributes>> {
        self.check_search(directory)?;
        let connection = &self.fs.connection;
        let parent = directory.inode;
        let from_map =
            connection.namespace.map().child(parent, name.as_bytes()).map(|pinned| pinned.attributes());
        let found = self.leader_or_map(from_map, || {
            let cell = connection.cell(parent)?;
            match self.is_retry {
                true => cell.client.handles.lookup_and_retain(parent, name),
                false => cell.client.dirs.lookup_cached(parent, name).map(|(attr, _)| attr),
            }
        });
        match found {
            Err(error) if error.is(FsError::NotFound) => Ok(None),
            found => self.cross(found?).map(Some),
        }
    }

    /// Returns the root of the cell behind a junction, and any other object unchanged.
    fn cross(self, object: Attributes) -> Result<Attributes> {
        self.fs
            .connection
            .namespace
            .cell_behind(&object)?
            .map_or(Ok(object), |cell| self.attributes(cell.root()))
    }

    /// Asks the leader. While the root cell has none, the cell map answers, so that paths still lead to the other cells.
    /// `from_map` is the map's answer. It has one only for the *pinned* directories, those on the way to a junction.
    fn leader_or_map<T>(self, from_map: Option<T>, ask: impl Fn() -> Result<T>) -> Result<T> {
        let connection = &self.fs.connection;
        let Some(from_map) = from_map else { return ask() };
        if !connection.namespace.map().has_cells() {
            return ask();
        }
        let mut answer = Err(ClientError::Interrupted);
        let asked = connection.outage.ask_leader(&connection.namespace, CellId::ROOT, || {
            answer = ask();
            matches!(answer, Ok(_) | Err(ClientError::Refused(_)))
        });
        interrupt::check()?;
        if asked == LeaderOutcome::Lost { Ok(from_map) } else { answer }
    }
}
