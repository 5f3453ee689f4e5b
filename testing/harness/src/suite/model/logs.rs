//! The steps that use a file as a log: writers take turns to append, and readers follow.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use rustix::fs::OFlags;

use super::access::{Handle, Via};
use super::run::{NAMES, Run, Weather};
use super::state::{self, Id, is_live};
use crate::suite::differential::FileCall;

const FOLLOWERS: usize = 3;
const RECORD_BYTES: usize = 100;
const RECORDS_MAX: u64 = 400;
const BURST_MAX: Duration = Duration::from_secs(1);

impl<'a> Run<'a> {
    /// Returns a held or newly opened writer of a file.
    fn appender(&mut self, file: (&str, Id)) -> Result<Handle<'a>> {
        let held = self.take_held(|it| it.id == file.1 && it.flags.contains(OFlags::RDWR));
        let (via, flags) = (self.via(), self.pick(&[OFlags::RDWR, OFlags::RDWR | OFlags::APPEND]));
        held.map_or_else(|| self.open(via, file, flags), Ok)
    }

    /// One program begins a new log and keeps it open. Only a file without other users has an open tail.
    pub(super) fn rotate_log(&mut self) -> Result<bool> {
        let (via, name) = (self.mount(), self.vacant_name().unwrap_or(self.pick(&NAMES)));
        if let Some(&old) = self.tree.names.get(name) {
            self.unlink(via, (name, old))?;
        }
        let writer = self.create_empty(via, name)?;
        self.access.sync_names(via, "")?;
        for _ in 0..self.pick(&[8, 20]) {
            let (size, length) = (self.tree.objects[writer.id].content.size(), 1 + self.random.below(9000));
            self.write(&writer, size, length)?;
            writer.sync_data()?;
        }
        self.held.push(writer);
        Ok(true)
    }

    /// Up to four writers append and sync in a random order. Some read back.
    pub(super) fn append(&mut self) -> Result<bool> {
        let ((path, id), count) = (self.file(is_live), self.pick(&[1, 1, 2, 4]));
        let writers = (0..count).map(|_| self.appender((&path, id))).collect::<Result<Vec<_>>>()?;
        let (limit, turns, reads) =
            (self.pick(&[10, 10, 300, 9000]), self.pick(&[1, 4, 12, 30]), self.pick(&[0, 80]));
        let syncs_all = self.chance(30);
        for _ in 0..turns {
            let (writer, size) = (&writers[self.random.index(count)], self.tree.objects[id].content.size());
            let length = 1 + self.random.below(limit);
            self.write(writer, size, length)?;
            if self.chance(reads) {
                let neighbour = self.held.iter().find(|it| (it.id, it.via) == (id, writer.via));
                self.check(neighbour.unwrap_or(writer), size.saturating_sub(1000)..size + length + 1000);
            }
            if syncs_all { writer.call(FileCall::Fsync) } else { writer.sync_data() }?;
        }
        writers.into_iter().try_for_each(|writer| self.put_away(writer)).map(|()| true)
    }

    /// Readers on another mount follow the appends like `tail -f`, beside a thread that examines or touches the file.
    pub(super) fn follow(&mut self) -> Result<bool> {
        let (path, id) = self.file(is_live);
        let (writer, start) = (self.appender((&path, id))?, self.tree.objects[id].content.size());
        let (via, touches) = (Via::Mount(usize::from(writer.via == Via::Mount(0))), self.chance(50));
        self.note(format_args!("append to {writer} at {start}, and follow via {via:?}, touching: {touches}"));
        let (local, mut bytes) =
            (self.access.path(via, &path), self.bytes(RECORDS_MAX * RECORD_BYTES as u64));
        // The mount decides at an open whether a descriptor uses the page cache.
        let held = self.held.iter().filter(|it| (it.id, it.via) == (id, via)).find_map(Handle::file);
        let open = |_| held.map_or_else(|| File::open(&local), File::try_clone);
        let files = (0..=FOLLOWERS).map(open).collect::<Result<Vec<_>, _>>()?;
        let (is_over, started, mut written) = (AtomicBool::new(false), Instant::now(), 0);
        let wrong = std::thread::scope(|scope| {
            let (is_over, bytes) = (&is_over, &bytes);
            let followers: Vec<_> = files[1..]
                .iter()
                .map(|file| scope.spawn(move || follow(file, start, bytes, is_over)))
                .collect();
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed)
                    && crate::wait::sleep(Duration::from_micros(500)).is_ok()
                {
                    if touches {
                        files[0].set_modified(std::time::SystemTime::now())
                    } else {
                        files[0].metadata().map(drop)
                    }
                    .ok();
                }
            });
            let appended = bytes
                .chunks(RECORD_BYTES)
                .take_while(|_| started.elapsed() < BURST_MAX)
                .try_for_each(|record| {
                    writer.write(start + written as u64, record)?;
                    written += record.len();
                    writer.sync_data()
                });
            is_over.store(true, Ordering::Relaxed);
            appended?;
            followers
                .into_iter()
                .map(|it| it.join().map_err(|_| anyhow!("a follower panicked"))?)
                .collect::<Result<Vec<_>>>()
        })?;
        // Another version's bytes may still be cached.
        let is_strict = self.weather != Weather::Failover;
        wrong
            .into_iter()
            .flatten()
            .filter(|_| is_strict)
            .for_each(|wrong| self.finding(format_args!("follower, {wrong}, #{id}")));
        bytes.truncate(written);
        self.wrote(id, start, bytes);
        files[0].sync_all()?;
        self.put_away(writer).map(|()| true)
    }
}

/// Reads from `start` until the burst is over. Describes the first read that is no part of `bytes`.
fn follow(file: &File, start: u64, bytes: &[u8], is_over: &AtomicBool) -> Result<Option<String>> {
    let (mut buffer, mut seen) = (vec![0; 65_536], 0);
    while !is_over.load(Ordering::Relaxed) {
        let count = file.read_at(&mut buffer, start + seen as u64)?;
        let expected = &bytes[seen..bytes.len().min(seen + count)];
        if let Some(wrong) = state::difference(start + seen as u64, expected, &buffer[..count]) {
            return Ok(Some(wrong));
        }
        seen += count;
        crate::wait::sleep(Duration::from_micros(300))?;
    }
    Ok(None)
}
