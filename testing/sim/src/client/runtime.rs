//! Executes the cores' actions as requests to masters and chunkservers, like the production runtime.

use std::time::Duration;

use bytes::Bytes;
use mooseng_chunkserver::Request;
use mooseng_client::chunk::{Fault, Grant, Granted, Located, Opened, Placement};
use mooseng_client::file::{
    Action, Event, GrantParams, InlineJob, LeaseKey, LocateJob, Payload, Prepare, RangeRead, RangeStep,
    ReadReply, ReadRequest, Source, Span, Split, SyncJob, WriteJob,
};
use mooseng_client::messages::{self, WriteOptions};
use mooseng_client::rpc::Kind;
use mooseng_client::{ClientError, Loss};
use mooseng_protocol::{convert, pb};
use mooseng_types::{Attr, CHUNK_SIZE, ChunkCause, ChunkIndex, InodeId, ReplicaId, ServerId};

use super::process::{Process, Result};
use crate::bug::Bug;
use crate::task::ChunkRequest;

/// Timeout of a whole chain. The simulated cluster uses a shorter one per hop.
const TIMEOUT: Duration = Duration::from_millis(2600);
const READ_TIMEOUT: Duration = Duration::from_millis(800);
const READ_RETRY_LIMIT: Duration = Duration::from_secs(120);

impl Process {
    pub(super) async fn execute(&self, inode: InodeId, action: Action) -> Event {
        if matches!(action, Action::Write(_) | Action::WriteInline(_)) {
            *self.memory().sent.entry(inode).or_default() += 1;
        }
        match action {
            Action::Grant(key, wish) => Event::Granted(key, self.grant(inode, key, &wish).await),
            Action::Prepare(key, grant, Prepare::Cut(_)) if self.bug == Some(Bug::SkipTruncate) => {
                Event::Prepared(key, grant, Ok(()))
            }
            Action::Prepare(key, grant, step) => {
                let done = match &step {
                    Prepare::Cut(length) => {
                        let cut = messages::truncate_chunk(&grant, *length);
                        self.chain(&grant, Request::Truncate(cut), &[]).await
                    }
                    Prepare::Fill(content) => {
                        self.write_chain(&grant, 0, content, WriteOptions::default()).await
                    }
                };
                Event::Prepared(key, grant, done)
            }
            Action::Write(job) => self.write(job).await,
            Action::Adopt(job) if self.bug == Some(Bug::AdoptNothing) => Event::Synced(job, Ok(())),
            Action::Adopt(job) if self.is_written(&job) => Event::Synced(job, Ok(())),
            Action::Adopt(job) => {
                let how = WriteOptions::of_adoption(&job);
                let done = self.write_chain(&job.grant, 0, &[], how).await;
                Event::Synced(job, done)
            }
            Action::Sync(job) if self.bug == Some(Bug::SkipSync) => Event::Synced(job, Ok(())),
            Action::Sync(job) => {
                let done = self.sync_chain(&job.grant).await;
                Event::Synced(job, done)
            }
            Action::WriteInline(job) => {
                let done = self.write_inline(inode, &job).await;
                Event::WroteInline(job, done)
            }
            Action::Commit(mut job) => {
                let reply = self
                    .change_data(inode, "commit a write", |meta| messages::sparse::commit(meta, inode, &job))
                    .await;
                job.is_tail_open = reply.as_ref().is_ok_and(|reply| reply.is_tail_open);
                Event::Committed(job, reply.and_then(|reply| Ok(convert::attr(reply.attr)?)))
            }
            Action::ReleaseLeases(job) => {
                let indexes = job.indexes();
                let done = self.release_leases(inode, &indexes).await;
                Event::Released(job, done)
            }
            Action::Locate(job) => {
                let found = self.locate(inode, &job).await;
                Event::Located(job, found)
            }
            Action::SetSize(change) => {
                self.oracle.borrow_mut().truncated.insert(inode);
                let request =
                    self.change(Kind::Change, "setattr", |meta| pb::SetAttrRequest::new(meta, inode, change));
                let done = request.await.and_then(|reply| Ok(convert::attr(reply.attr)?));
                Event::SizeSet(done)
            }
        }
    }

    async fn write(&self, job: WriteJob) -> Event {
        let mut how = WriteOptions::of_write(&job);
        how.sync &= self.bug != Some(Bug::SkipSync);
        let done = match job.payload() {
            Payload::Hole => {
                self.chain(&job.grant, Request::Write(messages::sparse::punch_chunk(&job, how)), &[]).await
            }
            Payload::Extents(extents) => {
                let request = messages::gathered::write_extents(&job.grant, &extents, self.with_bugs(how));
                let payload: Vec<_> = extents.iter().map(|(_, data)| *data).collect();
                self.chain(&job.grant, Request::Extents(request), &payload.concat()).await
            }
            Payload::Piece(offset, data) => self.write_chain(&job.grant, offset, data, how).await,
        };
        if self.bug == Some(Bug::CloseUnchecked) && done.is_ok() {
            self.memory().written.insert((job.grant.chunk.chunk, job.grant.chunk.version));
        }
        Event::Wrote(job, done)
    }

    async fn write_inline(&self, inode: InodeId, job: &InlineJob) -> Result<Attr> {
        let request = |meta| {
            let expected = self.with(inode, |file| file.expected_version());
            messages::guarded_write_inline(meta, inode, job, expected, self.wall())
        };
        self.for_attr(inode, "write a small file", request).await
    }

    fn is_written(&self, job: &SyncJob) -> bool {
        let chunk = &job.grant.chunk;
        !job.durable && self.memory().written.contains(&(chunk.chunk, chunk.version))
    }

    async fn for_attr<R: mooseng_protocol::rpc::Rpc<Reply = pb::AttrReply>>(
        &self,
        inode: InodeId,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<Attr> {
        let reply = self.change_data(inode, what, make).await?;
        Ok(convert::attr(reply.attr)?)
    }

    async fn grant(&self, inode: InodeId, key: LeaseKey, wish: &GrantParams) -> Result<Granted> {
        let report = self.with(inode, |file| file.chain_report(key));
        let request =
            |meta| messages::with_chain_report(messages::grant(meta, inode, key.index, wish), &report);
        self.check_blame(&wish.failed);
        if self.with(inode, |file| file.visible().is_some_and(|attr| attr.content_version == 0)) {
            self.oracle.borrow_mut().unsynced.insert(inode);
        }
        let mut reply = self.change_data(inode, "grant a write lease", request).await;
        if self.bug == Some(Bug::OutliveSession)
            && matches!(reply, Err(ClientError::Lost(Loss::SessionExpired)))
        {
            reply = self.change_data(inode, "grant a write lease", request).await;
        }
        let granted = messages::granted(reply?)?;
        let servers = granted.grant.servers.iter().map(|at| (at.server, at.address.clone()));
        self.memory().addresses.extend(servers);
        Ok(granted)
    }

    /// Checks that a server untouched by faults is blamed only if it reported an error itself.
    fn check_blame(&self, failed: &[ServerId]) {
        let mut oracle = self.oracle.borrow_mut();
        let blamed: Vec<ServerId> =
            failed.iter().copied().filter(|server| !self.memory().without_copy.contains(server)).collect();
        for address in blamed.iter().filter_map(|server| self.memory().addresses.get(server).cloned()) {
            if !oracle.touched.contains(&address) {
                oracle.report_violation(format!(
                    "no_false_blame: the client excludes the healthy server {address}"
                ));
            }
        }
    }

    pub(super) async fn release_leases(&self, inode: InodeId, indexes: &[ChunkIndex]) -> Result<()> {
        let request = |meta| messages::release_leases(meta, inode, indexes);
        self.change_data(inode, "release a lease", request).await.map(drop)
    }

    async fn locate(&self, inode: InodeId, job: &LocateJob) -> Result<(Opened, Vec<Located>)> {
        let reply = self.query("locate", |session| messages::locate(session, inode, job)).await?;
        let (opened, mut chunks) = messages::located(reply)?;
        match self.bug {
            Some(Bug::ReadPastEnd) => {
                chunks.iter_mut().for_each(|chunk| chunk.valid_length = CHUNK_SIZE);
            }
            Some(Bug::InlineHidesChunks) if opened.inline.is_some() => chunks.clear(),
            Some(Bug::StaleLocations) => {
                chunks = self.memory().places.entry((inode, job.first)).or_insert(chunks).clone();
            }
            _ => {}
        }
        Ok((opened, chunks))
    }

    /// Returns the options that a write is sent with.
    fn with_bugs(&self, how: WriteOptions) -> WriteOptions {
        let continues = how.continues && self.bug != Some(Bug::OmitContinues);
        // Either of the two defences alone would do.
        let omits_exists = [Some(Bug::RecreateLostCopy), Some(Bug::RecreateDamagedCopy)].contains(&self.bug);
        let exists = how.exists && !omits_exists;
        WriteOptions { continues, exists, ..how }
    }

    async fn write_chain(
        &self,
        grant: &Grant,
        offset: u64,
        data: &[u8],
        how: WriteOptions,
    ) -> std::result::Result<(), Fault> {
        let how = self.with_bugs(how);
        let Some(code) = grant.code() else {
            let request = messages::write_chunk(grant, offset, data, how);
            return self.chain(grant, Request::Write(request), data).await;
        };
        let (split, zeros) = (Split::new(code, data), vec![0; data.len()]);
        let old = Split::new(code, &zeros);
        for (place, at) in grant.reachable() {
            let is_parity = place >= code.data().into();
            let is_old = is_parity && self.bug == Some(Bug::OldParity);
            let blocks = if is_old { old.shard(place) } else { split.shard(place) };
            let request = Request::Write(messages::write_shard(
                grant,
                place,
                offset,
                &blocks,
                WriteOptions { sync: false, ..how },
            ));
            self.call_shard_server(at, request, &blocks.concat()).await?;
        }
        if how.sync { self.sync_chain(grant).await } else { Ok(()) }
    }

    async fn sync_chain(&self, grant: &Grant) -> std::result::Result<(), Fault> {
        if grant.parts.is_none() {
            return self.chain(grant, Request::Sync(messages::sync_chunk(grant)), &[]).await;
        }
        for (place, at) in grant.reachable() {
            self.call_shard_server(at, Request::Sync(messages::sync_shard(grant, place)), &[]).await?;
        }
        Ok(())
    }

    /// Records servers that report having no copy.
    fn record_fault(&self, fault: Fault, first: ServerId) -> Fault {
        if fault.cause == ChunkCause::NoCopy {
            self.memory().without_copy.insert(fault.server.unwrap_or(first));
        }
        fault
    }

    async fn call_shard_server(
        &self,
        at: &Placement,
        what: Request,
        data: &[u8],
    ) -> std::result::Result<(), Fault> {
        self.maybe_delay().await;
        let request = ChunkRequest { what, payload: Bytes::copy_from_slice(data) };
        let done = self.port.call_server(&at.address, request, self.port.across(TIMEOUT, 1)).await;
        done.map(drop).map_err(|error| self.record_fault(Fault::of(&error).or_of(at.server), at.server))
    }

    pub(super) async fn chain(
        &self,
        grant: &Grant,
        what: Request,
        data: &[u8],
    ) -> std::result::Result<(), Fault> {
        let Some(first) = grant.servers.first() else {
            return Err(Fault { server: None, cause: ChunkCause::NoCopy });
        };
        self.maybe_delay().await;
        let request = ChunkRequest { what, payload: Bytes::copy_from_slice(data) };
        let done = self.port.call_server(&first.address, request, self.port.across(TIMEOUT, 4)).await;
        let fault = done.map(drop).map_err(|error| self.record_fault(Fault::of(&error), first.server));
        fault.map_err(|fault| match self.bug {
            Some(Bug::BlameTheFirst) => Fault { server: fault.server.or(Some(first.server)), ..fault },
            _ => fault,
        })
    }

    /// Occasionally delays a request, long enough for a server to go down and return.
    async fn maybe_delay(&self) {
        if !self.is_scripted() && self.port.rng(|rng| rng.chance(60)) {
            let pause = self.port.rng(|rng| rng.ms(0, 700));
            self.port.sleep(pause).await;
        }
    }

    pub(super) async fn read_span(&self, inode: InodeId, span: &Span, base: &mut Vec<u8>) -> Result<()> {
        let (extent, source) = match span {
            Span::Zeros(length) => {
                base.resize(base.len() + usize::try_from(*length).unwrap_or(0), 0);
                return Ok(());
            }
            Span::Here(bytes) => {
                base.extend_from_slice(bytes);
                return Ok(());
            }
            Span::Copies(extent, source) => (extent, source),
        };
        let mut source = source.clone();
        let mut read = RangeRead::new(extent.offset, extent.length, self.port.now(), READ_RETRY_LIMIT);
        read.begin(&source, &mut self.memory().pace, self.port.now());
        let begun = self.port.now();
        let mut asked = Vec::new();
        loop {
            let step = read.next(&mut self.memory().pace, self.port.now())?;
            match step {
                RangeStep::Done(bytes) => {
                    base.extend_from_slice(&bytes);
                    return Ok(());
                }
                RangeStep::Ask(ask) => {
                    self.memory().in_doubt_reads += u64::from(!ask.whole);
                    let (this, source) = (self.clone(), source.clone());
                    let answer = async move { (ask.place, this.read_copy(&source, ask).await) };
                    asked.push(Box::pin(answer));
                }
                RangeStep::Listen(wait) => {
                    if let Some((place, answer)) = self.port.first_of(&mut asked, wait).await {
                        read.on_reply(place, answer, &mut self.memory().pace, self.port.now());
                    } else if let Some(server) = self.trickling_server(&source) {
                        let lasted = self.port.now().saturating_sub(begun);
                        self.memory().pace.moving(server, lasted, self.port.now());
                    }
                }
                RangeStep::Again(pause) => {
                    asked.clear();
                    let (lost, now) = (read.lost(), self.port.now());
                    self.with(inode, |file| file.unreadable(extent.index, &source, lost, now));
                    self.port.sleep(pause).await;
                    let at = extent.index.start() + extent.offset;
                    let plan = self.plan(inode, at, extent.length).await?;
                    match plan.source_of(extent.length) {
                        Some(new) => source = new.clone(),
                        None => {
                            let end = base.len() + usize::try_from(extent.length).unwrap_or(0);
                            base.extend(Box::pin(self.read_plan(inode, &plan)).await?);
                            base.resize(end, 0);
                            return Ok(());
                        }
                    }
                    read.begin(&source, &mut self.memory().pace, self.port.now());
                }
            }
        }
    }

    /// Simulated replies arrive whole. For some chunks, a late one stands for a reply that is crossing a slow link.
    fn trickling_server(&self, source: &Source) -> Option<ServerId> {
        if self.is_scripted() || !source.chunk.chunk.raw().is_multiple_of(4) {
            return None;
        }
        source.servers.first().map(|placement| placement.server)
    }

    async fn read_copy(&self, source: &Source, ask: ReadRequest) -> ReadReply {
        let Some(placement) = source.servers.get(ask.place) else {
            return ReadReply::Fault(ChunkCause::NoCopy);
        };
        let range = (ask.offset, ask.length);
        let mut request = messages::read_chunk(source, ask, false);
        request.intact &= self.bug != Some(Bug::OmitContinues);
        request.whole &= self.bug != Some(Bug::ReadInDoubt);
        let request = Request::Read(request);
        let timeout = self.port.across(READ_TIMEOUT, 1);
        match self.port.call_server(&placement.address, ChunkRequest::new(request), timeout).await {
            Ok(Some(piece)) if !source.accepts(piece.version) => ReadReply::Fault(ChunkCause::Stale),
            Ok(Some(piece)) => ReadReply::verified(
                ReplicaId::new(source.chunk.chunk, ask.index)
                    .unwrap_or(ReplicaId::full_copy(source.chunk.chunk)),
                (piece.offset, piece.bytes.into()),
                &piece.checksums,
                piece.copy_length,
                range,
            ),
            Ok(None) => ReadReply::Fault(ChunkCause::Busy),
            Err(error) => ReadReply::Fault(Fault::of(&error).cause),
        }
    }
}
