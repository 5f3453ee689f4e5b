//! How the `file` commands reach the leader: through the mount, which serves a file's owner and root, or with the
//! administrator's key.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, anyhow};
use mooseng_client::{FileRequest, FileRequestError};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_types::{CellId, InodeId};
use parking_lot::Mutex;

use super::objects::Object;
use crate::admin::{self, Cells, Chunk, Masters, Transport};
use crate::exit::Exit;
use crate::{Target, output};

type ServerNames = Arc<BTreeMap<u32, String>>;

pub(crate) struct Access<'a> {
    target: &'a Target,
    masters: OnceLock<Result<Masters, String>>,
    cells: OnceLock<Result<Cells, (Exit, String)>>,
    /// By device, because the paths may be on several clusters.
    servers: Mutex<BTreeMap<u64, ServerNames>>,
}

impl<'a> Access<'a> {
    pub(crate) fn new(target: &'a Target) -> Self {
        Self { target, masters: OnceLock::new(), cells: OnceLock::new(), servers: Mutex::default() }
    }

    /// Whether the command line names a cluster and the key is readable.
    pub(crate) fn is_named(&self) -> bool {
        (!self.target.master.is_empty() || self.target.data.is_some()) && self.masters().is_ok()
    }

    /// Returns the masters of an object's cell.
    pub(crate) fn owner(&self, object: &Object) -> anyhow::Result<Masters> {
        Ok(self.cells()?.owner(object.stat.ino()))
    }

    /// Finds the object at a typed path. Fails instead of waiting if its cell is known not to answer.
    pub(crate) fn object(&self, typed: &Path) -> anyhow::Result<Object> {
        self.silent_below(typed)?;
        Object::at(typed)
    }

    /// Returns the directories below a path that a walk must not enter, and why. Only a named cluster can tell.
    pub(super) fn silent_below(&self, path: &Path) -> anyhow::Result<Vec<(PathBuf, String)>> {
        let cells = self.is_named().then(|| self.cells().ok()).flatten();
        cells.map_or_else(|| Ok(Vec::new()), |cells| cells.silent_below(path))
    }

    pub(crate) fn cells(&self) -> anyhow::Result<&Cells> {
        let open = || Cells::open(self.target).map_err(|error| (Exit::of(&error), format!("{error:#}")));
        self.cells.get_or_init(open).as_ref().map_err(|(exit, why)| exit.error(anyhow!("{why}")))
    }

    fn masters(&self) -> Result<&Masters, &String> {
        self.masters
            .get_or_init(|| admin::masters(self.target).map_err(|error| format!("{error:#}")))
            .as_ref()
    }

    /// Lists the chunks of a file.
    pub(crate) fn chunks(&self, file: &Object) -> anyhow::Result<Vec<Chunk>> {
        let (mut chunks, mut from_index) = (Vec::new(), 0);
        loop {
            let request = pb::ListChunksRequest { inode: file.stat.ino(), from_index, ..Default::default() };
            let page =
                self.or_as_admin(file, FileRequest::Chunks { from_index }.ask(&file.path), &request)?;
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
        if let Some(names) = known.get(&file.stat.dev()) {
            return Ok(Arc::clone(names));
        }
        let status =
            self.or_as_admin(file, FileRequest::Servers.ask(&file.path), &pb::ClusterStatusRequest {})?;
        let names = Arc::new(status.servers.into_iter().map(|server| (server.id, server.name)).collect());
        known.insert(file.stat.dev(), Arc::clone(&names));
        Ok(names)
    }

    /// Returns the name of an object's class; empty if the object is gone.
    pub(super) fn class(&self, object: &Object) -> anyhow::Result<String> {
        let request = pb::ExplainClassRequest { inodes: vec![object.stat.ino()] };
        let reply = self.or_as_admin(object, FileRequest::Class.ask(&object.path), &request)?;
        Ok(reply.objects.into_iter().next().map(|object| object.class).unwrap_or_default())
    }

    /// Returns 1 if the object had another class, else 0.
    pub(crate) fn set_class(&self, object: &Object, name: &str, dry_run: bool) -> anyhow::Result<u32> {
        let request = pb::SetClassRequest { name: name.into(), inodes: vec![object.stat.ino()], dry_run };
        let set = || Ok(self.change(object, &FileRequest::SetClass(name.into()), &request, dry_run)?.changed);
        let may_lack_class = !dry_run && InodeId::from_raw(object.stat.ino()).cell() != CellId::ROOT;
        let derive = || self.masters().is_ok_and(|masters| masters.derive_class(name, output::note).is_ok());
        set().or_else(|error| if may_lack_class && derive() { set() } else { Err(error) })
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
        let reply = if dry_run { relayed.ask(&object.path) } else { relayed.apply(&object.path) };
        self.or_as_admin(object, reply, request)
    }

    /// Returns the mount's reply. If the mount may not or cannot serve the caller, sends `request` as the administrator.
    pub(crate) fn or_as_admin<R: Rpc>(
        &self,
        object: &Object,
        relayed: Result<R::Reply, FileRequestError>,
        request: &R,
    ) -> anyhow::Result<R::Reply> {
        let path = || output::path(&object.path);
        // A mount calls the masters with frames, so its reply is not used if gRPC is wanted and possible.
        let as_admin = || admin::call_leader(&self.owner(object)?, request).with_context(path);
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
