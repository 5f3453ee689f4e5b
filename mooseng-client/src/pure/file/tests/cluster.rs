//! An in-memory model of the masters and chunkservers, as far as a file's core can observe them, with power cuts.
//!
//! The file is long because the masters and the chunkservers share one state, which every action changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{
    Attr, ByteRanges, CHUNK_SIZE, ChunkCause, ChunkId, ChunkIndex, ChunkVersion, Code, FileKind, FsError,
    INLINE_MAX, InodeId, ServerId, TimeNs,
};

use crate::pure::chunk::{
    ChunkRef, Fault, Grant, Granted, GrantedShards, Located, Opened, PatchBase, Placement,
};
use crate::pure::file::{
    Action, Event, EventTime, File, FileOptions, GrantParams, HedgePolicy, Operation, Prepare, RangeRead,
    RangeStep, ReadReply, ReadRequest, ReadStep, Source, Span, Step, WriteJob,
};
use crate::{ClientError, Result};

/// The masters' record of a chunk.
#[derive(Debug, Clone)]
pub(crate) struct Row {
    pub(crate) chunk: u64,
    pub(crate) committed: u32,
    pub(crate) granted: u32,
    pub(crate) servers: Vec<u32>,
    pub(crate) valid_length: u64,
    /// Which client holds the lease.
    pub(crate) lease: Option<u32>,
    /// A snapshot holds the chunk, so the next lease gets a patch.
    pub(crate) is_shared: bool,
    /// For a patch, the chunk beneath it and its own ranges.
    pub(crate) below: Option<(Box<Row>, ByteRanges)>,
}

impl Row {
    fn located(&self, index: ChunkIndex) -> Located {
        let place = |number: &u32| Placement { server: ServerId::from_raw(*number), address: String::new() };
        Located {
            below: self.base(index),
            index,
            chunk: ChunkRef {
                chunk: ChunkId::from_raw(self.chunk),
                version: ChunkVersion::from_raw(self.committed),
                token: Bytes::new(),
            },
            valid_length: self.valid_length,
            servers: self.servers.iter().map(place).collect(),
            nearest: 0,
            differs: false,
            code: None,
        }
    }

    fn base(&self, index: ChunkIndex) -> Option<PatchBase> {
        let (base, patched) = self.below.as_ref()?;
        Some(PatchBase { chunk: Arc::new(base.located(index)), patched: patched.clone() })
    }

    /// Returns the row that readers get.
    fn visible(&self) -> Option<&Self> {
        if self.committed > 0 { Some(self) } else { self.below.as_ref().map(|(base, _)| &**base) }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Copy {
    pub(crate) version: u32,
    pub(crate) interrupted: bool,
    /// Why no version of it can be written.
    pub(crate) refused: Option<ChunkCause>,
    pub(crate) bytes: Vec<u8>,
    synced: Vec<u8>,
}

#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) copies: BTreeMap<u64, Copy>,
    pub(crate) down: bool,
    /// The server accepts requests and never replies.
    pub(crate) silent: bool,
    pub(crate) full: bool,
}

/// One file in a cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// Whether the masters open the tails that commits ask for.
    pub(super) has_tails: bool,
    pub(crate) now: Duration,
    pub(crate) size: u64,
    pub(crate) content_version: u64,
    pub(crate) inline: Option<Vec<u8>>,
    pub(crate) rows: BTreeMap<ChunkIndex, Row>,
    pub(crate) servers: BTreeMap<u32, Server>,
    /// Names of the actions performed.
    pub(crate) log: Vec<&'static str>,
    /// A chunk for which no server has space.
    pub(crate) no_space_for: Option<ChunkIndex>,
    /// The number of upcoming commits to refuse.
    pub(crate) refuse_commits: u32,
    /// The erasure code for eligible new chunks. In this model each server still stores all the data.
    pub(crate) code: Option<Code>,
    /// The number of copies of a new chunk.
    pub(crate) copies: usize,
    next_chunk: u64,
    stamp: u64,
}

/// How long a client waits for a chain.
const TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(60);

pub(crate) fn file() -> File {
    File::new(InodeId::from_raw(7), FileOptions { patience: WAIT_LIMIT, durable: true, parts_from: 1 }, 1, 0)
}

impl Cluster {
    pub(crate) fn new(servers: u32) -> Self {
        Self {
            now: Duration::from_secs(1),
            size: 0,
            content_version: 1,
            inline: None,
            rows: BTreeMap::new(),
            servers: (1..=servers).map(|number| (number, Server::default())).collect(),
            log: Vec::new(),
            no_space_for: None,
            refuse_commits: 0,
            has_tails: false,
            code: None,
            copies: 2,
            next_chunk: 100,
            stamp: 0,
        }
    }

    fn stamp(&mut self) -> u64 {
        self.stamp += 1;
        self.stamp
    }

    pub(crate) fn attr(&self) -> Attr {
        let time = TimeNs::from_raw(1);
        Attr {
            inode: InodeId::from_raw(7),
            generation: 1,
            kind: FileKind::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            nlink: 1,
            rdev: 0,
            size: self.size,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            content_version: self.content_version,
            bare: false,
        }
    }

    /// Opens the file through this client.
    pub(crate) fn open(&mut self, file: &mut File) {
        let (request_stamp, reply_stamp) = (self.stamp(), self.stamp());
        let inline = self.inline.clone().map(Bytes::from);
        file.apply_opened(Opened { attr: self.attr(), inline }, request_stamp, reply_stamp);
    }

    pub(crate) fn write(&mut self, file: &mut File, offset: u64, data: &[u8]) {
        file.write(offset, data, TimeNs::from_raw(2));
    }

    /// Runs an operation to completion, with no other running.
    pub(crate) fn run<O: Operation>(
        &mut self,
        client: u32,
        file: &mut File,
        mut operation: O,
    ) -> Result<O::Output> {
        loop {
            match operation.next(file, self.now) {
                Step::Done(result) => {
                    operation.abandon(file);
                    return result;
                }
                Step::Wait(until) => self.now = until.expect("no other operation is running").max(self.now),
                Step::Do(action) => {
                    if let Err(error) = self.step(client, file, action) {
                        operation.abandon(file);
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Delivers the reply to an earlier request.
    pub(crate) fn apply(&mut self, file: &mut File, result: Event) {
        let at = EventTime::new(self.now, self.stamp(), self.stamp());
        file.apply(result, at).unwrap();
    }

    pub(crate) fn step(&mut self, client: u32, file: &mut File, action: Action) -> Result<()> {
        let request_stamp = self.stamp();
        let event = match action {
            Action::Grant(key, _) if !file.chain_report(key).full.is_empty() => {
                Event::Granted(key, Err(FsError::NoSpace.into()))
            }
            action => self.execute(client, action),
        };
        let at = EventTime::new(self.now, request_stamp, self.stamp());
        file.apply(event, at)
    }

    /// Reads as a client does.
    pub(crate) fn read(&mut self, client: u32, file: &mut File, offset: u64, length: u64) -> Result<Vec<u8>> {
        loop {
            match file.read(offset, length, self.now) {
                ReadStep::Wait(until) => {
                    self.now = until.expect("no other operation is running").max(self.now)
                }
                ReadStep::Do(action) => self.step(client, file, action)?,
                ReadStep::Ready(plan) => {
                    let mut base = Vec::new();
                    for span in &plan.base {
                        match span {
                            Span::Zeros(length) => base.extend(vec![0; *length as usize]),
                            Span::Here(bytes) => base.extend_from_slice(bytes),
                            Span::Copies(extent, source) => {
                                base.extend(self.read_from_copies(extent.offset, extent.length, source)?);
                            }
                        }
                    }
                    return Ok(plan.finish(base.into()).to_vec());
                }
            }
        }
    }

    fn read_from_copies(&self, offset: u64, length: u64, source: &Source) -> Result<Vec<u8>> {
        let mut read = RangeRead::new(offset, length, self.now, Duration::ZERO);
        let mut hedging = HedgePolicy::default();
        read.begin(source, &mut hedging, self.now);
        loop {
            match read.next(&mut hedging, self.now)? {
                // Replies are immediate in this model.
                RangeStep::Listen(_) => return Err(ClientError::Closed),
                RangeStep::Done(bytes) => return Ok(bytes.to_vec()),
                RangeStep::Again(_) => return Err(ClientError::Closed),
                RangeStep::Ask(ReadRequest { place, offset, length, .. }) => {
                    let server = &self.servers[&source.servers[place].server.raw()];
                    let copy = server.copies.get(&source.chunk.chunk.raw()).filter(|_| !server.down);
                    let result = match copy {
                        None => ReadReply::Fault(ChunkCause::Unreachable),
                        Some(copy) if copy.version < source.chunk.version.raw() => {
                            ReadReply::Fault(ChunkCause::Stale)
                        }
                        Some(copy) if source.intact && copy.interrupted => {
                            ReadReply::Fault(ChunkCause::Interrupted)
                        }
                        Some(copy) => {
                            let from = copy.bytes.len().min(offset as usize);
                            let to = copy.bytes.len().min((offset + length) as usize);
                            ReadReply::Bytes {
                                offset,
                                bytes: Bytes::copy_from_slice(&copy.bytes[from..to]),
                                damaged: Vec::new(),
                                copy_length: copy.bytes.len() as u64,
                            }
                        }
                    };
                    read.on_reply(place, result, &mut hedging, self.now);
                }
            }
        }
    }

    /// Restarts the server, which loses its unsynced data.
    pub(crate) fn power_cut(&mut self, server: u32) {
        for copy in self.servers.get_mut(&server).unwrap().copies.values_mut() {
            copy.interrupted |= copy.bytes != copy.synced;
            copy.bytes = copy.synced.clone();
        }
    }

    pub(crate) fn execute(&mut self, client: u32, action: Action) -> Event {
        match action {
            Action::Grant(key, params) => {
                self.log.push("grant");
                Event::Granted(key, self.grant(client, key.index, &params))
            }
            Action::Prepare(key, grant, Prepare::Cut(length)) => {
                self.log.push("cut");
                let done = self.chain(&grant, false, |copy| copy.bytes.resize(length as usize, 0));
                Event::Prepared(key, grant, done)
            }
            Action::Prepare(key, grant, Prepare::Fill(content)) => {
                self.log.push("fill");
                let done = self.chain(&grant, false, |copy| put(copy, 0, &content));
                Event::Prepared(key, grant, done)
            }
            Action::Write(job) => {
                self.log.push("write");
                let done = self.chain(&job.grant, job.continues, |copy| write(copy, &job));
                Event::Wrote(job, done)
            }
            Action::Adopt(job) => {
                self.log.push("adopt");
                let durable = job.durable;
                let done = self.chain(&job.grant, job.continues, |copy| sync(copy, durable));
                Event::Synced(job, done)
            }
            Action::Sync(job) => {
                self.log.push("sync");
                let done = self.chain(&job.grant, true, |copy| sync(copy, true));
                Event::Synced(job, done)
            }
            Action::WriteInline(job) => {
                self.log.push("inline");
                let done = self.write_inline(job.piece.offset, &job.piece.data, job.append.is_some());
                Event::WroteInline(job, done)
            }
            Action::Commit(mut job) => {
                job.is_tail_open = self.has_tails && job.tail.is_some();
                self.log.push("commit");
                let done = self.commit(client, &job.commit);
                Event::Committed(job, done)
            }
            Action::ReleaseLeases(job) => {
                self.log.push("release");
                for key in &job.leases {
                    self.end_lease(client, key.index);
                }
                Event::Released(job, Ok(()))
            }
            Action::Locate(job) => {
                self.log.push("locate");
                let found = self.locate(job.first, job.count);
                Event::Located(job, Ok(found))
            }
            Action::SetSize(change) => {
                self.log.push("size");
                self.size = change.size.unwrap_or(self.size);
                self.content_version += 1;
                if let Some(inline) = &mut self.inline {
                    inline.truncate(self.size as usize);
                }
                let size = self.size;
                self.rows.retain(|index, _| index.start() < size);
                for (index, row) in &mut self.rows {
                    row.lease = None;
                    row.valid_length = row.valid_length.min(size - index.start());
                }
                Event::SizeSet(Ok(self.attr()))
            }
        }
    }

    fn grant(&mut self, client: u32, index: ChunkIndex, params: &GrantParams) -> Result<Granted> {
        let up = |servers: &BTreeMap<u32, Server>, number: &u32| !servers[number].down;
        let failed: BTreeSet<u32> = params.failed.iter().map(|server| server.raw()).collect();
        let mut fresh = false;
        let is_hurt = |row: &Row| row.committed == 0 && row.servers.iter().any(|it| failed.contains(it));
        if params.nothing_written && self.rows.get(&index).is_some_and(is_hurt) {
            // A new chunk replaces it, with versions starting over.
            let base = self.rows.remove(&index).and_then(|row| row.below);
            self.rows.extend(base.map(|(base, _)| (index, *base)));
        }
        if self.rows.get(&index).is_none_or(|row| row.is_shared) {
            let servers: Vec<u32> = self
                .servers
                .keys()
                .copied()
                .filter(|number| !failed.contains(number))
                .take(self.copies)
                .collect();
            if servers.is_empty() || self.no_space_for == Some(index) {
                return Err(FsError::NoSpace.into());
            }
            self.next_chunk += 1;
            fresh = true;
            let row = Row {
                chunk: self.next_chunk,
                committed: 0,
                granted: 1,
                servers,
                valid_length: CHUNK_SIZE,
                lease: None,
                is_shared: false,
                below: self.rows.remove(&index).map(|base| (Box::new(base), ByteRanges::new())),
            };
            self.rows.insert(index, row);
        }
        let row = self.rows.get_mut(&index).unwrap();
        if row.lease.is_some_and(|holder| holder != client) {
            return Err(FsError::LeaseHeld.into());
        }
        let left: Vec<u32> = row.servers.iter().copied().filter(|number| !failed.contains(number)).collect();
        let some_up = left.iter().any(|number| up(&self.servers, number));
        let renew = !params.failed.is_empty() || params.renew || row.lease != Some(client);
        if some_up {
            row.servers = left;
        }
        if !fresh && renew {
            row.granted += 1;
        }
        row.lease = Some(client);
        let place =
            |number: &u32| Placement { server: ServerId::from_raw(*number), address: format!("s{number}") };
        let chunk = ChunkRef {
            chunk: ChunkId::from_raw(row.chunk),
            version: ChunkVersion::from_raw(row.granted),
            token: Bytes::new(),
        };
        let servers = row.servers.iter().map(place).collect();
        let valid_length = row.valid_length;
        let inline = self.inline.clone().filter(|_| index.raw() == 0).map(Bytes::from);
        let is_uncommitted = row.committed == 0;
        let code = self.code.filter(|_| if fresh { params.piece > 0 } else { is_uncommitted });
        let parts = code.map(|code| GrantedShards { code, tokens: Vec::new() });
        let grant = Grant { chunk, servers, parts };
        let below = row.base(index);
        Ok(Granted { grant, valid_length, inline, fresh, attr: Some(self.attr()), below })
    }

    fn chain(
        &mut self,
        grant: &Grant,
        continues: bool,
        mut change: impl FnMut(&mut Copy),
    ) -> std::result::Result<(), Fault> {
        let (chunk, version) = (grant.chunk.chunk.raw(), grant.chunk.version.raw());
        if grant.servers.first().is_some_and(|first| self.servers[&first.server.raw()].silent) {
            self.now += TIMEOUT;
            return Err(Fault { server: None, cause: ChunkCause::Silent });
        }
        let mut fault = None;
        for placement in &grant.servers {
            let server = self.servers.get_mut(&placement.server.raw()).unwrap();
            let known = server.copies.get(&chunk).cloned().unwrap_or_default();
            let cause = match () {
                () if server.down => Some(ChunkCause::Unreachable),
                () if server.full => Some(ChunkCause::Full),
                () if known.refused.is_some() => known.refused,
                () if known.version > version => Some(ChunkCause::Fenced),
                () if known.interrupted && (continues || known.version == version) => {
                    Some(ChunkCause::Interrupted)
                }
                () => None,
            };
            match cause {
                Some(cause) => {
                    let at = Fault { server: Some(placement.server), cause };
                    fault.get_or_insert(at);
                }
                None => {
                    let copy = server.copies.entry(chunk).or_default();
                    copy.interrupted &= copy.version == version;
                    copy.version = version;
                    change(copy);
                }
            }
        }
        fault.map_or(Ok(()), Err)
    }

    fn write_inline(&mut self, offset: u64, data: &[u8], append: bool) -> Result<Attr> {
        let offset = if append { self.size } else { offset };
        let end = offset + data.len() as u64;
        if end > INLINE_MAX || self.rows.contains_key(&ChunkIndex::from_raw(0)) || self.size > INLINE_MAX {
            return Err(FsError::Invalid.into());
        }
        let inline = self.inline.get_or_insert_default();
        inline.resize(inline.len().max(end as usize), 0);
        inline[offset as usize..end as usize].copy_from_slice(data);
        self.size = self.size.max(end);
        self.content_version += 1;
        Ok(self.attr())
    }

    fn commit(&mut self, client: u32, commit: &crate::pure::chunk::Commit) -> Result<Attr> {
        if self.refuse_commits > 0 {
            self.refuse_commits -= 1;
            return Err(FsError::LeaseLost.into());
        }
        assert!(commit.chunks.len() <= mooseng_protocol::limits::COMMIT_MAX);
        for chunk in &commit.chunks {
            let row = self.rows.get(&chunk.index).filter(|row| row.lease == Some(client));
            if row.is_none_or(|row| row.granted != chunk.version.raw() || row.chunk != chunk.chunk.raw()) {
                return Err(FsError::LeaseLost.into());
            }
        }
        self.size = self.size.max(commit.size_at_least);
        self.content_version += 1;
        for chunk in &commit.chunks {
            let row = self.rows.get_mut(&chunk.index).unwrap();
            row.committed = row.granted;
            row.valid_length = self.size.saturating_sub(chunk.index.start()).min(CHUNK_SIZE);
            if let Some((_, patched)) = &mut row.below {
                patched.extend(chunk.written.iter().cloned());
                patched.remove(row.valid_length as u32..u32::MAX);
            }
            if commit.release {
                row.lease = None;
            }
            if chunk.index.raw() == 0 {
                self.inline = None;
            }
            for number in &row.servers {
                let copy = &self.servers[number].copies[&row.chunk];
                assert_eq!(copy.version, row.committed, "server {number} has not adopted what was committed");
            }
        }
        Ok(self.attr())
    }

    /// Ends the lease without a commit.
    pub(crate) fn end_lease(&mut self, client: u32, index: ChunkIndex) {
        let size = self.size;
        if let Some(row) = self.rows.get_mut(&index).filter(|row| row.lease == Some(client)) {
            row.lease = None;
            let inside = if row.committed == 0 { 0 } else { size.saturating_sub(index.start()) };
            row.valid_length = row.valid_length.min(inside);
            if let Some((base, _)) = row.below.take_if(|_| row.committed == 0) {
                *row = *base;
            }
        }
    }

    /// Shares every committed chunk with a snapshot, unless one of them is leased.
    pub(crate) fn try_snapshot(&mut self) {
        if self.rows.values().all(|row| row.committed == 0 || row.lease.is_none()) {
            self.rows.values_mut().for_each(|row| row.is_shared = row.committed > 0);
        }
    }

    fn locate(&self, first: ChunkIndex, count: u32) -> (Opened, Vec<Located>) {
        let wanted = first.raw()..first.raw() + count;
        let rows = self.rows.iter().filter(|(index, _)| wanted.contains(&index.raw()));
        let located = rows.filter_map(|(index, row)| Some(row.visible()?.located(*index))).collect();
        let inline = self.inline.clone().filter(|_| first.raw() == 0).map(Bytes::from);
        (Opened { attr: self.attr(), inline }, located)
    }
}

fn put(copy: &mut Copy, at: usize, data: &[u8]) {
    let end = at + data.len();
    if copy.bytes.len() < end {
        copy.bytes.resize(end, 0);
    }
    copy.bytes[at..end].copy_from_slice(data);
}

fn write(copy: &mut Copy, job: &WriteJob) {
    job.extents().into_iter().for_each(|(at, data)| put(copy, at as usize, data));
    sync(copy, job.sync);
}

fn sync(copy: &mut Copy, durable: bool) {
    if durable {
        copy.synced = copy.bytes.clone();
    }
}
