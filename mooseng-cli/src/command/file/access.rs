//! How the `file` commands reach the leader: through the mount, which serves a file's owner and root, or with the
//! administrator's key.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use anyhow::{Context as _, anyhow};
use mooseng_client::{FileRequest, FileRequestError};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;

use super::objects::Object;
use crate::admin::{self, Chunk, Masters, Transport};
use crate::{Target, output};

type ServerNames = Arc<BTreeMap<u32, String>>;

pub(super) struct Access<'a> {
    target: &'a Target,
    masters: OnceLock<Result<Masters, String>>,
    /// By device, because the paths may be on several clusters.
    servers: Mutex<BTreeMap<u64, ServerNames>>,
}

impl<'a> Access<'a> {
    pub(super) fn new(target: &'a Target) -> Self {
        Self { target, masters: OnceLock::new(), servers: Mutex::default() }
    }

    /// The masters, if the command line names a cluster and the key is readable.
    pub(super) fn named_masters(&self) -> Option<&Masters> {
        let is_named = !self.target.master.is_empty() || self.target.data.is_some();
        is_named.then(|| self.masters().ok()).flatten()
    }

    fn masters(&self) -> Result<&Masters, &String> {
        self.masters
            .get_or_init(|| admin::masters(self.target).map_err(|error| format!("{error:#}")))
            .as_ref()
    }

    /// Lists the chunks of a file.
    pub(super) fn chunks(&self, file: &Object) -> anyhow::Result<Vec<Chunk>> {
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
        let mut known = self.servers.lock().unwrap_or_else(PoisonError::into_inner);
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
    pub(super) fn set_class(&self, object: &Object, name: &str, dry_run: bool) -> anyhow::Result<u32> {
        let request = pb::SetClassRequest { name: name.into(), inodes: vec![object.stat.ino()], dry_run };
        Ok(self.change(object, &FileRequest::SetClass(name.into()), &request, dry_run)?.changed)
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
        if let Some(masters) = self.named_masters() {
            return admin::call_leader(masters, request);
        }
        let reply = if dry_run { relayed.ask(&object.path) } else { relayed.apply(&object.path) };
        self.or_as_admin(object, reply, request)
    }

    /// Returns the mount's reply. If the mount may not or cannot serve the caller, sends `request` as the administrator.
    fn or_as_admin<R: Rpc>(
        &self,
        object: &Object,
        relayed: Result<R::Reply, FileRequestError>,
        request: &R,
    ) -> anyhow::Result<R::Reply> {
        let path = || output::path(&object.path);
        // A mount calls the masters with frames, so its reply is not used if gRPC is wanted and possible.
        if let Some(masters) =
            (self.target.transport == Transport::Grpc).then(|| self.named_masters()).flatten()
        {
            return admin::call_leader(masters, request).with_context(path);
        }
        let (error, remedy) = match relayed {
            Ok(reply) => return Ok(reply),
            Err(error @ FileRequestError::NotOwner) => (error, "run the command as its owner or as root"),
            Err(error @ FileRequestError::Unsupported) => (error, "upgrade the mount"),
            Err(error @ FileRequestError::MastersTooOld) => (error, "upgrade them"),
            Err(FileRequestError::Io(error)) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
                (error.into(), "use a writable mount")
            }
            Err(FileRequestError::Io(error)) => return Err(error).with_context(path),
            Err(error) => return Err(error).with_context(path),
        };
        match self.masters() {
            Ok(masters) => admin::call_leader(masters, request).with_context(path),
            Err(why) if self.target.key_file.is_some() => Err(anyhow!("{}: {error}, and: {why}", path())),
            Err(_) => Err(anyhow!("{}: {error}: {remedy}, or pass --master and --key-file", path())),
        }
    }
}
