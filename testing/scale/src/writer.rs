//! Creates small files as a mount does: with reserved inode numbers and chunk ids, in batches of delegated operations.

use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use mooseng_protocol::limits::{LARGE_BATCH_MAX, RESERVED_CHUNKS_MAX};
use mooseng_protocol::pb::{self, batch_change::Change};
use mooseng_protocol::status::CallError;
use mooseng_types::{FileKind, FsError};

use crate::fleet::{FILE_BYTES, Fleet};
use crate::link::unavailable;
use crate::session::Session;
use crate::wait;

/// Each file takes two changes of a batch.
const BATCH_FILES: usize = LARGE_BATCH_MAX / 2;
/// The pause before a refused reservation is requested again.
const NO_SERVERS_PAUSE: Duration = Duration::from_millis(50);

pub(crate) fn file_name(number: u64) -> String {
    format!("file-{number:010}")
}

pub(crate) fn create_request(parent: u64, name: &str, kind: FileKind) -> pb::CreateRequest {
    let name = name.as_bytes().to_vec().into();
    pb::CreateRequest { parent, name, kind: kind.raw().into(), mode: 0o755, ..Default::default() }
}

/// A client that writes files.
pub(crate) struct Writer<'a> {
    pub(crate) session: Session<'a>,
    /// When its calls give up.
    pub(crate) deadline: Instant,
    /// How many of the fullest servers the leader is asked to avoid.
    pub(crate) avoided: usize,
    inodes: Range<u64>,
    /// The current reservation, and how many of its ids are used.
    reservation: pb::ReserveChunksReply,
    used: u32,
    /// Used reservations whose commits are acknowledged, and those whose commits are not.
    returnable: Vec<pb::ReturnedChunks>,
    exhausted: Vec<pb::ReturnedChunks>,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(fleet: &'a Fleet, name: &str, deadline: Instant) -> Self {
        let (session, reservation) = (Session::new(fleet, name), pb::ReserveChunksReply::default());
        Self {
            session,
            deadline,
            avoided: 0,
            inodes: 0..0,
            reservation,
            used: 0,
            returnable: vec![],
            exhausted: vec![],
        }
    }

    /// Makes a directory, asks for its delegation, and returns its inode.
    pub(crate) fn make_directory(&mut self, parent: u64, name: &str) -> Result<u64, CallError> {
        let request = create_request(parent, name, FileKind::Directory);
        let request = |meta| pb::CreateRequest { meta, delegate_names: true, ..request.clone() };
        let attr = self.session.call(self.deadline, request)?.attr;
        attr.map(|attr| attr.inode).ok_or_else(|| unavailable("a reply has no attributes"))
    }

    /// Writes the files with these numbers.
    pub(crate) fn write(&mut self, directory: u64, files: Range<u64>) -> Result<(), CallError> {
        for first in files.clone().step_by(BATCH_FILES) {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            let made = pb::BatchChange { made_ns: i64::try_from(now.as_nanos()).ok(), ..Default::default() };
            let mut changes = Vec::new();
            for number in (first..files.end).take(BATCH_FILES) {
                let (inode, chunk) = (self.next_inode()?, self.store_chunk()?);
                let create = create_request(directory, &file_name(number), FileKind::File);
                let create = Change::Create(pb::CreateRequest { delegate_names: true, ..create });
                changes.push(pb::BatchChange { change: Some(create), inode: Some(inode), ..made.clone() });
                let commit =
                    Change::CommitPacked(pb::CommitPackedRequest { inode, chunk, length: FILE_BYTES });
                changes.push(pb::BatchChange {
                    change: Some(commit),
                    content_version: Some(0),
                    ..made.clone()
                });
            }
            self.commit(&changes)?;
        }
        Ok(())
    }

    fn commit(&mut self, changes: &[pb::BatchChange]) -> Result<(), CallError> {
        let counters = &self.session.fleet.counters;
        let reply =
            self.session.call(self.deadline, |meta| pb::BatchRequest { meta, changes: changes.to_vec() });
        let answers = reply.inspect_err(|_| counters.uncertain.add(changes.len() as u64 / 2))?.answers;
        let done = answers.iter().take_while(|answer| answer.refusal == 0).count();
        counters.created.add(done as u64 / 2);
        if done < changes.len() {
            return Err(answers.get(done).map_or(FsError::Io, |it| FsError::from_code(it.refusal)).into());
        }
        self.returnable.append(&mut self.exhausted);
        Ok(())
    }

    fn next_inode(&mut self) -> Result<u64, CallError> {
        loop {
            if let Some(inode) = self.inodes.next() {
                return Ok(inode);
            }
            let reply = self.session.call(self.deadline, |meta| pb::ReserveInodesRequest { meta })?;
            self.inodes = reply.first..reply.first + u64::from(reply.count);
        }
    }

    /// Puts the next reserved chunk on its servers, and returns its id.
    fn store_chunk(&mut self) -> Result<u64, CallError> {
        while self.used == self.reservation.count {
            self.give_up_reservation();
            match self.reserve(RESERVED_CHUNKS_MAX) {
                Err(CallError::Refused(FsError::NoSpace))
                    if Instant::now() < self.deadline && !wait::is_interrupted() =>
                {
                    wait::pause(NO_SERVERS_PAUSE);
                }
                reply => self.reservation = reply?,
            }
        }
        let chunk = self.reservation.first + u64::from(self.used);
        self.used += 1;
        for pb::ServerAddress { address, .. } in &self.reservation.servers {
            let server =
                self.session.fleet.server_at(address).ok_or_else(|| unavailable("a server is lost"))?;
            server.store.lock().set(chunk, Some(self.reservation.version));
        }
        Ok(chunk)
    }

    /// Stops using the reservation, so that the next file needs the leader to choose servers.
    pub(crate) fn give_up_reservation(&mut self) {
        let (reservation, used) = (std::mem::take(&mut self.reservation), std::mem::take(&mut self.used));
        if reservation.count > 0 {
            self.exhausted.push(pb::ReturnedChunks { first: reservation.first, used });
        }
    }

    fn reserve(&mut self, count: u32) -> Result<pb::ReserveChunksReply, CallError> {
        let returned = std::mem::take(&mut self.returnable);
        let avoided = self.session.fleet.fullest(self.avoided);
        let request = |meta| pb::ReserveChunksRequest {
            meta,
            count,
            returned: returned.clone(),
            failed_servers: avoided.clone(),
            ..Default::default()
        };
        self.session.call(self.deadline, request)
    }

    /// Returns the reservations and ends the session.
    pub(crate) fn close(mut self) -> Result<(), CallError> {
        self.give_up_reservation();
        self.returnable.append(&mut self.exhausted);
        self.reserve(0)?;
        self.session.call(self.deadline, |meta| pb::CloseSessionRequest { meta }).map(drop)
    }
}
