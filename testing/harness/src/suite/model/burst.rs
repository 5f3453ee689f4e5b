//! A step that makes one call on each file, all at once.
//!
//! During an outage the first ordinary step waits until the servers return, so no other would meet the fault.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use rustix::fs::{FallocateFlags, OFlags};

use super::access::{Access, TOP, Via};
use super::run::Run;
use super::state::{self, Id, WINDOW, is_live};
use super::swarm::Element;
use crate::s3::S3;
use crate::suite::differential::FileCall;

/// Appends are short, so that a file's data stays within its windows.
const APPEND_MAX: u64 = 70_000;
/// The most files in snapshots that a burst reads.
const SNAPSHOT_READS: usize = 3;
const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

/// What a call does to its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    Overwrite,
    Append,
    Truncate,
    Punch,
    Copy,
}

pub(super) const WRITES: [Kind; 2] = [Kind::Overwrite, Kind::Append];
pub(super) const CHANGES: [Kind; 5] =
    [Kind::Overwrite, Kind::Append, Kind::Truncate, Kind::Punch, Kind::Copy];
pub(super) const ALL_KINDS: [Kind; 7] =
    [Kind::Read, Kind::Read, Kind::Overwrite, Kind::Append, Kind::Truncate, Kind::Punch, Kind::Copy];

enum Action {
    Read { expected: Vec<u8> },
    Get { expected: Vec<u8> },
    Write { offset: u64, bytes: Vec<u8> },
    Change(FileCall),
    Copy { source: (String, Id), offset: u64, length: u64 },
}

/// A call from the open of its file to the close. The model already has its effect.
pub(super) struct Call {
    via: Via,
    path: String,
    id: Id,
    action: Action,
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} #{}", self.path, self.id)?;
        match &self.action {
            Action::Get { .. } => return f.write_str(", GET"),
            Action::Read { .. } => f.write_str(", read"),
            Action::Write { offset, bytes } => write!(f, ", write {} at {offset}", bytes.len()),
            Action::Change(call) => write!(f, ", {call:?}"),
            Action::Copy { source, offset, length } => {
                write!(f, ", copy {length} of {} to {offset}", source.0)
            }
        }?;
        write!(f, " via {:?}", self.via)
    }
}

impl Call {
    /// Makes the call, and returns how long it took.
    fn make(&self, access: &Access<'_>, gateway: Option<&S3>) -> Result<Duration> {
        let started = Instant::now();
        let open = |flags| access.open(self.via, 0, (&self.path, self.id), flags).context("open");
        let handle = match &self.action {
            Action::Get { expected } => {
                let read = gateway.context("no gateway")?.get(&format!("/{TOP}/{}", self.path))?;
                compare(expected, &read)?;
                return Ok(started.elapsed());
            }
            Action::Read { expected } => {
                let handle = open(OFlags::RDONLY)?;
                compare(expected, &handle.read(0, WINDOW).context("read")?)?;
                handle
            }
            Action::Write { offset, bytes } => {
                let handle = open(OFlags::RDWR)?;
                handle.write(*offset, bytes).context("write")?;
                handle
            }
            Action::Change(call) => {
                let handle = open(OFlags::RDWR)?;
                handle.call(*call)?;
                handle
            }
            Action::Copy { source: (path, id), offset, length } => {
                let handle = open(OFlags::RDWR)?;
                let source = access.open(self.via, 0, (path, *id), OFlags::RDONLY).context("open")?;
                let count = handle.copy_from(&source, 0, *offset, *length).context("copy")?;
                ensure!(count == *length, "{count} bytes were copied");
                source.close().context("close")?;
                handle
            }
        };
        if handle.flags == OFlags::RDWR {
            handle.call(FileCall::Fsync).context("fsync")?;
        }
        handle.close().context("close")?;
        Ok(started.elapsed())
    }
}

fn compare(expected: &[u8], read: &[u8]) -> Result<()> {
    match state::difference(0, expected, read) {
        Some(wrong) => bail!(wrong),
        None => Ok(()),
    }
}

impl Run<'_> {
    /// Makes a call of one of these kinds on each live file.
    pub(super) fn burst(&mut self, kinds: &[Kind]) -> Result<()> {
        let mut calls: Vec<Call> = Vec::new();
        let mut planned = BTreeSet::new();
        // A file with a full stack gets a change, since only that needs a merge.
        let stacked = std::mem::take(&mut self.stacked);
        for (path, id) in self.files(is_live) {
            if !planned.insert(id) {
                continue;
            }
            let kind = match stacked.iter().position(|other| *other == id) {
                Some(0) => self.pick(&WRITES),
                Some(_) => self.pick(&CHANGES),
                None => self.pick(kinds),
            };
            // The library's program makes one call at a time.
            let has_library_call = calls.iter().any(|call| call.via == Via::Library);
            let via = if has_library_call { self.mount() } else { self.via() };
            calls.push(self.plan(kind, via, (path, id)));
        }
        let in_snapshots = self.files(|path| !is_live(path));
        if kinds.contains(&Kind::Read) && !in_snapshots.is_empty() {
            for _ in 0..SNAPSHOT_READS {
                let file = self.pick(&in_snapshots);
                let via = self.mount();
                calls.push(self.plan(Kind::Read, via, file));
            }
        }
        self.make_calls(&calls)
    }

    /// Chooses the details of a call, and applies it to the model.
    pub(super) fn plan(&mut self, kind: Kind, via: Via, (path, id): (String, Id)) -> Call {
        let size = self.tree.objects[id].content.size();
        let (offset, length) = self.range(id);
        let action = match kind {
            Kind::Read => {
                let expected = self.tree.objects[id].content.read(0, WINDOW);
                if size < WINDOW && self.sometimes(Element::S3, 40) {
                    Action::Get { expected }
                } else {
                    Action::Read { expected }
                }
            }
            Kind::Overwrite => self.plan_write(id, offset, length),
            Kind::Append => self.plan_write(id, size, length.min(APPEND_MAX)),
            Kind::Truncate => {
                self.resized(id, offset);
                Action::Change(FileCall::Ftruncate(offset))
            }
            Kind::Punch => {
                self.tree.objects[id].content.fallocate(PUNCH, offset, length);
                self.tree.objects[id].changes += 1;
                Action::Change(FileCall::Fallocate { mode: PUNCH, offset, length })
            }
            Kind::Copy => {
                // No other call of the burst changes these sources.
                let mut sources = self.files(|path| !is_live(path));
                sources.push((path.clone(), id));
                let source = self.pick(&sources);
                let bytes = self.tree.objects[source.1].content.read(0, length.min(APPEND_MAX));
                let length = bytes.len() as u64;
                self.wrote(id, size, bytes);
                Action::Copy { source, offset: size, length }
            }
        };
        Call { via, path, id, action }
    }

    fn plan_write(&mut self, id: Id, offset: u64, length: u64) -> Action {
        let bytes = self.bytes(length);
        self.wrote(id, offset, bytes.clone());
        Action::Write { offset, bytes }
    }

    /// Makes calls on different files at once. None may fail.
    pub(super) fn make_calls(&self, calls: &[Call]) -> Result<()> {
        for call in calls {
            self.note(format_args!("begin {call}"));
        }
        let mounts = &self.access.mounts;
        let gateway = self.setup.gateways.first();
        let results = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for call in calls.iter().filter(|call| call.via != Via::Library) {
                let make = move || call.make(&Access { mounts: mounts.clone(), library: None }, gateway);
                threads.push((call, scope.spawn(make)));
            }
            let mut results = Vec::new();
            for call in calls.iter().filter(|call| call.via == Via::Library) {
                results.push((call, call.make(&self.access, gateway)));
            }
            for (call, thread) in threads {
                results.push((call, thread.join().unwrap_or_else(|_| Err(anyhow!("the thread panicked")))));
            }
            results
        });
        let mut failures = Vec::new();
        for (call, result) in results {
            match result {
                Ok(time) => self.note(format_args!("end {call}, after {:.1} s", time.as_secs_f64())),
                Err(error) => failures.push(format!("{call}: {error:#}")),
            }
        }
        ensure!(failures.is_empty(), "failed call: {}", failures.join("; "));
        Ok(())
    }
}
