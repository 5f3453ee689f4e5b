//! How commands find an object and reach its leader: through the mount, which serves a file's owner and root, or with
//! the command's own credential.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, anyhow};
use mooseng_client::{FileRequest, FileRequestError, FileSystem};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_types::{CellId, InodeId};
use parking_lot::Mutex;

use super::objects::{Object, Stat};
use super::source::{self, Source};
use crate::admin::{self, Cells, Chunk, Masters, OnLocalPath, Transport, paths};
use crate::exit::Exit;
use crate::{Target, output};

type ServerNames = Arc<BTreeMap<u32, String>>;

/// The result of the first attempt, with an error's exit code and text.
type Once<T> = OnceLock<Result<T, (Exit, String)>>;

fn once<T>(slot: &Once<T>, open: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<&T> {
    let opened = slot.get_or_init(|| open().map_err(|error| (Exit::of(&error), format!("{error:#}"))));
    opened.as_ref().map_err(|(exit, why)| exit.error(anyhow!("{why}")))
}

pub(crate) struct Access<'a> {
    target: &'a Target,
    masters: OnceLock<Result<Masters, String>>,
    cells: Once<Cells>,
    files: Once<FileSystem>,
    /// The names of the chunkservers, by the device of a mount, because the paths may be on several clusters.
    servers: Mutex<BTreeMap<Option<u64>, ServerNames>>,
}

impl<'a> Access<'a> {
    pub(crate) fn new(target: &'a Target) -> Self {
        Self {
            target,
            masters: OnceLock::new(),
            cells: OnceLock::new(),
            files: OnceLock::new(),
            servers: Mutex::default(),
        }
    }

    /// Whether the command line names a cluster and the key is readable.
    pub(crate) fn is_named(&self) -> bool {
        (!self.target.master.is_empty() || self.target.data.is_some()) && self.masters().is_ok()
    }

    /// Returns the masters of an object's cell.
    pub(crate) fn owner(&self, object: &Object) -> anyhow::Result<Masters> {
        Ok(self.cells()?.owner(object.stat.ino()))
    }

    /// Finds the object at a typed path, in order to change it. Fails instead of waiting if its cell is known not to
    /// answer. It does not follow a final symbolic link.
    pub(crate) fn object(&self, typed: &Path) -> anyhow::Result<Object> {
        self.resolve(typed, OnLocalPath::Refuse)
    }

    /// The same for a command that only reads.
    pub(crate) fn object_to_read(&self, typed: &Path) -> anyhow::Result<Object> {
        self.resolve(typed, OnLocalPath::Note)
    }

    /// Finds the object at a path on a mount, or at a path from the file system root.
    pub(crate) fn resolve(&self, typed: &Path, on_local_path: OnLocalPath) -> anyhow::Result<Object> {
        let Some(path) = paths::rooted(typed) else {
            self.refuse_silent(typed)?;
            return Object::at(typed);
        };
        on_local_path.check(typed)?;
        self.cells().with_context(|| format!("{} is not on a mounted MooseNG", output::path(typed)))?;
        self.look_up(&paths::choose(&path, |path| self.look_up(path).is_ok())?)
    }

    /// Finds the object at a relative path below another.
    pub(crate) fn below(&self, directory: &Object, rest: &Path) -> anyhow::Result<Object> {
        let path = directory.path.join(rest);
        if !directory.is_on_mount() {
            return self.look_up(&path);
        }
        self.refuse_silent(&path)?;
        Object::exactly_at(&path)
    }

    /// Returns the object that a symbolic link leads to, and any other as it is.
    pub(crate) fn follow(&self, object: Object) -> anyhow::Result<Object> {
        if object.stat.is_dir() || object.stat.is_file() {
            return Ok(object);
        }
        match self.source(&object)? {
            Source::Mount => Object::exactly_at(&object.path.canonicalize().unwrap_or(object.path)),
            Source::Library(files) => self.look_up(&files.canonicalize(&object.path).unwrap_or(object.path)),
        }
    }

    /// Finds the object at a path from the file system root. A directory needs only the administrator's credential.
    fn look_up(&self, path: &Path) -> anyhow::Result<Object> {
        let (masters, below) = self.cells()?.place_from_root(path.as_os_str().as_bytes().to_vec());
        let request = pb::FindDirectoryRequest { path: below.into() };
        // An administrator asks the leader, which finds only directories. Anything else needs the client library.
        let files = match masters.is_administrator().then(|| admin::call_leader(&masters, &request)) {
            Some(Ok(found)) => {
                return Ok(Object { path: path.to_owned(), stat: Stat::Directory(found.inode) });
            }
            Some(Err(error)) if Exit::of(&error) == Exit::NoLeader => return Err(error),
            Some(Err(error)) => self.files().with_context(|| format!("{}: {error:#}", output::path(path)))?,
            None => self.files().with_context(|| output::path(path))?,
        };
        let stat =
            files.symlink_metadata(path).with_context(|| format!("{} in the cluster", output::path(path)))?;
        Ok(Object { path: path.to_owned(), stat: Stat::Library(stat) })
    }

    /// Returns where the objects below this one are read.
    pub(crate) fn source(&self, object: &Object) -> anyhow::Result<Source<'_>> {
        if object.is_on_mount() { Ok(Source::Mount) } else { self.files().map(Source::Library) }
    }

    fn files(&self) -> anyhow::Result<&FileSystem> {
        once(&self.files, || source::connect(self.target, &admin::masters(self.target)?))
    }

    /// Returns the cell map if the command line names the cluster, or if the command has already needed the map.
    fn known_cells(&self) -> Option<&Cells> {
        if self.is_named() || self.cells.get().is_some() { self.cells().ok() } else { None }
    }

    /// Fails if a path on a mount is in a cell that is known not to answer, where a system call would wait.
    fn refuse_silent(&self, local: &Path) -> anyhow::Result<()> {
        match self.known_cells() {
            Some(cells) => cells.silent_below(local).map(drop),
            None => Ok(()),
        }
    }

    /// Returns the directories below an object that a walk must not enter, and why. Only a known cluster can tell.
    pub(crate) fn silent_below(&self, root: &Object) -> anyhow::Result<Vec<(PathBuf, String)>> {
        match self.known_cells() {
            None => Ok(Vec::new()),
            Some(cells) if root.is_on_mount() => cells.silent_below(&root.path),
            Some(cells) => cells.silent_below_root(root.path.as_os_str().as_bytes(), &root.path),
        }
    }

    pub(crate) fn cells(&self) -> anyhow::Result<&Cells> {
        once(&self.cells, || Cells::open(self.target))
    }

    fn masters(&self) -> Result<&Masters, &String> {
        self.masters
            .get_or_init(|| admin::masters(self.target).map_err(|error| format!("{error:#}")))
            .as_ref()
    }

    /// Lists the chunks of a file.
    pub(crate) fn chunks(&self, file: &Object) -> anyhow::Result<Vec<Chunk>> {
        let mut chunks = Vec::new();
        let mut from_index = 0;
        loop {
            let request = pb::ListChunksRequest { inode: file.stat.ino(), from_index, ..Default::default() };
            let page = self.ask(file, &FileRequest::Chunks { from_index }, &request)?;
            let Some(last) = page.chunks.last() else { return Ok(chunks) };
            from_index = last.index.saturating_add(1);
            let servers = self.server_names(file)?;
            chunks.extend(page.chunks.into_iter().map(|chunk| Chunk::new(chunk, &servers)));
            if page.end {
                return Ok(chunks);
            }
        }
    }

    fn server_names(&self, file: &Object) -> anyhow::Result<ServerNames> {
        let mut known = self.servers.lock();
        if let Some(names) = known.get(&file.stat.device()) {
            return Ok(Arc::clone(names));
        }
        let status = self.ask(file, &FileRequest::Servers, &pb::ClusterStatusRequest {})?;
        let names = Arc::new(status.servers.into_iter().map(|server| (server.id, server.name)).collect());
        known.insert(file.stat.device(), Arc::clone(&names));
        Ok(names)
    }

    /// Returns the name of an object's class; empty if the object is gone.
    pub(super) fn class(&self, object: &Object) -> anyhow::Result<String> {
        let request = pb::ExplainClassRequest { inodes: vec![object.stat.ino()] };
        let reply = self.ask(object, &FileRequest::Class, &request)?;
        Ok(reply.objects.into_iter().next().map(|object| object.class).unwrap_or_default())
    }

    /// Returns 1 if the object had another class, else 0.
    pub(crate) fn set_class(&self, object: &Object, name: &str, dry_run: bool) -> anyhow::Result<u32> {
        let request = pb::SetClassRequest { name: name.into(), inodes: vec![object.stat.ino()], dry_run };
        let set = || Ok(self.change(object, &FileRequest::SetClass(name.into()), &request, dry_run)?.changed);
        // A derived class is defined by its name, such as `3` or `gold.trash-24h`. Only the root cell creates one at
        // its first use, so if another cell refuses the request, the class is created in the root cell, and the request
        // is repeated.
        let may_lack_class = !dry_run && InodeId::from_raw(object.stat.ino()).cell() != CellId::ROOT;
        let result: anyhow::Result<u32> = set();
        if result.is_ok() || !may_lack_class {
            return result;
        }
        let is_created = self.masters().is_ok_and(|masters| masters.derive_class(name, output::note).is_ok());
        if is_created { set() } else { result }
    }

    pub(super) fn rescue(
        &self,
        file: &Object,
        chunk: &Chunk,
        force: bool,
        dry_run: bool,
    ) -> anyhow::Result<pb::RescueChunkReply> {
        let request = pb::RescueChunkRequest { chunk: chunk.chunk, force, dry_run };
        self.change(file, &FileRequest::Rescue { index: chunk.index, force }, &request, dry_run)
    }

    /// Makes a change. It sends `request` to the leader if the command line names the cluster or the object is on no
    /// mount, and otherwise passes `relayed` to the mount.
    fn change<R: Rpc>(
        &self,
        object: &Object,
        relayed: &FileRequest,
        request: &R,
        dry_run: bool,
    ) -> anyhow::Result<R::Reply> {
        if self.is_named() {
            return admin::call_leader(&self.owner(object)?, request);
        }
        if !object.is_on_mount() {
            return self.owner(object)?.call_leader(request).map_err(|error| match error {
                mooseng_admin::Error::Rejected(why) => FileRequestError::Refused(why).into(),
                other => other.into(),
            });
        }
        let reply = if dry_run { relayed.ask(&object.path) } else { relayed.apply(&object.path) };
        self.or_as_admin(object, reply, request)
    }

    /// Asks about an object. One on a mount gets `relayed` through that mount; for any other, the leader gets
    /// `request`.
    pub(crate) fn ask<R: Rpc>(
        &self,
        object: &Object,
        relayed: &FileRequest,
        request: &R,
    ) -> anyhow::Result<R::Reply> {
        if object.is_on_mount() {
            return self.or_as_admin(object, relayed.ask(&object.path), request);
        }
        admin::call_leader(&self.owner(object)?, request).with_context(|| output::path(&object.path))
    }

    /// Returns the mount's reply. If the mount may not or cannot serve the caller, sends `request` as the administrator.
    pub(crate) fn or_as_admin<R: Rpc>(
        &self,
        object: &Object,
        relayed: Result<R::Reply, FileRequestError>,
        request: &R,
    ) -> anyhow::Result<R::Reply> {
        let path = || output::path(&object.path);
        let as_admin = || admin::call_leader(&self.owner(object)?, request).with_context(path);
        // A mount calls the masters with frames, so its reply is not used if gRPC is wanted and possible.
        if self.target.transport == Transport::Grpc && self.is_named() {
            return as_admin();
        }
        let (error, remedy) = match relayed {
            Ok(reply) => return Ok(reply),
            Err(error @ FileRequestError::NotOwner) => (error, "run the command as its owner or as root"),
            Err(error @ FileRequestError::Unsupported) => (error, "upgrade the mount"),
            Err(error @ FileRequestError::Confined) => {
                (error, "use a mount that is not squashed or read-only")
            }
            Err(error @ FileRequestError::MastersTooOld) => (error, "upgrade them"),
            Err(FileRequestError::Io(error)) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
                (error.into(), "use a writable mount")
            }
            Err(FileRequestError::Io(error)) => return Err(error).with_context(path),
            Err(error) => return Err(error).with_context(path),
        };
        match self.masters() {
            Ok(_) => as_admin(),
            Err(why) if self.target.key_file.is_some() || self.target.cert_file.is_some() => {
                Err(anyhow!("{}: {error}, and: {why}", path()))
            }
            Err(_) => Err(anyhow!("{}: {error}: {remedy}, or pass --master and --key-file", path())),
        }
    }
}
