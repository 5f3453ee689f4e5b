//! File data access through the production file cores, and an uncached audit read of every copy.

use std::time::Duration;

use mooseng_chunkserver::{BytesRead, Request};
use mooseng_client::ClientError;
use mooseng_client::file::{Flush, Syscall, Truncate};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{checksum, pb};
use mooseng_types::{ChunkCause, ChunkId, FsError, InodeId, ReplicaId, SetAttr, TimeNs};

use super::call::{Attr, Caller};
use super::{Expired, RETRY};
use crate::oracle::Content;
use crate::task::ChunkRequest;

const TIMEOUT: Duration = Duration::from_millis(1600);

/// The result of a synced write.
pub(crate) enum Written {
    /// The data is durable.
    Yes(Attr),
    /// An error was reported; any subset of the data may be stored.
    Lost,
}

impl Caller {
    /// Writes, syncs every copy, commits: as a program does with `pwrite` and `fsync`.
    pub(crate) async fn write_synced(
        &self,
        inode: u64,
        offset: usize,
        data: &[u8],
    ) -> Result<Written, Expired> {
        let (process, inode) = (&self.process, InodeId::from_raw(inode));
        let mut errors = match process.open(inode).await {
            Ok(errors) => errors,
            Err(_) => return Err(Expired),
        };
        let now = self.port.now();
        let mtime = TimeNs::from_raw(i64::try_from(now.as_nanos()).unwrap_or(0));
        let flush = process.with(inode, |file| {
            file.write(offset as u64, data, mtime);
            Flush::new(file, true, now)
        });
        let outcome = process.run(inode, flush).await;
        let reported = process.with(inode, |file| file.report_error(&mut errors, Syscall::Sync));
        process.close(inode);
        match reported.and(outcome) {
            Ok(()) => {
                let seen = process.with(inode, |file| file.visible());
                Ok(Written::Yes(seen.map(Attr::from).unwrap_or_default()))
            }
            Err(_) => Ok(Written::Lost),
        }
    }

    /// Truncates or extends a file, releasing the leases first.
    pub(crate) async fn truncate(&self, inode: u64, size: usize) -> Result<Result<Attr, FsError>, Expired> {
        let (process, inode) = (&self.process, InodeId::from_raw(inode));
        if process.flush_closed(Some(inode)).await.is_err() || process.open(inode).await.is_err() {
            return Err(Expired);
        }
        let change = SetAttr { size: Some(size as u64), ..SetAttr::default() };
        let now = self.port.now();
        let truncate = process.with(inode, |file| Truncate::new(file, change, now));
        let outcome = process.run(inode, truncate).await;
        process.close(inode);
        match outcome {
            Ok(()) => {
                let seen = process.with(inode, |file| file.visible());
                Ok(Ok(seen.map(Attr::from).unwrap_or_default()))
            }
            Err(ClientError::Refused(refusal)) => Ok(Err(refusal)),
            Err(_) => Err(Expired),
        }
    }

    /// Reads every copy of a file, waiting until one replies. Returns `None` if the file is gone.
    pub(crate) async fn read_file(&self, inode: u64) -> Option<Content> {
        loop {
            let request = move |session| pb::LocateRequest { session, inode, first_index: 0, count: 1 };
            let located = self.query(request).await.ok()?;
            let attr = located.attr.unwrap_or_default();
            let mut content =
                Content { size: attr.size, links: attr.nlink, copies: Vec::new(), missing: Vec::new() };
            let size = usize::try_from(attr.size).unwrap_or(0);
            let Some(location) = located.chunks.first() else {
                let mut bytes = located.inline.unwrap_or_default().to_vec();
                bytes.resize(size, 0);
                content.copies.push((String::new(), bytes));
                return Some(content);
            };
            if location.data_parts > 0 || location.below.is_some() {
                // No single server has all the data.
                match self.read_through_core(InodeId::from_raw(inode), attr.size).await {
                    Ok(bytes) => content.copies.push((String::new(), bytes)),
                    Err(error) => content.missing.push(format!("{}: {error}", location.chunk)),
                }
                return Some(content);
            }
            for server in &location.servers {
                match self.copy_of(server, location, size).await {
                    Ok(bytes) => content.copies.push((server.address.clone(), bytes)),
                    // A fast clock or an overloaded server says nothing about the copy.
                    Err(CallError::Chunk { cause: ChunkCause::TokenExpired | ChunkCause::Busy, .. }) => {}
                    Err(error @ CallError::Chunk { .. }) => {
                        content.missing.push(format!("{} says {error}", server.address));
                    }
                    Err(CallError::Rejected { message }) => content.missing.push(message),
                    Err(_) => {}
                }
            }
            // The masters may have dropped that copy while the client waited for another server.
            let has_moved = !content.missing.is_empty()
                && self.query(request).await.ok()?.chunks.first().map(|now| &now.servers)
                    != Some(&location.servers);
            if !has_moved && (!content.copies.is_empty() || !content.missing.is_empty()) {
                return Some(content);
            }
            self.port.sleep(RETRY).await;
        }
    }

    async fn read_through_core(&self, inode: InodeId, size: u64) -> Result<Vec<u8>, ClientError> {
        self.process.open(inode).await?;
        let read = self.process.read(inode, 0, size).await;
        self.process.close(inode);
        read
    }

    async fn copy_of(
        &self,
        server: &pb::ServerAddress,
        location: &pb::ChunkLocation,
        size: usize,
    ) -> Result<Vec<u8>, CallError> {
        let length = u32::try_from(size).unwrap_or(u32::MAX).min(1 << 20);
        let read = pb::ReadChunkRequest {
            token: location.token.clone(),
            chunk: location.chunk,
            version: location.version,
            offset: 0,
            length,
            verify: false,
            intact: false,
            // A server that crashed during a write trusts the copy's bytes, even if they are corrupted.
            whole: self.process.oracle.borrow().damaged.as_ref() == Some(&server.address),
            ..Default::default()
        };
        let piece =
            self.port.call_server(&server.address, ChunkRequest::new(Request::Read(read)), TIMEOUT).await?;
        let BytesRead { offset, checksums, bytes, .. } =
            piece.ok_or_else(|| CallError::Rejected { message: "a read without bytes".into() })?;
        if !checksum::matches(
            ReplicaId::full_copy(ChunkId::from_raw(location.chunk)),
            offset,
            &bytes,
            &checksums,
        ) {
            let message = format!("{} sent bytes that do not match their checksums", server.address);
            return Err(CallError::Rejected { message });
        }
        let mut content = bytes;
        content.truncate(size.min(usize::try_from(location.valid_length).unwrap_or(0)));
        content.resize(size, 0);
        Ok(content)
    }
}
