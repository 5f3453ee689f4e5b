//! Frees the space of deleted records by moving a container's live records to the active container.
//!
//! *Waste* is the space in a container that no live record uses. The *active* container is the one to which records are
//! appended, and the *source* the one that is being emptied.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::DiskFile;

use super::format::{Entry, Name, RECORDS_OFFSET};
use super::table::{Container, Table};
use super::{Compaction, NewCopy, Packs};
use crate::store::sidecar::decode_table;

/// Compaction runs while more than this share of the containers' bytes is waste.
const WASTE_PERCENT_MAX: u64 = 15;
/// The same for one container while the disk is short of space.
const WASTE_PERCENT_MAX_IF_SHORT: u64 = 1;
/// How long the waste must stay too high first. A running bulk deletion often empties whole containers.
pub(super) const DELAY: Duration = Duration::from_secs(10);
/// The delay starts again if the live data has shrunk by more than this share, unless the disk is short of space.
const BULK_DELETION_PERCENT: u64 = 2;
/// How long a container with an unreadable record is skipped.
const UNREADABLE_DELAY: Duration = Duration::from_secs(600);
/// The space that emptying a container takes besides its records: two new heads, and the padding of the steps.
const HEADROOM: u64 = 3 * RECORDS_OFFSET;

/// Decides when and what to compact.
#[derive(Default, Debug)]
pub(super) struct Schedule {
    /// The start of the delay, and the bytes of live records then.
    delay: Option<(Duration, u64)>,
    /// The container that is being emptied.
    source: Option<Name>,
    /// Containers that are skipped, and until when.
    skipped: BTreeMap<u32, Duration>,
}

fn is_wasteful(waste: u64, bytes: u64) -> bool {
    waste * 100 > bytes * WASTE_PERCENT_MAX
}

/// Whether a container is worth compacting. The minimum exceeds the padding that compaction itself leaves.
fn is_candidate(container: &Container, is_short: bool) -> bool {
    let waste = container.waste();
    let length = container.length;
    is_wasteful(waste, length)
        || is_short && waste >= RECORDS_OFFSET && waste * 100 > length * WASTE_PERCENT_MAX_IF_SHORT
}

impl Schedule {
    /// Brings the schedule up to date, and returns whether a step is due.
    fn is_due(&mut self, table: &Table, waste_min: u64, is_short: bool, now: Duration) -> bool {
        // A source that has been emptied no longer exists.
        if self.source.is_some_and(|source| table.container(source.number).is_none()) {
            self.source = None;
        }
        self.skipped.retain(|_, until| now < *until);
        let totals = table.totals();
        let wasteful =
            totals.waste_bytes >= waste_min && (is_short || is_wasteful(totals.waste_bytes, totals.bytes));
        let live: u64 = table.containers().map(|container| container.live_bytes).sum();
        let has_elapsed = |(since, _): (Duration, u64)| now.saturating_sub(since) >= DELAY;
        let has_shrunk = |(_, before): (Duration, u64)| live * 100 < before * (100 - BULK_DELETION_PERCENT);
        // The delay starts again while a bulk deletion is running, and ends once the waste is tolerable.
        if !is_short && self.delay.is_some_and(|delay| has_elapsed(delay) && has_shrunk(delay)) {
            self.delay = None;
        }
        self.delay = wasteful.then(|| self.delay.unwrap_or((now, live)));
        self.source.is_some() || self.delay.is_some_and(has_elapsed)
    }

    fn skip(&mut self, source: Name, now: Duration) {
        self.source = None;
        self.skipped.insert(source.number, now + UNREADABLE_DELAY);
    }

    /// Keeps the current source, or picks the container with the highest share of waste. Its live records must fit
    /// into `free` bytes, because a container frees no space until it is empty.
    fn choose(&mut self, table: &Table, free: u64, is_short: bool) -> Option<Name> {
        let current = self.source.and_then(|source| table.container(source.number));
        let current = current.filter(|container| container.live_bytes <= free);
        let fits = |container: &&Container| container.live_bytes + HEADROOM <= free;
        let candidates = table.containers().filter(fits).filter(|container| {
            is_candidate(container, is_short) && !self.skipped.contains_key(&container.name.number)
        });
        // The shift turns the share into a fixed-point number.
        let worst = || candidates.max_by_key(|container| (container.waste() << 16) / container.length);
        self.source = current.or_else(worst).map(|container| container.name);
        self.source
    }
}

/// A record that has been read for a move.
struct Move {
    entry: Entry,
    copy: NewCopy,
    intact: bool,
}

impl Packs {
    /// Whether there is enough waste to compact once the delay has passed.
    pub(crate) fn is_compaction_delayed(&self, now: Duration) -> bool {
        self.schedule.lock().delay.is_some_and(|(since, _)| now < since + DELAY)
    }

    /// Runs one bounded step of compaction if one is due. Records are moved with their stored checksums. `is_short`
    /// says that the disk is short of space, so that less waste is tolerated.
    pub(crate) fn compact(&self, now: Duration, is_short: bool) -> io::Result<Compaction> {
        let mut schedule = self.schedule.lock();
        if !schedule.is_due(&self.table.lock(), self.limits.waste_min, is_short, now) {
            return Ok(Compaction::default());
        }
        let (_, free) = self.io.space(&self.directory)?;
        let source = schedule.choose(&self.table.lock(), free, is_short);
        let Some(source) = source else {
            // If a lack of space may be why no container was chosen, holes are punched into deleted records instead.
            let may_not_fit = free < self.limits.container_bytes + HEADROOM;
            let has_punched = may_not_fit && self.punch_deleted()?;
            return Ok(Compaction { more: has_punched, ..Compaction::default() });
        };
        let mut writer = self.writer()?;
        if writer.is_active(source.number) {
            self.seal(&mut writer)?;
        }
        // This removes the source if an earlier failure has left it empty.
        self.save_deletions(&mut writer)?;
        let mut step = Compaction { more: true, ..Compaction::default() };
        let entries = self.next_entries(source);
        if entries.is_empty() {
            return Ok(step);
        }
        let file = match self.file(source) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                schedule.skip(source, now);
                return Ok(Compaction { damaged: entries.iter().map(|entry| entry.chunk).collect(), ..step });
            }
            other => other?,
        };
        drop(writer);

        let mut moves = Vec::new();
        for entry in entries {
            match read(&*file, entry) {
                Ok(read) => moves.push(read),
                Err(error) => {
                    let path = self.path(source);
                    tracing::error!(%error, path = %path.display(), chunk = %entry.chunk, "failed to read a packed copy");
                    step.damaged.push(entry.chunk);
                    schedule.skip(source, now);
                    break;
                }
            }
        }

        let mut writer = self.writer()?;
        let table = self.table.lock();
        // A copy that was deleted or replaced during the reads must not come back.
        moves.retain(|read| table.find(read.entry.chunk) == Some((source, read.entry)));
        drop(table);
        step.damaged.extend(moves.iter().filter(|read| !read.intact).map(|read| read.entry.chunk));
        step.moved_bytes = moves.iter().map(|read| u64::from(read.entry.length)).sum();
        let copies: Vec<_> = moves.into_iter().map(|read| read.copy).collect();
        // Without synced receipts, a damaged record would be taken for a torn one after a power cut.
        let sync_receipts = !step.damaged.is_empty();
        self.store(&mut writer, &copies, sync_receipts)?;
        self.table.lock().compacted_bytes += step.moved_bytes;
        Ok(step)
    }

    /// The live records of `source` that the next step moves.
    fn next_entries(&self, source: Name) -> Vec<Entry> {
        let mut entries = self.table.lock().entries_in(source.number);
        let mut bytes = 0;
        let fitting = entries.iter().take_while(|entry| {
            bytes += entry.footprint();
            bytes <= self.limits.step_bytes
        });
        let count = fitting.count().max(1);
        entries.truncate(count);
        entries
    }
}

fn read(file: &dyn DiskFile, entry: Entry) -> io::Result<Move> {
    let mut body = vec![0; entry.body_length()];
    file.read_exact_at(&mut body, entry.table_offset())?;
    let intact = entry.verifies(&body);
    let checksums = decode_table(&body[..entry.table_length()]);
    let data = Bytes::from(body).slice(entry.table_length()..);
    Ok(Move { entry, copy: NewCopy { chunk: entry.chunk, version: entry.version, data, checksums }, intact })
}
