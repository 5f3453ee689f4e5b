//! Test fixture: a state, a session, servers and command helpers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mooseng_types::{
    Attributes, ByteRanges, CellId, ChunkId, ChunkIndex, ChunkVersion, ClusterId, FileKind, FileName,
    FsError, InodeId, RequestId, ServerId, SessionId, SetAttr, TimeNs,
};

use crate::command::{
    AttrCommand, ClusterCommand, Command, CommittedChunk, ContentCommand, Entry, NameCommand, Request,
};
use crate::reply::{Reply, WriteGrant};
use crate::state::MetaState;
use crate::store::{MemoryStore, MetaStore};

/// Returns a committed chunk without patch ranges.
pub(crate) fn committed(
    index: ChunkIndex,
    chunk: ChunkId,
    version: ChunkVersion,
    release: bool,
) -> CommittedChunk {
    CommittedChunk {
        index,
        chunk,
        version,
        release,
        opens_tail: false,
        written: ByteRanges::new(),
        blocks: None,
    }
}

/// Returns a reply as it is replayed: without the flag that indicates no extended attributes.
pub(crate) fn again(response: &Reply) -> Reply {
    match response {
        Reply::Attr(attr) => Reply::Attr(attr.with(|attr| attr.no_xattrs = false)),
        Reply::Grant(grant) => {
            let attr = grant.attr.with(|attr| attr.no_xattrs = false);
            Reply::Grant(WriteGrant { attr, ..grant.clone() })
        }
        Reply::Batch(replies) => Reply::Batch(replies.iter().map(again).collect()),
        other => other.clone(),
    }
}

/// A state over a store in memory, with a root and one session.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) store: Arc<MemoryStore>,
    pub(crate) state: MetaState,
    pub(crate) session: SessionId,
}

impl World {
    pub(crate) fn new() -> Self {
        Self::of(CellId::ROOT)
    }

    /// Like `new`, for the given cell.
    pub(crate) fn of(cell: CellId) -> Self {
        let store = Arc::new(MemoryStore::new());
        let state = MetaState::open(Arc::clone(&store) as Arc<dyn MetaStore>, cell).unwrap();
        let mut world = Self { store, state, session: SessionId::from_raw(0) };
        world.done(ClusterCommand::Bootstrap { cluster: ClusterId::from_bytes([7; 16]), copies: 2 });
        world.session = world.open(1);
        world
    }

    pub(crate) fn name(text: &str) -> FileName {
        FileName::parse(text.as_bytes()).unwrap()
    }

    /// A new session of client `client`.
    pub(crate) fn open(&mut self, client: u8) -> SessionId {
        match self.run(ClusterCommand::OpenSession { client: [client; 16], name: "mount".to_owned() }) {
            Reply::Session(session) => session,
            other => panic!("{other:?}"),
        }
    }

    /// Applies a command; the stamp is the entry's index.
    pub(crate) fn run(&mut self, command: impl Into<Command>) -> Reply {
        self.request(None, command)
    }

    pub(crate) fn request(&mut self, request: Option<Request>, command: impl Into<Command>) -> Reply {
        let index = self.state.applied_index() + 1;
        let entry = Entry { stamp: TimeNs::from_raw(index as i64), request, command: command.into() };
        assert_eq!(Entry::decode(&entry.encode()).as_ref(), Ok(&entry));
        self.state.apply_entry(index, &entry)
    }

    /// Applies a numbered request of the fixture's session.
    pub(crate) fn numbered(&mut self, seq: u64, acked_below: u64, command: impl Into<Command>) -> Reply {
        let id = RequestId { session: self.session, seq };
        self.request(Some(Request { id, acked_below }), command)
    }

    pub(crate) fn done(&mut self, command: impl Into<Command>) {
        assert_eq!(self.run(command), Reply::Done);
    }

    /// Asserts that the command is refused and changes no row.
    pub(crate) fn refused(&mut self, error: FsError, command: impl Into<Command>) {
        let before = self.rows();
        let command = command.into();
        assert_eq!(self.run(command.clone()), Reply::Refused(error), "{command:?}");
        assert_eq!(self.rows(), before, "{command:?}");
    }

    pub(crate) fn attr(&mut self, command: impl Into<Command>) -> Attributes {
        match self.run(command) {
            Reply::Attr(attr) => attr,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn create(parent: InodeId, name: &str, kind: FileKind) -> NameCommand {
        let target = if kind == FileKind::Symlink { Bytes::from_static(b"target") } else { Bytes::new() };
        NameCommand::Create {
            parent,
            name: Self::name(name),
            kind,
            mode: 0o755,
            umasked: 0,
            uid: 1,
            gid: 2,
            rdev: 0,
            target,
        }
    }

    pub(crate) fn make(&mut self, parent: InodeId, name: &str, kind: FileKind) -> InodeId {
        self.attr(Self::create(parent, name, kind)).inode
    }

    pub(crate) fn lookup(&self, parent: InodeId, name: &str) -> Result<Attributes, FsError> {
        self.state.namespace().attributes_at(parent, &Self::name(name))
    }

    pub(crate) fn unlink(parent: InodeId, name: &str) -> NameCommand {
        NameCommand::Unlink { parent, name: Self::name(name) }
    }

    pub(crate) fn rmdir(parent: InodeId, name: &str) -> NameCommand {
        NameCommand::Rmdir { parent, name: Self::name(name) }
    }

    pub(crate) fn truncate(inode: InodeId, size: u64, session: Option<SessionId>) -> AttrCommand {
        AttrCommand::SetAttr { inode, change: SetAttr { size: Some(size), ..SetAttr::default() }, session }
    }

    pub(crate) fn grant_by(session: SessionId, inode: InodeId, index: u32, failed: &[u32]) -> ContentCommand {
        let servers = |list: &[u32]| list.iter().copied().map(ServerId::from_raw).collect();
        let index = ChunkIndex::from_raw(index);
        ContentCommand::GrantWrite {
            session,
            inode,
            index,
            candidates: servers(&[1, 2, 3]),
            failed: servers(failed),
            up: servers(&[1, 2, 3]),
            nothing_written: false,
            renew: false,
        }
    }

    pub(crate) fn grant(&mut self, inode: InodeId, index: u32) -> WriteGrant {
        self.granted(Self::grant_by(self.session, inode, index, &[]))
    }

    pub(crate) fn granted(&mut self, command: impl Into<Command>) -> WriteGrant {
        match self.run(command) {
            Reply::Grant(grant) => grant,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn commit(
        &self,
        inode: InodeId,
        size: u64,
        index: u32,
        grant: &WriteGrant,
        release: bool,
    ) -> ContentCommand {
        self.commit_written(inode, size, index, grant, release, &ByteRanges::new())
    }

    /// Like `commit`, for a patch with these `written` ranges.
    pub(crate) fn commit_written(
        &self,
        inode: InodeId,
        size: u64,
        index: u32,
        grant: &WriteGrant,
        release: bool,
        written: &ByteRanges,
    ) -> ContentCommand {
        let chunk = committed(ChunkIndex::from_raw(index), grant.chunk, grant.version, release);
        let chunk = CommittedChunk { written: written.clone(), ..chunk };
        ContentCommand::CommitWrite {
            session: self.session,
            inode,
            size_at_least: size,
            mtime: None,
            chunks: vec![chunk],
        }
    }

    /// Returns all rows and the in-memory state.
    pub(crate) fn rows(&self) -> (BTreeMap<Vec<u8>, Vec<u8>>, String) {
        let rows =
            self.state.tables.rows.collect(b"", &[], usize::MAX, |key, value| (key.to_vec(), value.to_vec()));
        let tables = &self.state.tables;
        (
            rows.into_iter().collect(),
            format!("{:?} {:?} {:?}", tables.counters, tables.windows, tables.settings),
        )
    }

    /// Freezes and writes everything.
    pub(crate) fn flush(&mut self) {
        if let Some(batch) = self.state.freeze() {
            self.store.write(&batch);
            self.state.flushed();
        }
    }

    /// All rows of the store.
    pub(crate) fn stored(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut rows = BTreeMap::new();
        self.store.scan(b"", b"", &mut |key, value| {
            rows.insert(key.to_vec(), value.to_vec());
            true
        });
        rows
    }
}
