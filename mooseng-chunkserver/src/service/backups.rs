//! Keeps the masters' metadata archives, within their share of the disks. The calls block on disk I/O, and the runtime
//! makes one at a time.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use mooseng_protocol::backup::{hash, is_id, read_header};
use mooseng_protocol::pb;

use crate::store::{BackupDir, Store};

/// The bytes in one reply.
const READ_BYTES: u64 = 2 << 20;
/// More than any header takes.
const HEADER_BYTES: u64 = 32 << 10;
/// The most archives in a listing, which is more than the leader keeps.
const LISTED_MAX: usize = 128;

/// The archives on the disks that respond.
#[derive(Debug)]
pub(crate) struct Backups<'a>(Vec<BackupDir<'a>>);

/// A complete archive.
struct Archive<'a> {
    dir: BackupDir<'a>,
    id: String,
    length: u64,
}

impl Archive<'_> {
    /// Returns its header, decoded and as stored.
    fn header(&self) -> Option<(pb::BackupHeader, Bytes)> {
        let start = self.dir.read(&self.id, 0, HEADER_BYTES).ok()?;
        let mut rest = &start[..];
        let header = read_header(&mut rest, None).ok()?;
        Some((header, Bytes::copy_from_slice(&start[..start.len() - rest.len()])))
    }
}

impl<'a> Backups<'a> {
    pub(crate) fn of(store: &'a Store) -> Self {
        let disks = store.disks().iter().filter(|disk| !disk.failed() && !disk.is_stalled());
        Self(disks.map(|disk| BackupDir(disk)).collect())
    }

    /// Lists the archives, the newest first. The leader's ids begin with the time.
    fn archives(&self) -> Vec<Archive<'a>> {
        let of = |dir: BackupDir<'a>| {
            dir.complete().into_iter().map(move |(id, length)| Archive { dir, id, length })
        };
        let mut all: Vec<_> = self.0.iter().copied().flat_map(of).collect();
        all.sort_by(|a, b| b.id.cmp(&a.id));
        all
    }

    pub(crate) fn list(&self) -> pb::ListBackupsReply {
        let describe = |archive: Archive<'_>| {
            // An archive whose header is unreadable is listed with an empty one.
            let (_, header) = archive.header().unwrap_or_default();
            pb::StoredBackup { header, id: archive.id, length_bytes: archive.length }
        };
        let servers: BTreeSet<String> = self.0.iter().flat_map(|dir| dir.servers()).collect();
        pb::ListBackupsReply {
            backups: self.archives().into_iter().take(LISTED_MAX).map(describe).collect(),
            servers: servers.into_iter().collect(),
            ..Default::default()
        }
    }

    /// Reads a piece. Unless the caller `is_admin`, it must know the archive's secret.
    pub(crate) fn read(
        &self,
        request: &pb::ReadBackupRequest,
        is_admin: bool,
    ) -> io::Result<pb::ReadBackupReply> {
        let archive = self.archives().into_iter().find(|archive| archive.id == request.id);
        let archive =
            archive.ok_or_else(|| io::Error::other("this chunkserver does not have that backup"))?;
        if !is_admin && archive.header().is_none_or(|(header, _)| header.secret_hash != hash(&request.secret))
        {
            return Err(io::Error::other("that backup is damaged, or was made with another cluster key"));
        }
        Ok(pb::ReadBackupReply { data: archive.dir.read(&archive.id, request.offset, READ_BYTES)?.into() })
    }

    /// Writes a piece. A request without data completes the archive instead. A request may be repeated.
    pub(crate) fn write(&self, request: &pb::WriteBackupRequest) -> io::Result<()> {
        let pb::WriteBackupRequest { id, offset, data, .. } = request;
        if !is_id(id) {
            return Err(io::Error::other("the backup's id is invalid"));
        }
        // The request that completes an archive is repeated if its reply was lost.
        if data.is_empty()
            && self.archives().iter().any(|archive| archive.id == *id && archive.length == *offset)
        {
            return Ok(());
        }
        if *offset == 0 {
            self.discard_unfinished();
            let dir = self.writable().max_by_key(|dir| dir.0.space().bytes_for_new_copies());
            dir.ok_or_else(|| io::Error::other("no disk accepts new data"))?.begin(id)?;
        }
        let continues = |dir: &BackupDir<'_>| {
            dir.unfinished().iter().any(|(other, length)| other == id && length >= offset)
        };
        let dir = self.writable().find(continues);
        let dir = dir.ok_or_else(|| io::Error::other("the earlier part of the backup is gone"))?;
        if data.is_empty() {
            return dir.finish(id);
        }
        let written = self.make_room(dir, request).and_then(|()| dir.write(id, *offset, data));
        written.inspect_err(|_| self.discard_unfinished())
    }

    /// Removes the oldest archives until the piece fits. The newest stays, because the new one may never be completed.
    fn make_room(&self, dir: BackupDir<'_>, request: &pb::WriteBackupRequest) -> io::Result<()> {
        let capacity: u64 = self.0.iter().map(|dir| dir.0.space().total_bytes()).sum();
        let limit = (capacity / 100).saturating_mul(request.space_percent.into());
        let mut archives = self.archives();
        let length = request.data.len() as u64;
        loop {
            let exceeds_share =
                archives.iter().map(|archive| archive.length).sum::<u64>() + request.offset + length > limit;
            if !exceeds_share && dir.0.space().usable_bytes() >= length {
                return Ok(());
            }
            // If the share is exceeded, removing any archive helps. If only this disk is full, it must be one of this
            // disk.
            let helps = |archive: &Archive<'_>| exceeds_share || archive.dir.0.root() == dir.0.root();
            // Position 0 is the newest archive.
            let Some(at) = archives.iter().rposition(helps).filter(|at| *at > 0) else {
                let why =
                    if exceeds_share { "two backups exceed backup_space" } else { "its disks are full" };
                return Err(io::Error::other(why));
            };
            let oldest = archives.remove(at);
            oldest.dir.remove(&oldest.id)?;
        }
    }

    pub(crate) fn prune(&self, request: &pb::PruneBackupsRequest) -> io::Result<()> {
        self.discard_unfinished();
        let expired = self.archives().into_iter().filter(|archive| request.ids.contains(&archive.id));
        let removed = expired.map(|archive| archive.dir.remove(&archive.id));
        // All steps run before the first error is returned, so that a disk that fails does not hold up the others.
        let results: Vec<_> =
            removed.chain(self.writable().map(|dir| dir.set_servers(&request.servers))).collect();
        results.into_iter().collect()
    }

    fn writable(&self) -> impl Iterator<Item = BackupDir<'a>> {
        self.0.iter().copied().filter(|dir| dir.0.accepts_new_copies())
    }

    fn discard_unfinished(&self) {
        // An error is ignored, because the next backup tries again.
        for dir in &self.0 {
            drop(dir.discard_unfinished());
        }
    }
}
