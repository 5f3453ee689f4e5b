//! Fake in-process masters and chunkservers: just enough of their contract to test a client, with fault injection. All
//! of them share one [`World`].

pub(crate) mod cells;
mod chunkserver;
mod data;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::frame::{FLAG_ERROR, FLAG_ONE_WAY, FLAG_PUSH, FLAG_REPLY, Frame, Header};
use mooseng_protocol::pb::batch_change::Change;
use mooseng_protocol::principal::{Keyring, Principal, PrincipalKey, Role};
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{FrameStream, FrameWriter, Socket};
use mooseng_protocol::{checksum, pb};
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkCause, ChunkId, FsError, INLINE_MAX, ReplicaId, ServerId};
use prost::Message;

pub(crate) const CLUSTER_KEY: [u8; 32] = [7; 32];

/// Returns the client key for the fake servers.
pub(crate) fn key() -> PrincipalKey {
    Keyring::derive(&CLUSTER_KEY).of(Role::Client).clone()
}

type CallResult = Result<Bytes, CallError>;

/// A fault to inject into the next request of a kind.
#[derive(Debug, Clone)]
pub(crate) enum Fault {
    /// Names this leader.
    NotLeader(String),
    /// Applies the request and closes the connection without a reply.
    DoAndReset,
    /// Replies that it is unavailable.
    Unavailable,
    /// Accepts the request and never replies.
    Hang,
    /// Refuses.
    Refuse(FsError),
}

#[derive(Debug, Default)]
pub(crate) struct Node {
    pub(crate) attr: pb::Attr,
    pub(crate) children: BTreeMap<Vec<u8>, u64>,
    pub(crate) inline: Option<Vec<u8>>,
    pub(crate) chunks: BTreeMap<u32, Chunk>,
    pub(crate) target: Bytes,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct Chunk {
    pub(crate) id: u64,
    pub(crate) version: u32,
    pub(crate) valid_length: u32,
    pub(crate) servers: Vec<u32>,
    pub(crate) lease: Option<u64>,
    committed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) address: String,
    /// Fails every request that reaches it.
    pub(crate) broken: bool,
    /// Accepts requests and connections but does not reply until unfrozen.
    pub(crate) frozen: bool,
    /// Has no free space.
    pub(crate) full: bool,
    /// Corrupts the data that it returns.
    pub(crate) damaged: bool,
    pub(crate) copies: HashMap<u64, (u32, Vec<u8>)>,
    pub(crate) synced: HashSet<u64>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) nodes: BTreeMap<u64, Node>,
    pub(crate) servers: BTreeMap<u32, Server>,
    /// Every request to a master and chunkserver, by name, in order.
    pub(crate) log: Vec<&'static str>,
    pub(crate) metas: Vec<(&'static str, pb::RequestMeta)>,
    pub(crate) faults: VecDeque<(&'static str, Fault)>,
    pub(crate) granted: Vec<Vec<u32>>,
    /// The files that clients have reported as closed.
    pub(crate) released: Vec<u64>,
    /// The id and the peer of each request that a master has left unanswered.
    pub(crate) hung: Vec<(u64, String)>,
    /// How many requests have reached a frozen chunkserver.
    pub(crate) held_by_frozen: usize,
    /// The connections of those requests.
    pub(crate) held_connections: Vec<std::sync::Weak<Socket>>,
    pub(crate) expired: HashSet<u64>,
    /// Replaces the term of the read leases that a new session gets.
    pub(crate) first_lease_ms: Option<u32>,
    /// Whether sessions get read leases. No invalidations are sent.
    pub(crate) gives_read_leases: bool,
    /// Whether new files are delegated to their creator.
    pub(crate) delegates: bool,
    answers: HashMap<(u64, u64), Bytes>,
    controls: Vec<Arc<Mutex<FrameWriter>>>,
    /// All other connections.
    pooled: Vec<std::sync::Weak<Socket>>,
    next: u64,
    clock: i64,
}

pub(crate) struct World(Mutex<State>);

impl World {
    /// Creates a cluster with a root directory and this many chunkservers.
    pub(crate) fn new(servers: u32) -> Arc<Self> {
        let mut state = State { next: 100, ..State::default() };
        // The kernel checks permissions on a mount, and the tests may run as any user.
        let uid = rustix::process::geteuid().as_raw();
        let root = pb::Attr { inode: 1, kind: 4, mode: 0o755, uid, nlink: 2, ..Default::default() };
        state.nodes.insert(1, Node { attr: root, ..Node::default() });
        let world = Arc::new(Self(Mutex::new(state)));
        for id in 1..=servers {
            let serving = Arc::clone(&world);
            let accepting = Arc::clone(&world);
            let address = listen(
                move || accepting.wait_while_frozen(id),
                move |stream| serving.serve_chunks(id, stream),
            );
            world.state().servers.insert(id, Server { address, ..Server::default() });
        }
        world
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Starts a master and returns its address.
    pub(crate) fn master(self: &Arc<Self>) -> String {
        let world = Arc::clone(self);
        listen(|| (), move |stream| world.serve_names(stream))
    }

    /// Injects a fault into the next request of this kind.
    pub(crate) fn fault(&self, request: &'static str, fault: Fault) {
        self.state().faults.push_back((request, fault));
    }

    /// Requests since the last call, keep-alives left out.
    pub(crate) fn take_log(&self) -> Vec<&'static str> {
        let mut log = std::mem::take(&mut self.state().log);
        log.retain(|name| *name != "ResumeSessionRequest");
        log
    }

    /// Closes all connections but the control connections, and returns their number.
    pub(crate) fn close_pooled(&self) -> usize {
        let open = std::mem::take(&mut self.state().pooled).into_iter().filter_map(|socket| socket.upgrade());
        open.filter(|socket| socket.shutdown(std::net::Shutdown::Both).is_ok()).count()
    }

    /// Returns how many requests to a server that is still frozen have timed out: the client has closed their connections.
    pub(crate) fn timed_out_on_frozen(&self) -> usize {
        let held: Vec<_> =
            self.state().held_connections.iter().filter_map(std::sync::Weak::upgrade).collect();
        let sockets: Vec<&Socket> = held.iter().map(Arc::as_ref).collect();
        Socket::readable(&sockets, Duration::ZERO).unwrap().len()
    }

    /// Pushes to every session, and returns how many are connected.
    pub(crate) fn push<R: Rpc>(&self, message: &R) -> usize {
        let header = Header { kind: R::KIND, flags: FLAG_PUSH, ..Header::default() };
        let controls = self.state().controls.clone();
        controls.iter().filter(|control| control.lock().unwrap().send(header, message, &[]).is_ok()).count()
    }

    fn serve_names(&self, (stream, principal): (FrameStream, Principal)) {
        let (mut reader, writer) = stream.split();
        let writer = Arc::new(Mutex::new(writer));
        if principal.node != 0 {
            self.state().controls.push(Arc::clone(&writer));
        } else {
            self.state().pooled.push(Arc::downgrade(writer.lock().unwrap().socket()));
        }
        while let Ok(frame) = reader.receive() {
            let mut state = self.state();
            let name = rpc::name(frame.header.kind);
            state.log.push(name);
            if frame.header.kind == pb::ReleaseRequest::KIND {
                state.released.extend(pb::ReleaseRequest::decode(frame.body.clone()).unwrap().inodes);
            }
            let fault = state.faults.iter().position(|(of, _)| *of == name);
            let fault = fault.and_then(|at| state.faults.remove(at)).map(|(_, fault)| fault);
            let result = match &fault {
                Some(Fault::NotLeader(leader)) => Err(CallError::NotLeader { leader: Some(leader.clone()) }),
                Some(Fault::Unavailable) => Err(CallError::Unavailable { message: "busy".into() }),
                Some(Fault::Refuse(refusal)) => {
                    state.metas.extend(meta_of(&frame).map(|meta| (name, meta)));
                    Err(CallError::Refused(*refusal))
                }
                Some(Fault::Hang) => {
                    state.hung.push((frame.header.request, reader.peer().to_owned()));
                    continue;
                }
                Some(Fault::DoAndReset) | None => state.once(name, &frame),
            };
            drop(state);
            if matches!(fault, Some(Fault::DoAndReset)) {
                drop(writer.lock().unwrap().socket().shutdown(std::net::Shutdown::Both));
                return;
            }
            if frame.header.flags & FLAG_ONE_WAY == 0 {
                reply_with(&mut writer.lock().unwrap(), &frame, result, &[]);
            }
        }
    }

    fn wait_while_frozen(&self, id: u32) {
        while self.state().servers.get(&id).is_some_and(|server| server.frozen) {
            std::thread::park_timeout(Duration::from_millis(1));
        }
    }

    fn serve_chunks(&self, id: u32, (mut stream, _): (FrameStream, Principal)) {
        self.state().pooled.push(Arc::downgrade(stream.writer().socket()));
        while let Ok(frame) = stream.reader().receive() {
            let mut payload = vec![0; frame.payload_length];
            if stream.reader().read_payload(&mut payload).is_err() {
                return;
            }
            let mut state = self.state();
            if state.servers[&id].frozen {
                state.held_by_frozen += 1;
                state.held_connections.push(Arc::downgrade(stream.writer().socket()));
            }
            drop(state);
            self.wait_while_frozen(id);
            let mut state = self.state();
            state.log.push(rpc::name(frame.header.kind));
            let mut back = Vec::new();
            let result = state.chunk_request(id, &frame, &payload, &mut back);
            let is_reset = |(of, fault): &(&str, Fault)| {
                *of == rpc::name(frame.header.kind) && matches!(fault, Fault::DoAndReset)
            };
            if let Some(position) = state.faults.iter().position(is_reset) {
                state.faults.remove(position);
                return;
            }
            drop(state);
            reply_with(stream.writer(), &frame, result, &back);
        }
    }
}

/// Serves every connection. `begin` is called before any I/O.
fn listen(
    begin: impl Fn() + Send + Sync + 'static,
    serve: impl Fn((FrameStream, Principal)) + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let serve = Arc::new((begin, serve));
    std::thread::spawn(move || {
        while let Ok((socket, _)) = listener.accept() {
            let serve = Arc::clone(&serve);
            std::thread::spawn(move || {
                let mut stream = FrameStream::new(Socket::accepted(socket)).unwrap();
                serve.0();
                let keys = Keyring::derive(&CLUSTER_KEY);
                let greet = |_: &pb::Hello| Ok(pb::HelloReply::default());
                let Ok(principal) = stream.welcome(&keys, mooseng_env::nonce(), greet) else { return };
                serve.1((stream, principal));
            });
        }
    });
    address
}

fn reply_with(writer: &mut FrameWriter, to: &Frame, result: CallResult, payload: &[u8]) {
    let (flags, body) = match result {
        Ok(body) => (FLAG_REPLY, body),
        Err(error) => (FLAG_REPLY | FLAG_ERROR, error.to_reply().encode_to_vec().into()),
    };
    let header = Header { flags, ..to.header };
    let frame = mooseng_protocol::frame::encode(header, &body, payload.len()).unwrap();
    let mut socket = &**writer.socket();
    drop(std::io::Write::write_all(&mut socket, &frame));
    drop(std::io::Write::write_all(&mut socket, payload));
}

fn reply(message: &impl Message) -> CallResult {
    Ok(message.encode_to_vec().into())
}

fn decode_request<R: Rpc>(frame: &Frame) -> R {
    R::decode(frame.body.clone()).unwrap()
}

impl State {
    fn once(&mut self, name: &'static str, frame: &Frame) -> CallResult {
        let meta = meta_of(frame);
        if let Some(meta) = &meta {
            self.metas.push((name, *meta));
            if self.expired.contains(&meta.session) {
                return Err(FsError::SessionExpired.into());
            }
            if let Some(result) = self.answers.get(&(meta.session, meta.seq)) {
                return Ok(result.clone());
            }
        }
        let result = self.names_request(frame);
        if let (Some(meta), Ok(result)) = (meta, &result) {
            self.answers.insert((meta.session, meta.seq), result.clone());
        }
        result
    }

    fn now(&mut self) -> i64 {
        self.clock += 1;
        self.clock
    }

    fn id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn node(&mut self, inode: u64) -> Result<&mut Node, CallError> {
        Ok(self.nodes.get_mut(&inode).ok_or(FsError::NotFound)?)
    }

    fn attr(&mut self, inode: u64) -> CallResult {
        let attr = self.node(inode)?.attr;
        reply(&pb::AttrReply { attr: Some(attr), leased: self.gives_read_leases, ..Default::default() })
    }

    fn changed(&mut self, inode: u64) -> CallResult {
        let now = self.now();
        let attr = &mut self.node(inode)?.attr;
        (attr.mtime_ns, attr.ctime_ns) = (now, now);
        attr.content_version += 1;
        self.attr(inode)
    }

    fn names_request(&mut self, frame: &Frame) -> CallResult {
        match frame.header.kind {
            pb::OpenSessionRequest::KIND => {
                let session = self.id();
                let read_lease_ms = self.first_lease_ms.or(self.gives_read_leases.then_some(60_000));
                let opened = pb::OpenSessionReply { session, read_lease_ms, ..Default::default() };
                reply(&pb::OpenSessionReply { timeout_ms: 60_000, copies: 2, ..opened })
            }
            pb::ResumeSessionRequest::KIND => {
                let request: pb::ResumeSessionRequest = decode_request(frame);
                if self.expired.contains(&request.session) {
                    return Err(FsError::SessionExpired.into());
                }
                let read_lease_ms = self.gives_read_leases.then_some(60_000);
                reply(&pb::ResumeSessionReply { timeout_ms: 60_000, read_lease_ms, ..Default::default() })
            }
            pb::LookupRequest::KIND => {
                let request: pb::LookupRequest = decode_request(frame);
                let child = self.node(request.parent)?.children.get(&request.name[..]).copied();
                self.attr(child.ok_or(FsError::NotFound)?)
            }
            pb::GetAttrRequest::KIND => self.attr(decode_request::<pb::GetAttrRequest>(frame).inode),
            pb::SetAttrRequest::KIND => self.set_attr(&decode_request(frame)),
            pb::CreateRequest::KIND => self.create(decode_request(frame)),
            pb::UnlinkRequest::KIND => {
                let request: pb::UnlinkRequest = decode_request(frame);
                self.node(request.parent)?.children.remove(&request.name[..]).ok_or(FsError::NotFound)?;
                reply(&pb::Empty {})
            }
            pb::ReaddirRequest::KIND => self.readdir(&decode_request(frame)),
            pb::ReadlinkRequest::KIND => {
                let target = self.node(decode_request::<pb::ReadlinkRequest>(frame).inode)?.target.clone();
                reply(&pb::ReadlinkReply { target })
            }
            pb::GetXattrRequest::KIND => Err(FsError::NoAttribute.into()),
            pb::StatFsRequest::KIND => reply(&pb::StatFsReply {
                total_bytes: 1 << 40,
                free_bytes: 1 << 39,
                inodes: 5,
                used_bytes: 0,
            }),
            pb::OpenRequest::KIND => {
                let node = self.node(decode_request::<pb::OpenRequest>(frame).inode)?;
                let inline = node.inline.clone().map(Into::into);
                reply(&pb::OpenReply { attr: Some(node.attr), inline })
            }
            pb::LocateRequest::KIND => self.locate(&decode_request(frame)),
            pb::GrantWriteRequest::KIND => self.grant(&decode_request(frame)),
            pb::CommitWriteRequest::KIND => self.commit(&decode_request(frame)),
            pb::WriteInlineRequest::KIND => self.write_inline(&decode_request(frame)),
            pb::BatchRequest::KIND => self.batch(decode_request(frame)),
            pb::ReleaseLeaseRequest::KIND => {
                let request: pb::ReleaseLeaseRequest = decode_request(frame);
                let session = request.meta.map(|meta| meta.session);
                for index in &request.indexes {
                    let chunk = self.node(request.inode)?.chunks.get_mut(index);
                    if let Some(chunk) = chunk.filter(|chunk| chunk.lease == session) {
                        chunk.lease = None;
                    }
                }
                reply(&pb::Empty {})
            }
            pb::ReleaseRequest::KIND
            | pb::CloseSessionRequest::KIND
            | pb::AcknowledgeRecallRequest::KIND
            | pb::AcknowledgeForgetRequest::KIND => reply(&pb::Empty {}),
            _ => Err(FsError::NotSupported.into()),
        }
    }

    fn batch(&mut self, request: pb::BatchRequest) -> CallResult {
        let mut answers = Vec::new();
        for change in request.changes {
            let result = match change.change {
                Some(Change::WriteInline(it)) => self.write_inline(&it)?,
                Some(Change::SetAttr(it)) => self.set_attr(&it)?,
                Some(Change::CommitWrite(it)) => {
                    self.commit(&pb::CommitWriteRequest { meta: request.meta, ..it })?
                }
                other => panic!("{other:?}"),
            };
            let mut attr = pb::AttrReply::decode(result).unwrap().attr.unwrap();
            if let Some(created) = change.made_ns {
                attr.ctime_ns = created;
                self.node(attr.inode)?.attr = attr;
            }
            answers.push(pb::BatchAnswer { attr: Some(attr), ..Default::default() });
        }
        reply(&pb::BatchReply { answers })
    }

    fn create(&mut self, request: pb::CreateRequest) -> CallResult {
        if self.node(request.parent)?.children.contains_key(&request.name[..]) {
            return Err(FsError::Exists.into());
        }
        let (inode, now) = (self.id(), self.now());
        let attr = pb::Attr {
            inode,
            kind: request.kind,
            mode: request.mode,
            uid: request.uid,
            gid: request.gid,
            nlink: 1,
            mtime_ns: now,
            ctime_ns: now,
            ..Default::default()
        };
        self.nodes.insert(inode, Node { attr, target: request.target, ..Node::default() });
        let parent = self.node(request.parent)?;
        parent.children.insert(request.name.to_vec(), inode);
        let left = pb::Directories { index: 1, attrs: vec![parent.attr], others: vec![inode] };
        let delegated = self.delegates && request.delegate;
        reply(&pb::AttrReply {
            attr: Some(attr),
            directories: Some(left),
            leased: self.gives_read_leases,
            delegated,
            ..Default::default()
        })
    }

    fn set_attr(&mut self, request: &pb::SetAttrRequest) -> CallResult {
        let node = self.node(request.inode)?;
        if let Some(mode) = request.mode {
            node.attr.mode = mode;
        }
        if let Some(mtime) = request.mtime {
            node.attr.mtime_ns = mtime.at_ns;
        }
        let Some(size) = request.size else { return self.attr(request.inode) };
        assert!(node.chunks.values().all(|chunk| chunk.lease.is_none()), "truncate under a lease");
        if let Some(content) = &mut node.inline {
            content.resize(size as usize, 0);
        }
        node.attr.size = size;
        for (index, chunk) in &mut node.chunks {
            let inside = size.saturating_sub(u64::from(*index) * CHUNK_SIZE);
            chunk.valid_length = chunk.valid_length.min(inside.min(CHUNK_SIZE) as u32);
        }
        if size == 0 {
            node.chunks.clear();
            node.inline = None;
        }
        self.changed(request.inode)
    }

    fn readdir(&mut self, request: &pb::ReaddirRequest) -> CallResult {
        let children: Vec<_> =
            self.node(request.inode)?.children.iter().map(|(name, inode)| (name.clone(), *inode)).collect();
        let mut entries = Vec::new();
        for (cookie, (name, inode)) in (3u64..).zip(children) {
            let attr = self.node(inode)?.attr;
            if cookie > request.cookie && entries.len() < request.entries_max as usize {
                let attr_if = request.plus.then_some(attr);
                entries.push(pb::DirEntry {
                    inode,
                    name: name.into(),
                    kind: attr.kind,
                    cookie,
                    attr: attr_if,
                    leased: false,
                });
            }
        }
        let end = entries.len() < request.entries_max as usize;
        reply(&pb::ReaddirReply { entries, end, parent: 1, ..Default::default() })
    }
}

fn fault(cause: ChunkCause) -> CallError {
    CallError::Chunk { server: None, cause, message: String::new() }
}

/// The request's number: field 1 of every mutation is its meta.
fn meta_of(frame: &Frame) -> Option<pb::RequestMeta> {
    match frame.header.kind {
        pb::SetAttrRequest::KIND => decode_request::<pb::SetAttrRequest>(frame).meta,
        pb::CreateRequest::KIND => decode_request::<pb::CreateRequest>(frame).meta,
        pb::UnlinkRequest::KIND => decode_request::<pb::UnlinkRequest>(frame).meta,
        pb::GrantWriteRequest::KIND => decode_request::<pb::GrantWriteRequest>(frame).meta,
        pb::CommitWriteRequest::KIND => decode_request::<pb::CommitWriteRequest>(frame).meta,
        pb::WriteInlineRequest::KIND => decode_request::<pb::WriteInlineRequest>(frame).meta,
        pb::ReleaseLeaseRequest::KIND => decode_request::<pb::ReleaseLeaseRequest>(frame).meta,
        pb::BatchRequest::KIND => decode_request::<pb::BatchRequest>(frame).meta,
        _ => None,
    }
}
