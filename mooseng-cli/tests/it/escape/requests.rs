//! The attempts of a modified client, which sends any request.

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::io::IoSlice;

use mooseng_protocol::pb::batch_change::Change;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_protocol::{checksum, pb};
use mooseng_types::{ChunkId, FileKind, FsError, InodeId, ReplicaId};

use super::{ANONYMOUS, Scene};
use crate::cluster::LIMIT;

/// A session at the master.
struct Session<'a> {
    scene: &'a Scene,
    stream: RefCell<FrameStream>,
    id: u64,
    seq: Cell<u64>,
}

impl<'a> Session<'a> {
    /// All sessions state the same client id, so each claims to be the owner of the others.
    fn open(scene: &'a Scene, export: Option<&str>) -> Self {
        let client_id = vec![7; 16];
        let mut stream = scene.cluster.connect(&scene.cluster.master, export, &client_id);
        let open =
            pb::OpenSessionRequest { client_id: client_id.into(), name: "test".into(), ..Default::default() };
        let id = stream.call(&open, &[], LIMIT).unwrap().session;
        Self { scene, stream: RefCell::new(stream), id, seq: Cell::new(0) }
    }

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.seq.set(self.seq.get() + 1);
        Some(pb::RequestMeta { session: self.id, seq: self.seq.get(), acked_below: self.seq.get() })
    }

    fn call<R: Rpc>(&self, request: &R) -> Result<R::Reply, CallError> {
        self.stream.borrow_mut().call(request, &[], LIMIT)
    }

    #[track_caller]
    fn fails<R: Rpc<Reply: Debug>>(&self, expected: FsError, request: &R) {
        self.scene.refused(
            |error| matches!(error, CallError::Refused(it) if *it == expected),
            || self.call(request),
        );
    }

    #[track_caller]
    fn is_refused<R: Rpc<Reply: Debug>>(&self, request: &R) {
        self.scene.refused(|error: &CallError| !error.is_retryable(), || self.call(request));
    }

    /// Sends one change as a delegated operation on `inode`, for which the session has no delegation.
    #[track_caller]
    fn batch_is_refused(&self, inode: u64, change: Change) {
        let change = pb::BatchChange {
            change: Some(change),
            inode: Some(inode),
            made_ns: Some(1),
            ..Default::default()
        };
        let request = pb::BatchRequest { meta: self.meta(), changes: vec![change] };
        let send = || match self.call(&request) {
            Ok(reply) if reply.answers.iter().all(|answer| answer.refusal == 0) => Ok(reply),
            refused => Err(refused),
        };
        self.scene
            .refused(|it: &Result<_, CallError>| !it.as_ref().is_err_and(CallError::is_retryable), send);
    }

    fn create(&self, parent: InodeId) -> pb::CreateRequest {
        let (meta, kind) = (self.meta(), FileKind::File.raw().into());
        pb::CreateRequest {
            meta,
            parent: parent.raw(),
            name: "new".into(),
            kind,
            mode: 0o4755,
            ..Default::default()
        }
    }

    fn locate(&self, file: InodeId) -> pb::LocateRequest {
        pb::LocateRequest { session: self.id, inode: file.raw(), first_index: 0, count: 1 }
    }

    fn grant(&self, file: InodeId) -> pb::GrantWriteRequest {
        pb::GrantWriteRequest { meta: self.meta(), inode: file.raw(), ..Default::default() }
    }

    fn lock(&self, file: InodeId) -> pb::SetLockRequest {
        let lock = pb::Lock { exclusive: true, owner: 1, last: u64::MAX, ..Default::default() };
        pb::SetLockRequest { meta: self.meta(), inode: file.raw(), lock: Some(lock), ..Default::default() }
    }
}

fn chmod(file: InodeId) -> pb::SetAttrRequest {
    pb::SetAttrRequest { inode: file.raw(), mode: Some(0o777), ..Default::default() }
}

#[test]
fn no_request_reaches_outside() {
    let scene = Scene::new();
    let (other, it) = (Session::open(&scene, None), Session::open(&scene, Some("plain")));
    let (session, gone) = (it.id, FsError::NotFound);
    let dot_dot = pb::LookupRequest { parent: scene.inside.raw(), name: "..".into(), ..Default::default() };
    assert!(it.call(&dot_dot).is_err());
    let parent = it.call(&pb::GetParentRequest { session, inode: scene.inside.raw() }).unwrap().parent;
    assert!(parent.is_none_or(|parent| parent == scene.inside.raw()), "{parent:?}");
    for object in [InodeId::ROOT, scene.outside, scene.secret, scene.deleted] {
        let inode = object.raw();
        it.fails(gone, &pb::GetAttrRequest { inode, session, delegate: true });
        it.fails(gone, &pb::GetParentRequest { session, inode });
    }
    for file in [scene.secret, scene.deleted] {
        let inode = file.raw();
        it.fails(gone, &pb::OpenRequest { session, inode, number: 1 });
        it.fails(gone, &it.locate(file));
        it.fails(gone, &it.grant(file));
        it.fails(gone, &it.lock(file));
        it.fails(gone, &pb::MapDataRequest { session, inode, offset: 0 });
        it.fails(
            gone,
            &pb::WriteInlineRequest { meta: it.meta(), inode, data: "x".into(), ..Default::default() },
        );
        it.is_refused(&pb::ListChunksRequest { inode, ..Default::default() });
        // Claiming that a file is open does not make it visible.
        drop(it.call(&pb::ResumeSessionRequest { session, open_inodes: vec![inode], ..Default::default() }));
        it.fails(gone, &it.locate(file));
    }
    it.is_refused(&pb::ListTrashRequest { from: 0 });
    it.is_refused(&pb::RestoreTrashRequest {
        inode: scene.deleted.raw(),
        parent: scene.inside.raw(),
        name: "new".into(),
    });
    it.is_refused(&pb::CheckRequest::default());

    let reserved = it.call(&pb::ReserveInodesRequest { meta: it.meta() }).unwrap().first;
    it.batch_is_refused(reserved, Change::Create(it.create(scene.outside)));
    it.batch_is_refused(scene.secret.raw(), Change::SetAttr(chmod(scene.secret)));
    let unlink =
        pb::UnlinkRequest { parent: scene.outside.raw(), name: "secret".into(), ..Default::default() };
    it.batch_is_refused(scene.secret.raw(), Change::Unlink(unlink));
    // A delegated create names its own inode number, here that of a file outside.
    it.batch_is_refused(scene.secret.raw(), Change::Create(it.create(scene.inside)));

    // The session of an unconfined client, which has the file open, gives no access either.
    other.call(&pb::OpenRequest { session: other.id, inode: scene.secret.raw(), number: 1 }).unwrap();
    it.is_refused(&other.locate(scene.secret));
    it.is_refused(&other.grant(scene.secret));
    for session in [it, other] {
        session.call(&pb::CloseSessionRequest { meta: session.meta() }).unwrap();
    }
    scene.finish();
}

#[test]
fn no_request_changes_what_the_export_protects() {
    let scene = Scene::new();
    let (it, refused) = (Session::open(&scene, Some("ro")), FsError::ReadOnly);
    it.fails(refused, &it.create(scene.inside));
    it.fails(refused, &it.grant(scene.public));
    it.fails(refused, &it.lock(scene.public));
    it.fails(refused, &pb::SetAttrRequest { meta: it.meta(), ..chmod(scene.public) });
    it.batch_is_refused(scene.public.raw(), Change::SetAttr(chmod(scene.public)));
    let asked =
        it.call(&pb::GetAttrRequest { inode: scene.public.raw(), session: it.id, delegate: true }).unwrap();
    assert!(!asked.delegated);
    it.call(&pb::CloseSessionRequest { meta: it.meta() }).unwrap();

    let (it, refused) = (Session::open(&scene, Some("root")), FsError::AccessDenied);
    let created = it.call(&it.create(scene.inside)).unwrap().attr.unwrap();
    assert_eq!(
        (created.uid, created.gid),
        (ANONYMOUS, ANONYMOUS),
        "a set-user-ID file was to belong to root"
    );
    it.fails(refused, &it.locate(scene.private));
    it.fails(refused, &it.grant(scene.public));
    it.fails(refused, &it.create(scene.closed.0));
    it.batch_is_refused(scene.public.raw(), Change::SetAttr(chmod(scene.public)));
    it.fails(
        FsError::NotPermitted,
        &pb::SetFlagsRequest { meta: it.meta(), inode: created.inode, immutable: true, append_only: false },
    );
    it.call(&pb::CloseSessionRequest { meta: it.meta() }).unwrap();
    scene.finish();
}

#[test]
fn token_covers_only_its_chunk_and_its_right() {
    let scene = Scene::new();
    let (other, it) = (Session::open(&scene, None), Session::open(&scene, Some("ro")));
    let public = it.call(&it.locate(scene.public)).unwrap().chunks.remove(0);
    let secret = other.call(&other.locate(scene.secret)).unwrap().chunks.remove(0);
    let connect = |export| scene.cluster.connect(&scene.cluster.chunkserver, Some(export), &[]);
    let read = |chunk: &pb::ChunkLocation| {
        let (chunk, version, token) = (chunk.chunk, chunk.version, public.token.clone());
        connect("ro").call(
            &pb::ReadChunkRequest { token, chunk, version, length: 1, ..Default::default() },
            &[],
            LIMIT,
        )
    };
    let write = |export, token, chunk, version| {
        let checksums = checksum::of_range(ReplicaId::full_copy(ChunkId::from_raw(chunk)), 0, b"x");
        let request = pb::WriteChunkRequest { token, chunk, version, checksums, ..Default::default() };
        connect(export).call(&request, &[IoSlice::new(b"x")], LIMIT)
    };
    let is_final = |error: &CallError| !matches!(error, CallError::Transport(_));
    read(&public).unwrap();
    scene.refused(is_final, || read(&secret));
    scene.refused(is_final, || write("plain", public.token.clone(), public.chunk, public.version));
    // Even a valid write token is useless to the client of a read-only export.
    let granted = other.call(&other.grant(scene.public)).unwrap();
    scene.refused(is_final, || write("ro", granted.token.clone(), granted.chunk, granted.version));
    for session in [it, other] {
        session.call(&pb::CloseSessionRequest { meta: session.meta() }).unwrap();
    }
    scene.finish();
}
