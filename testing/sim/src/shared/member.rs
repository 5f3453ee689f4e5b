//! One cell: its metadata, its clock and the bytes of its chunks.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_master::multiregion::crdt::Collector;
use mooseng_meta::command::TreeCommand;
use mooseng_meta::members::NewMember;
use mooseng_meta::{
    ClusterCommand, Command, CommittedChunk, ContentCommand, Entry, InheritCommand, MemoryStore,
    MergeCommand, MetaState, MetaStore, RepairCommand, Response, RootPosition,
};
use mooseng_types::{
    ByteRanges, CHUNK_SIZE, CellId, ChunkId, ChunkIndex, ClusterId, FileKind, FormatVersion, InodeId,
    ServerId, SessionId, TimeNs,
};

use super::model::Events;
use super::tree::{Content, Node, Tree};
use super::{Checked, Violation, require};

pub(super) const SERVER: ServerId = ServerId::from_raw(1);
/// The number of chunks that a file may have.
pub(super) const CHUNKS_MAX: u32 = 2;
/// The most commands that the pending renames may take.
const MOVE_STEPS_MAX: usize = 1000;
/// The true time at the start, in seconds since 1970.
const START_S: i64 = 1_800_000_000;

/// The bytes of a chunk that are not zero, by offset. A patch has those underneath it too.
pub(super) type ChunkBytes = BTreeMap<u64, u8>;

/// An open file.
#[derive(Clone, Debug)]
pub(super) struct Handle {
    pub(super) inode: InodeId,
    /// The version that it last had.
    pub(super) version: usize,
    pub(super) content: Content,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) state: MetaState,
    store: Arc<MemoryStore>,
    session: SessionId,
    pub(super) chunks: BTreeMap<ChunkId, ChunkBytes>,
    pub(super) now: Duration,
    pub(super) skew_s: i64,
    /// Rises with each restart.
    pub(super) term: u64,
    pub(super) collector: Collector,
    /// The sources of the rounds that were published since the last check.
    pub(super) published: Vec<CellId>,
    pub(super) handles: Vec<Handle>,
    /// The commit of a write that is in progress.
    pub(super) commit: Option<ContentCommand>,
    /// The tree as of the last check.
    pub(super) tree: Tree,
    /// The oracle's record of what the member has seen, now and at each cut.
    pub(super) seen: Events,
    pub(super) seen_at_cut: BTreeMap<u64, Events>,
}

/// Converts an error that no correct run produces.
pub(super) fn unexpected(what: impl Debug) -> Violation {
    Violation { invariant: "commands_succeed", detail: format!("{what:?}") }
}

impl Member {
    fn empty(cell: CellId) -> Checked<Self> {
        let store = Arc::new(MemoryStore::new());
        let mut member = Self {
            state: MetaState::open(Arc::clone(&store) as Arc<dyn MetaStore>, cell).map_err(unexpected)?,
            store,
            session: SessionId::from_raw(0),
            chunks: BTreeMap::new(),
            now: Duration::ZERO,
            skew_s: 0,
            term: 1,
            collector: Collector::default(),
            published: Vec::new(),
            handles: Vec::new(),
            commit: None,
            tree: Tree::new(),
            seen: 0,
            seen_at_cut: BTreeMap::new(),
        };
        if cell == CellId::ROOT {
            member.must(ClusterCommand::Bootstrap { cluster: ClusterId::from_bytes([7; 16]), copies: 1 })?;
        }
        member.must(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE })?;
        Ok(member)
    }

    /// Creates a member as its first leader does.
    pub(super) fn new(slot: u8, cell: CellId, member: NewMember, now: Duration) -> Checked<Self> {
        let (mut root, mut new) = (Self::empty(CellId::ROOT)?, Self::empty(cell)?);
        let (name, address) = ("server".to_owned(), "server:1".to_owned());
        root.must(ClusterCommand::RegisterServer { uuid: [1; 16], name, address, place: None })?;
        let from = RootPosition { epoch: 1, index: root.state.applied_index() };
        new.now = now;
        new.must(InheritCommand::Rows { from, rows: new.state.cells().rows_to_inherit(&root.state) })?;
        let junction = root.state.settings().zip(root.state.cells().root_directory_from(InodeId::ROOT));
        let (settings, directory) = junction.ok_or_else(|| unexpected("the root cell has no root"))?;
        let (region, member) = (String::new(), Some(member));
        new.must(InheritCommand::Bootstrap { settings, region, slot, directory, mirror_of: None, member })?;
        match new.must(ClusterCommand::OpenSession { client: [1; 16], name: "mount".to_owned() })? {
            Response::Session(session) => new.session = session,
            other => return Err(unexpected(other)),
        }
        new.tree = new.read_tree()?;
        Ok(new)
    }

    pub(super) fn cell(&self) -> CellId {
        self.state.cell()
    }

    pub(super) fn wall(&self) -> TimeNs {
        let elapsed = i64::try_from(self.now.as_nanos()).unwrap_or(0);
        TimeNs::from_raw((START_S + self.skew_s) * 1_000_000_000 + elapsed)
    }

    /// Applies a command as a follower would, from its encoding.
    pub(super) fn apply(&mut self, command: impl Into<Command>) -> Checked<Response> {
        let logged = Entry { stamp: self.wall(), request: None, command: command.into() }.encode();
        let entry = Entry::decode(&logged).map_err(unexpected)?;
        if self.cell().raw() != 1 {
            // The trees are small, so only small steps let other events interrupt a rename.
            self.state
                .limit_moved_paths(usize::from(entry.command == Command::from(MergeCommand::MovePaths)));
        }
        let response = self.state.apply(self.state.applied_index() + 1, &entry);
        self.state.take_touched();
        Ok(response)
    }

    /// Applies a command that must not be refused.
    pub(super) fn must(&mut self, command: impl Into<Command>) -> Checked<Response> {
        let command = command.into();
        match self.apply(command.clone())? {
            Response::Refused(error) => Err(unexpected((self.cell(), error, command))),
            response => Ok(response),
        }
    }

    /// Steps the wall clock. A step back begins a new era.
    pub(super) fn set_clock(&mut self, skew_s: i64) -> Checked {
        let steady = self.state.clock().steady(self.wall());
        self.skew_s = skew_s;
        self.must(ClusterCommand::AdjustClock { steady }).map(drop)
    }

    /// Rebuilds the state from the store. Files stay open.
    pub(super) fn restart(&mut self) -> Checked {
        if let Some(batch) = self.state.freeze() {
            self.store.write(&batch);
        }
        self.state = MetaState::open(Arc::clone(&self.store) as Arc<dyn MetaStore>, self.cell())
            .map_err(unexpected)?;
        (self.term, self.collector) = (self.term + 1, Collector::default());
        Ok(())
    }

    /// Lets the map catch up with all renames.
    pub(super) fn finish_moves(&mut self) -> Checked {
        for _ in 0..MOVE_STEPS_MAX {
            if !self.state.path_table().is_moving_paths() {
                return Ok(());
            }
            self.must(MergeCommand::MovePaths)?;
        }
        Err(unexpected("a rename does not end"))
    }

    /// Deletes the orphans that are not open.
    pub(super) fn reap(&mut self) -> Checked {
        let mut inodes = self.state.namespace().orphans(usize::MAX);
        inodes.retain(|inode| self.handles.iter().all(|it| it.inode != *inode));
        if inodes.is_empty() { Ok(()) } else { self.must(RepairCommand::ReapOrphans { inodes }).map(drop) }
    }

    pub(super) fn fsck(&self) -> Checked {
        let violations = mooseng_meta::check(&self.state);
        require(violations.is_empty(), "fsck_is_clean", || format!("{:?}: {violations:?}", self.cell()))
    }

    /// Writes one byte: inline if that is preferred and possible, or else up to the commit. Returns whether it was pinned.
    pub(super) fn write(
        &mut self,
        inode: InodeId,
        offset: u64,
        byte: u8,
        prefers_inline: bool,
    ) -> Checked<bool> {
        let index = ChunkIndex::of_offset(offset).ok_or_else(|| unexpected(offset))?;
        if prefers_inline
            && index.raw() == 0
            && self.state.chunk_table().locate(inode, index, 1).map_err(unexpected)?.is_empty()
        {
            let (offset, data) = (u32::try_from(offset).map_err(unexpected)?, Bytes::from(vec![byte]));
            return self
                .must(ContentCommand::WriteInline { inode, offset, append: false, data })
                .map(|_| false);
        }
        let (extent, session) = ((inode, index), self.session);
        let pinned = self.state.cuts().extent_to_clone(extent);
        let old = self.state.chunk_table().locate(inode, index, 1).map_err(unexpected)?.pop();
        let mut bytes = old
            .map(|(_, chunk, row)| self.read_chunk(chunk, row.valid_length))
            .transpose()?
            .unwrap_or_default();
        if self.state.shared_chunks().needs_copy(extent) {
            self.must(TreeCommand::BeginCopy(extent, vec![SERVER]))?;
            let copy =
                self.state.shared_chunks().pending_copy(extent).ok_or_else(|| unexpected("no copy"))?.0;
            self.must(TreeCommand::EndCopy(extent, copy.chunk, true))?;
        }
        let grant = match self.must(ContentCommand::GrantWrite {
            session,
            inode,
            index,
            candidates: vec![SERVER],
            failed: Vec::new(),
            up: vec![SERVER],
            nothing_written: false,
            renew: false,
        })? {
            Response::Grant(grant) => grant,
            other => return Err(unexpected(other)),
        };
        bytes.extend(Content::of(&grant.inline.unwrap_or_default()).bytes);
        bytes.insert(offset % CHUNK_SIZE, byte);
        let (chunk, version, at) = (grant.chunk, grant.version, (offset % CHUNK_SIZE) as u32);
        self.chunks.insert(chunk, bytes);
        let written: ByteRanges =
            self.state.chunk(chunk).and_then(|row| row.below).map(|_| at..at + 1).into_iter().collect();
        let chunks = vec![CommittedChunk {
            index,
            chunk,
            version,
            release: true,
            opens_tail: false,
            written,
            blocks: None,
        }];
        self.commit = Some(ContentCommand::CommitWrite {
            session,
            inode,
            size_at_least: offset + 1,
            mtime: None,
            chunks,
        });
        Ok(pinned.is_some())
    }

    /// Commits the write that is in progress, if any.
    pub(super) fn finish_write(&mut self) -> Checked {
        self.commit.take().map_or(Ok(()), |commit| self.must(commit).map(drop))
    }

    pub(super) fn read_chunk(&self, chunk: ChunkId, length: u32) -> Checked<ChunkBytes> {
        let exists = self
            .state
            .chunk(chunk)
            .is_some_and(|row| row.below.is_none_or(|it| self.state.chunk(it.chunk).is_some()));
        let bytes = self.chunks.get(&chunk).filter(|_| exists);
        let lost =
            || Violation { invariant: "no_version_is_lost", detail: format!("chunk {chunk} has no data") };
        Ok(bytes.ok_or_else(lost)?.range(..u64::from(length)).map(|(at, byte)| (*at, *byte)).collect())
    }

    pub(super) fn read(&self, inode: InodeId) -> Checked<Node> {
        let attr = self.state.namespace().getattr(inode).map_err(|error| unexpected((inode, error)))?;
        let mut content = Content::default();
        if attr.kind == FileKind::Symlink {
            content = Content::of(&self.state.namespace().readlink(inode).map_err(unexpected)?);
        } else if attr.kind == FileKind::File {
            content = Content {
                size: attr.size,
                ..Content::of(&self.state.namespace().inline(inode).unwrap_or_default())
            };
            for (index, chunk, row) in self
                .state
                .chunk_table()
                .locate(inode, ChunkIndex::from_raw(0), CHUNKS_MAX)
                .map_err(unexpected)?
            {
                let bytes = self.read_chunk(chunk, row.valid_length)?;
                content.bytes.extend(bytes.into_iter().map(|(at, byte)| (index.start() + at, byte)));
            }
        }
        let (kind, mode, mtime) = (attr.kind, attr.mode & 0o7777, attr.mtime);
        Ok(Node { inode, kind, mode, owner: (attr.uid, attr.gid), mtime, content })
    }

    pub(super) fn read_tree(&self) -> Checked<Tree> {
        let (mut tree, mut pending) = (Tree::new(), vec![(String::new(), self.cell().root())]);
        while let Some((path, inode)) = pending.pop() {
            let node = self.read(inode)?;
            if node.is_directory() {
                let entries =
                    self.state.namespace().readdir(inode, 0, usize::MAX).map_err(unexpected)?.entries;
                pending.extend(
                    entries
                        .iter()
                        .map(|it| (format!("{path}/{}", it.name.as_bytes().escape_ascii()), it.inode)),
                );
            }
            tree.insert(path, node);
        }
        Ok(tree)
    }
}
