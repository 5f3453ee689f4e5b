//! The content of a closed small file on its way to the masters: taken from the file, stored in a reserved chunk unless
//! it is inline, and committed in a batch (see docs/design/small-files.md).

use std::time::Duration;

use mooseng_chunkserver::Request;
use mooseng_client::cache::RequestStamp;
use mooseng_client::file::{EventTime, STORE_TRIES, SmallContent, SmallOutcome};
use mooseng_client::messages::small_file::SmallFile;
use mooseng_client::messages::{gathered, packed};
use mooseng_client::rpc::Kind;
use mooseng_client::writeback::reservations::{ReserveOutcome, ReserveRequest, Slot, packed_writes};
use mooseng_types::{Attributes, ClassId, InodeId};

use super::process::{POLL_INTERVAL, Process};
use super::write_back::Job;
use crate::bug::Bug;

/// A content that was taken from its file.
pub(super) type Content = SmallFile<Slot>;

impl Process {
    /// Takes these files' contents, and starts to store those that need chunkservers.
    pub(super) fn take_contents(&self, inodes: Vec<InodeId>) {
        let mut unstored = Vec::new();
        for inode in inodes {
            match self.take_content(inode) {
                Some(content) if content.is_ready() => self.stored(content),
                Some(content) => unstored.push(content),
                None => self.finish_or_fall_back(inode),
            }
        }
        if !unstored.is_empty() {
            self.memory().jobs.push(Job::Store(unstored));
        }
    }

    fn take_content(&self, inode: InodeId) -> Option<Content> {
        let class = self.with(inode, |file| file.class());
        let may_pack =
            class.is_some_and(|class| !self.memory().reservations.is_paused(class, self.port.now()));
        self.with(inode, |file| {
            let (visible, kind) = (file.attributes()?, file.batch_kind(|_| may_pack)?);
            Some(Content::new(inode, SmallContent::begin(file, kind)?, visible))
        })
    }

    /// Hands a content that needs only the masters to the queue.
    fn stored(&self, content: Content) {
        let mut memory = self.memory();
        memory.delegated_ops.stored(content.inode, content.logged_bytes(), self.port.now());
        memory.ready.insert(content.inode, content);
    }

    /// Writes contents to reserved chunks. Those that cannot be written fall back to write leases.
    pub(super) async fn store_contents(&self, mut contents: Vec<Content>) {
        for _ in 0..STORE_TRIES {
            // Each try uses new ids, because a write that has failed may still arrive.
            let mut assigned = Vec::new();
            for content in &mut contents {
                if let SmallContent::Packed { job, class, stored: stored @ None } = &mut content.content
                    && let Some(slot) = self.take_slot(*class, job.piece.data.len()).await
                {
                    assigned.push((slot, job.piece.data.clone(), stored));
                }
            }
            let mut is_written = Vec::new();
            for run in packed_writes(assigned.iter().map(|(slot, data, _)| (slot, data.len()))) {
                let chunks: Vec<_> =
                    assigned[run.clone()].iter().map(|(slot, data, _)| (slot, &data[..])).collect();
                is_written.resize(run.end, self.write_packed(&chunks).await);
            }
            for ((slot, _, stored), is_written) in assigned.into_iter().zip(is_written) {
                match is_written {
                    true => *stored = Some(slot),
                    false => self.memory().reservations.done(slot),
                }
            }
        }
        for content in contents {
            match content.is_ready() {
                true => self.stored(content),
                false => self.end_content(content, SmallOutcome::Withdrawn, self.timestamp()),
            }
        }
    }

    /// Writes chunks of one reservation. Returns whether every server of the chain has them on disk.
    async fn write_packed(&self, chunks: &[(&Slot, &[u8])]) -> bool {
        let Some(reservation) = chunks.first().map(|(slot, _)| &slot.reservation) else { return true };
        let chunks: Vec<_> = chunks.iter().map(|(slot, data)| (slot.chunk, *data)).collect();
        let payload: Vec<u8> = chunks.iter().map(|(_, data)| *data).collect::<Vec<_>>().concat();
        let grant = reservation.grant();
        let write = self.chain(&grant, Request::Packed(gathered::write_packed(&grant, &chunks)), &payload);
        if self.bug == Some(Bug::CommitBeforeStore) {
            self.port.first_of(&mut vec![Box::pin(write)], Some(Duration::ZERO)).await;
            return true;
        }
        let written = write.await;
        self.port.note(|| format!("packed write of {} chunks: {written:?}", chunks.len()));
        written
            .inspect_err(|fault| self.memory().reservations.failed(reservation, *fault, self.port.now()))
            .is_ok()
    }

    /// Waits for a reserved id; `None` if the masters provide none.
    async fn take_slot(&self, class: ClassId, bytes: usize) -> Option<Slot> {
        loop {
            {
                let (mut memory, now) = (self.memory(), self.port.now());
                let session = memory.sessions_lost;
                memory.reservations.follow_session(session);
                if memory.reservations.is_paused(class, now) {
                    return None;
                }
                if let Some(slot) = memory.reservations.take(class, bytes, now) {
                    return Some(slot);
                }
            }
            self.port.sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts the request for reservations that is due, if any.
    pub(super) fn maintain_reservations(&self) {
        let memory = &mut *self.memory();
        memory.reservations.follow_session(memory.sessions_lost);
        memory.jobs.extend(memory.reservations.begin_request(self.port.now()).map(Job::Reserve));
    }

    /// Reserves chunk ids and returns reservations, without flushing delegated operations.
    pub(super) async fn reserve_chunks(&self, request: ReserveRequest) {
        let reply =
            self.numbered(Kind::Bound, "reserve chunks", |meta| packed::reserve_chunks(meta, &request)).await;
        let reserved = reply.and_then(|reply| Ok(packed::reserved(&request, reply)?));
        self.port.note(|| format!("{request:?}: {reserved:?}"));
        let outcome = reserved.map_or(ReserveOutcome::Failed, ReserveOutcome::Applied);
        self.memory().reservations.end_request(request, outcome, self.port.now());
    }

    /// Applies the outcome of a request that was `begun` at that stamp to the file, and reports to the queue what remains.
    pub(super) fn end_content(
        &self,
        content: Content,
        outcome: SmallOutcome<Attributes>,
        begun: RequestStamp,
    ) {
        let (inode, now) = (content.inode, self.timestamp());
        self.port.note(|| format!("content of {inode}: {outcome:?}"));
        if let SmallOutcome::Saved(attr) = &outcome {
            self.memory().cache.record_saved(*attr, begun, now.stamp, now.at);
        }
        let at = EventTime::new(now.at, begun.stamp, now.stamp);
        let is_saved = matches!(outcome, SmallOutcome::Saved(_));
        if let Some(slot) = content.content.refused_slot(&outcome) {
            self.memory().reservations.retire(&slot.reservation);
        }
        if let Some(slot) = self.with(inode, |file| content.content.end(file, outcome, at)) {
            self.memory().reservations.done(slot);
            self.oracle.borrow_mut().packed += u64::from(is_saved);
        }
        self.finish_or_fall_back(inode);
    }

    fn finish_or_fall_back(&self, inode: InodeId) {
        match self.with(inode, |file| file.is_durable()) {
            true => self.finish_closed(inode),
            false => self.memory().delegated_ops.fell_back(inode),
        }
    }
}
