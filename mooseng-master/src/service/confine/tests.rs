//! Tests of confined clients, with requests that only a modified client would send.

mod escapes;
mod neighbours;
mod ordinary_use;
mod packed;
mod provision;
mod squash;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::pb::batch_change::Change;
use mooseng_protocol::principal::{Certified, Principal, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::{Export, FileKind, FsError, InodeId, Squash};

use crate::core::MasterCore;
use crate::core::testing::{Leader, principal};

const ROOT: u64 = InodeId::ROOT.raw();
const ANON: u32 = 65_534;
/// The unconfined client.
const FULL: usize = 0;
/// The client of the export of `/in`.
const GUEST: usize = 1;

struct Client {
    from: Principal,
    session: u64,
    seq: u64,
}

/// A leader with the directories `/in`, which is exported, and `/out`, which has the file `secret`.
struct Rig {
    leader: Leader,
    clients: Vec<Client>,
    export: pb::Export,
    inside: u64,
    outside: u64,
    secret: u64,
}

/// A [`CallError`] that can be compared.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Failure {
    Refused(FsError),
    Rejected { message: String },
    NotLeader,
    Other(String),
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Refused(error) => Self::Refused(error),
            CallError::Rejected { message } => Self::Rejected { message },
            CallError::NotLeader { .. } => Self::NotLeader,
            other => Self::Other(other.to_string()),
        }
    }
}

fn refused<T>(error: FsError) -> Result<T, Failure> {
    Err(Failure::Refused(error))
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn creation(parent: u64, name: &str, kind: FileKind, mode: u32) -> pb::CreateRequest {
    pb::CreateRequest { parent, name: bytes(name), kind: kind.raw().into(), mode, ..Default::default() }
}

fn renaming((parent, name): (u64, &str), (new_parent, new_name): (u64, &str)) -> pb::RenameRequest {
    pb::RenameRequest {
        parent,
        name: bytes(name),
        new_parent,
        new_name: bytes(new_name),
        ..Default::default()
    }
}

fn delegated(change: Change, inode: u64) -> pb::BatchChange {
    pb::BatchChange { change: Some(change), made_ns: Some(1), inode: Some(inode), ..Default::default() }
}

fn lock(exclusive: bool) -> Option<pb::Lock> {
    Some(pb::Lock { owner: 1, exclusive, ..Default::default() })
}

impl Rig {
    fn new(squash: Squash) -> Self {
        Self::on(Leader::new(), squash)
    }

    fn on(leader: Leader, squash: Squash) -> Self {
        let export = pb::Export::default();
        let mut rig = Self { leader, clients: Vec::new(), export, inside: 0, outside: 0, secret: 0 };
        rig.connect(0, 1);
        rig.inside = rig.make(FULL, ROOT, "in", FileKind::Directory, 0o777).unwrap().inode;
        rig.outside = rig.make(FULL, ROOT, "out", FileKind::Directory, 0o777).unwrap().inode;
        rig.secret = rig.file(FULL, rig.outside, "secret", 0o666);
        rig.export = rig.export_of("in", squash);
        rig.connect(rig.export.id, 2);
        rig
    }

    fn export_of(&mut self, name: &str, squash: Squash) -> pb::Export {
        let path = format!("/{name}");
        let export = Export {
            squash,
            anon_uid: ANON,
            anon_gid: ANON,
            ..Export::new(name, path.as_bytes(), InodeId::ROOT)
        };
        self.leader
            .call(99, &pb::PutExportRequest { export: Some((&export).into()), dry_run: false })
            .unwrap()
    }

    fn change_export(&mut self, change: impl FnOnce(&mut pb::Export)) {
        change(&mut self.export);
        let request = pb::PutExportRequest { export: Some(self.export.clone()), dry_run: false };
        self.export = self.leader.call(99, &request).unwrap();
    }

    /// Opens a session for a client of an export, or of none if `export` is 0.
    fn connect(&mut self, export: u32, id: u8) -> usize {
        self.connect_with(export, id, pb::OpenSessionRequest::default())
    }

    fn connect_with(&mut self, export: u32, id: u8, request: pb::OpenSessionRequest) -> usize {
        let mut from = Principal { client: Some([id; 16]), ..principal(Role::Client) };
        from.credential.certificate = Some(Arc::new(Certified { export, ..Default::default() }));
        self.clients.push(Client { from, session: 0, seq: 0 });
        let who = self.clients.len() - 1;
        let request = pb::OpenSessionRequest { client_id: vec![id; 16].into(), ..request };
        self.clients[who].session = self.call(who, &request).unwrap().session;
        who
    }

    fn session(&self, who: usize) -> u64 {
        self.clients[who].session
    }

    /// Returns the identity of a client's next change. No reply is ever acknowledged.
    fn meta(&mut self, who: usize) -> Option<pb::RequestMeta> {
        let client = &mut self.clients[who];
        client.seq += 1;
        Some(pb::RequestMeta { session: client.session, seq: client.seq, acked_below: 0 })
    }

    fn call<R: Rpc>(&mut self, who: usize, request: &R) -> Result<R::Reply, Failure> {
        let header = Header { kind: R::KIND, request: 1, ..Header::default() };
        let mut replies = self.leader.send_as(&self.clients[who].from, who as u64 + 1, header, request);
        for _ in 0..500 {
            if replies.is_empty() {
                replies = self.leader.pass(MasterCore::next_tick());
            }
        }
        let [(_, frame)] = &replies[..] else { panic!("{} replies to {}", replies.len(), R::NAME) };
        Leader::read::<R>(frame).map_err(Failure::from)
    }

    /// Sends a change, which `build` makes from its identity.
    fn change<R: Rpc>(
        &mut self,
        who: usize,
        build: impl FnOnce(Option<pb::RequestMeta>) -> R,
    ) -> Result<R::Reply, Failure> {
        let request = build(self.meta(who));
        self.call(who, &request)
    }

    /// Creates an object, for which the client claims to be root.
    fn make(
        &mut self,
        who: usize,
        parent: u64,
        name: &str,
        kind: FileKind,
        mode: u32,
    ) -> Result<pb::Attr, Failure> {
        let reply =
            self.change(who, |meta| pb::CreateRequest { meta, ..creation(parent, name, kind, mode) })?;
        Ok(reply.attr.unwrap())
    }

    fn directory(&mut self, who: usize, parent: u64, name: &str, mode: u32) -> u64 {
        self.make(who, parent, name, FileKind::Directory, mode).unwrap().inode
    }

    /// Creates a file whose content is its name.
    fn file(&mut self, who: usize, parent: u64, name: &str, mode: u32) -> u64 {
        let inode = self.make(who, parent, name, FileKind::File, mode).unwrap().inode;
        self.write(who, inode, name).unwrap();
        inode
    }

    fn write(&mut self, who: usize, inode: u64, data: &str) -> Result<(), Failure> {
        self.change(who, |meta| pb::WriteInlineRequest {
            meta,
            inode,
            data: bytes(data),
            ..Default::default()
        })
        .map(drop)
    }

    fn read(&mut self, who: usize, inode: u64) -> Result<Bytes, Failure> {
        let request = pb::LocateRequest { session: self.session(who), inode, first_index: 0, count: 1 };
        Ok(self.call(who, &request)?.inline.unwrap_or_default())
    }

    fn grant(&mut self, who: usize, inode: u64) -> Result<pb::GrantWriteReply, Failure> {
        self.change(who, |meta| pb::GrantWriteRequest { meta, inode, ..Default::default() })
    }

    fn commit(&mut self, who: usize, inode: u64, grant: &pb::GrantWriteReply) -> Result<(), Failure> {
        let chunk = pb::CommittedChunk {
            chunk: grant.chunk,
            version: grant.version,
            release: true,
            ..Default::default()
        };
        let commit = pb::CommitWriteRequest {
            inode,
            size_at_least: 10_000,
            chunks: vec![chunk],
            ..Default::default()
        };
        self.change(who, |meta| pb::CommitWriteRequest { meta, ..commit }).map(drop)
    }

    fn getattr(&mut self, who: usize, inode: u64) -> Result<pb::Attr, Failure> {
        Ok(self.call(who, &pb::GetAttrRequest { inode, ..Default::default() })?.attr.unwrap())
    }

    fn setattr(&mut self, who: usize, change: pb::SetAttrRequest) -> Result<pb::Attr, Failure> {
        Ok(self.change(who, |meta| pb::SetAttrRequest { meta, ..change })?.attr.unwrap())
    }

    fn lookup(&mut self, who: usize, parent: u64, name: &str) -> Result<u64, Failure> {
        let request = pb::LookupRequest { parent, name: bytes(name), ..Default::default() };
        Ok(self.call(who, &request)?.attr.unwrap().inode)
    }

    fn link(&mut self, who: usize, inode: u64, new_parent: u64, name: &str) -> Result<(), Failure> {
        self.change(who, |meta| pb::LinkRequest { meta, inode, new_parent, new_name: bytes(name) }).map(drop)
    }

    fn unlink(&mut self, who: usize, parent: u64, name: &str) -> Result<(), Failure> {
        self.change(who, |meta| pb::UnlinkRequest {
            meta,
            parent,
            name: bytes(name),
            delegate_names: false,
            remover: None,
        })
        .map(drop)
    }

    fn rmdir(&mut self, who: usize, parent: u64, name: &str) -> Result<(), Failure> {
        self.change(who, |meta| pb::RmdirRequest {
            meta,
            parent,
            name: bytes(name),
            delegate_names: false,
            remover: None,
        })
        .map(drop)
    }

    fn rename(&mut self, who: usize, from: (u64, &str), to: (u64, &str)) -> Result<(), Failure> {
        self.change(who, |meta| pb::RenameRequest { meta, ..renaming(from, to) }).map(drop)
    }

    fn set_xattr(&mut self, who: usize, inode: u64, name: &str) -> Result<(), Failure> {
        let request =
            pb::SetXattrRequest { inode, name: bytes(name), value: bytes("v"), ..Default::default() };
        self.change(who, |meta| pb::SetXattrRequest { meta, ..request }).map(drop)
    }

    fn reserve(&mut self, who: usize) -> u64 {
        self.change(who, |meta| pb::ReserveInodesRequest { meta }).unwrap().first
    }

    /// Returns the error code of each change, up to the first refusal.
    fn batch(&mut self, who: usize, changes: Vec<pb::BatchChange>) -> Vec<u32> {
        let reply = self.change(who, |meta| pb::BatchRequest { meta, changes }).unwrap();
        reply.answers.iter().map(|answer| answer.refusal).collect()
    }

    fn resume(&mut self, who: usize, open_inodes: &[u64]) {
        let (session, open_inodes) = (self.session(who), open_inodes.to_vec());
        let request = pb::ResumeSessionRequest {
            session,
            open_inodes,
            list_follows: true,
            as_of: 1 << 20,
            ..Default::default()
        };
        self.call(who, &request).unwrap();
    }

    /// Lets time pass while the sessions stay alive.
    fn idle(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.leader.pass(Duration::from_secs(1));
            for who in 0..self.clients.len() {
                let request = pb::ResumeSessionRequest { session: self.session(who), ..Default::default() };
                self.call(who, &request).unwrap();
            }
        }
    }

    fn exists(&self, inode: u64) -> bool {
        self.leader.core.state().namespace().attributes(InodeId::from_raw(inode)).is_ok()
    }

    fn refusals(&mut self) -> u64 {
        self.leader.call(99, &pb::ClusterStatusRequest {}).unwrap().door.unwrap().forbidden
    }
}
