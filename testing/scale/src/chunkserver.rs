//! A synthetic chunkserver's link to one master: registration, heartbeats, reports and commands.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mooseng_protocol::frame::Frame;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::status::CallError;

use crate::copies::Copies;
use crate::fleet::{FILE_BYTES, Fleet, Server};
use crate::link::{Link, MASTERS, new_caller, pushed};
use crate::wait;

/// These three are as in the real chunkserver.
const HEARTBEAT: Duration = Duration::from_secs(1);
const REPORT_MAX: usize = 10_000;
const BACK_OFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));
const DISK_BYTES: u64 = 20_000_000_000_000;

/// Starts all chunkservers of the fleet, spread over one heartbeat interval.
pub(crate) fn start_all(fleet: &Arc<Fleet>) -> anyhow::Result<()> {
    for (index, server) in fleet.servers.iter().enumerate() {
        let host = server.address.split(':').next().unwrap_or_default();
        let caller = new_caller(&fleet.keys, Role::Chunkserver, &name(index)).enrolling(host);
        for master in 0..MASTERS {
            let caller = caller.clone();
            fleet.spawn("chunkserver", move |fleet| {
                wait::pause(HEARTBEAT.mul_f64(index as f64 / fleet.servers.len() as f64));
                let (server, mut back_off) = (&fleet.servers[index], BACK_OFF.0);
                while !server.is_lost.load(Relaxed) {
                    if let Ok(link) = Link::connect(&fleet.masters[master], &caller) {
                        let connected = Instant::now();
                        // Every error ends the connection, and the next one starts afresh.
                        Exchange::new(fleet, index, master, link).run().ok();
                        server.store.lock().unreported[master] = None;
                        if connected.elapsed() >= HEARTBEAT {
                            back_off = BACK_OFF.0;
                        }
                    }
                    wait::pause(back_off);
                    back_off = (back_off * 2).min(BACK_OFF.1);
                }
            })?;
        }
    }
    Ok(())
}

fn name(index: usize) -> String {
    format!("chunkserver-{}", index + 1)
}

/// The state of one connection.
struct Exchange<'a> {
    fleet: &'a Fleet,
    server: &'a Server,
    index: usize,
    master: usize,
    link: Link,
    is_registered: bool,
    /// The first id of the next page, during a full report.
    cursor: Option<u64>,
    /// The results of commands that the next incremental report carries.
    verified: BTreeSet<u64>,
    failed: Vec<pb::FetchFailure>,
}

impl<'a> Exchange<'a> {
    fn new(fleet: &'a Fleet, index: usize, master: usize, link: Link) -> Self {
        let (server, verified) = (&fleet.servers[index], BTreeSet::new());
        Self {
            fleet,
            server,
            index,
            master,
            link,
            is_registered: false,
            cursor: None,
            verified,
            failed: Vec::new(),
        }
    }

    fn run(mut self) -> Result<(), CallError> {
        let mut next_heartbeat = Instant::now();
        while !self.server.is_lost.load(Relaxed) {
            if Instant::now() >= next_heartbeat {
                self.heartbeat()?;
                next_heartbeat = Instant::now() + HEARTBEAT;
            }
            for command in std::mem::take(&mut self.link.pushes) {
                self.obey(&command);
            }
            match self.next_report() {
                Some(report) => self.link.call(&report).map(drop)?,
                None => self.link.await_pushes(wait::left(next_heartbeat))?,
            }
        }
        Ok(())
    }

    fn heartbeat(&mut self) -> Result<(), CallError> {
        let chunks = self.server.store.lock().copies.count();
        let disks = vec![pb::DiskStatus {
            path: "/srv/disk".into(),
            total_bytes: DISK_BYTES,
            free_bytes: DISK_BYTES.saturating_sub(chunks * u64::from(FILE_BYTES)),
            chunks,
            volume: self.index as u64 + 1,
            ..Default::default()
        }];
        let address = self.server.address.clone();
        if !self.is_registered {
            let request = pb::RegisterServerRequest {
                uuid: (self.index as u128 + 1).to_be_bytes().to_vec().into(),
                name: name(self.index),
                address: address.clone(),
                disks: disks.clone(),
                ..Default::default()
            };
            match self.link.call(&request) {
                Ok(reply) => {
                    self.server.number.store(reply.server, Relaxed);
                    self.is_registered = true;
                }
                Err(CallError::NotLeader { .. } | CallError::Unavailable { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let server = self.server.number.load(Relaxed);
        if server == 0 {
            return Ok(());
        }
        let reply = self.link.call(&pb::HeartbeatRequest { server, disks, address, ..Default::default() })?;
        self.is_registered &= !reply.register_again;
        let unreported = &mut self.server.store.lock().unreported[self.master];
        if !reply.leader {
            (*unreported, self.cursor) = (None, None);
        } else if self.cursor.is_none() && (reply.want_full_report || unreported.is_none()) {
            (*unreported, self.cursor) = (Some(BTreeSet::new()), Some(0));
            self.fleet.counters.full_reports.add(1);
        }
        Ok(())
    }

    /// Returns the next page of a full report, or else the changes since that report began.
    fn next_report(&mut self) -> Option<pb::ChunkReportRequest> {
        let (server, store) = (self.server.number.load(Relaxed), &mut *self.server.store.lock());
        if let Some(first) = self.cursor {
            let chunks;
            (chunks, self.cursor) = page(&store.copies, first, REPORT_MAX);
            let last = self.cursor.is_none();
            return Some(pb::ChunkReportRequest { server, full: true, last, chunks, ..Default::default() });
        }
        let unreported = store.unreported[self.master].as_mut()?;
        if unreported.is_empty() && self.failed.is_empty() {
            return None;
        }
        let failed = std::mem::take(&mut self.failed);
        let mut report = pb::ChunkReportRequest { server, failed, ..Default::default() };
        for chunk in std::iter::from_fn(|| unreported.pop_first()).take(REPORT_MAX) {
            let verified = self.verified.remove(&chunk);
            match store.copies.version(chunk) {
                Some(version) => report.chunks.push(pb::CopyStatus { verified, ..status((chunk, version)) }),
                None => report.lost.push(chunk),
            }
        }
        Some(report)
    }

    fn obey(&mut self, frame: &Frame) {
        if let Some(command) = pushed::<pb::CopyChunk>(frame) {
            self.copy(command);
        } else if let Some(command) = pushed::<pb::DeleteChunks>(frame) {
            command.chunks.iter().for_each(|chunk| self.remove(*chunk, u32::MAX));
        } else if let Some(command) = pushed::<pb::QuarantineChunks>(frame) {
            command.copies.iter().for_each(|copy| self.remove(copy.chunk, copy.version));
        } else if let Some(command) = pushed::<pb::VerifyChunks>(frame) {
            let mut store = self.server.store.lock();
            for pb::PartRef { chunk, .. } in command.parts {
                let version = store.copies.version(chunk);
                store.set(chunk, version);
                self.verified.insert(chunk);
            }
        } else {
            self.fleet.counters.unknown_commands.add(1);
        }
    }

    /// Makes a copy at once, provided that the source is up and has it.
    fn copy(&mut self, pb::CopyChunk { chunk, version, source, .. }: pb::CopyChunk) {
        self.fleet.counters.copy_commands.add(1);
        let reason = match self.fleet.server_at(&source).map(|it| it.store.lock().copies.version(chunk)) {
            Some(Some(found)) if found >= version => {
                self.server.store.lock().set(chunk, Some(found));
                // A real fetch checks every block on the way.
                self.verified.insert(chunk);
                return self.fleet.counters.copied.add(1);
            }
            Some(Some(_)) => pb::FetchFailureReason::Older,
            Some(None) => pb::FetchFailureReason::Other,
            None => pb::FetchFailureReason::Unreachable,
        };
        self.failed.push(pb::FetchFailure { chunk, index: 0, source, reason: reason.into() });
    }

    /// Removes a copy, unless it is newer than `version`.
    fn remove(&self, chunk: u64, version: u32) {
        let mut store = self.server.store.lock();
        let found = store.copies.version(chunk);
        let kept = found.filter(|found| *found > version);
        store.set(chunk, kept);
        self.fleet.counters.removed.add((kept != found).into());
    }
}

fn status((chunk, version): (u64, u32)) -> pb::CopyStatus {
    pb::CopyStatus { chunk, version, ..Default::default() }
}

/// Returns up to `max` copies from the id `first` on, and the first id of the next page if there is one.
fn page(copies: &Copies, first: u64, max: usize) -> (Vec<pb::CopyStatus>, Option<u64>) {
    let mut rest = copies.starting_at(first);
    (rest.by_ref().take(max).map(status).collect(), rest.next().map(|(chunk, _)| chunk))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_list_every_copy_once_in_ascending_order() {
        let mut copies = Copies::default();
        assert_eq!(page(&copies, 0, 2), (vec![], None));
        [700, 3, 64, 63].into_iter().for_each(|chunk| copies.set(chunk, Some(1)));
        assert_eq!(page(&copies, 0, 2), (vec![status((3, 1)), status((63, 1))], Some(64)));
        assert_eq!(page(&copies, 64, 2), (vec![status((64, 1)), status((700, 1))], None));
    }
}
