//! Finds the blocks in which a copy differs from its source. A hole equals zeros, so zeros are never stored.

use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::thread;

use anyhow::{Context as _, Result};
use mooseng_client::filesystem::File;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE};
use parking_lot::Mutex;
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::item::Item;
use super::job::Job;

/// The bytes that are read and compared at once.
const PIECE: u64 = 1 << 20;
/// The threads that work on one file. More would only compete for the client's write buffer.
const THREADS_MAX: u64 = 4;
const BLOCK: usize = BLOCK_SIZE as usize;
static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// A run of blocks that the copy lacks.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Difference<'a> {
    Data(&'a [u8]),
    Zeros(u64),
}

/// What a block of the source is, compared with that of the copy.
#[derive(PartialEq)]
enum Block {
    Equal,
    Zeros,
    Data,
}

/// Compares a piece of the source, `wanted`, with what the copy has there, which is zeros if `present` is empty.
/// Returns each run of differing blocks with its offset in the piece.
fn runs<'a>(wanted: &'a [u8], present: &[u8]) -> Vec<(usize, Difference<'a>)> {
    let mut present = present.chunks(BLOCK);
    let classify = |block: &[u8]| {
        let zeros = &ZEROS[..block.len()];
        if block == present.next().unwrap_or(zeros) {
            Block::Equal
        } else if block == zeros {
            Block::Zeros
        } else {
            Block::Data
        }
    };
    let blocks: Vec<Block> = wanted.chunks(BLOCK).map(classify).collect();
    let mut start = 0;
    let mut differences = Vec::new();
    for run in blocks.chunk_by(Block::eq) {
        let data = &wanted[start..wanted.len().min(start + run.len() * BLOCK)];
        match run[0] {
            Block::Equal => {}
            Block::Zeros => differences.push((start, Difference::Zeros(data.len() as u64))),
            Block::Data => differences.push((start, Difference::Data(data))),
        }
        start += data.len();
    }
    differences
}

/// Reads a range. What lies behind the end of the file reads as zeros.
fn read(file: &impl FileExt, range: &Range<u64>, buffer: &mut Vec<u8>) -> io::Result<()> {
    let length = (range.end - range.start) as usize;
    let mut done = 0;
    if buffer.len() != length {
        *buffer = vec![0; length];
    }
    while done < length {
        match file.read_at(&mut buffer[done..], range.start + done as u64) {
            Ok(0) => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            count => done += count?,
        }
    }
    buffer[done..].fill(0);
    Ok(())
}

/// Returns the first offset from `at` on where the source may have data; `None` if only holes follow. MooseFS shows its
/// holes only as missing chunks.
fn next_data(item: &Item<'_>, source: &fs::File, at: u64) -> Option<u64> {
    match &item.moosefs.chunks {
        // A file of one piece is read without a search for holes.
        _ if item.stat.len() <= PIECE => Some(at),
        Some(chunks) => chunks
            .get(chunks.partition_point(|chunk| chunk.offset + CHUNK_SIZE <= at))
            .map(|chunk| chunk.offset.max(at)),
        None => seek_data(source, at),
    }
}

/// Returns the bytes in the blocks of a file that have data. `st_blocks` would be too low on a compressing file system.
pub(super) fn allocated(source: &fs::File, size: u64) -> u64 {
    let mut at = 0;
    let mut sum = 0;
    while let Some(data) = seek_data(source, at).filter(|offset| *offset < size) {
        // The data ends at the next hole, rounded up to a block. `data + 1` ensures that the loop advances.
        at = rustix::fs::seek(source, SeekFrom::Hole(data))
            .unwrap_or(size)
            .max(data + 1)
            .next_multiple_of(BLOCK_SIZE)
            .min(size);
        sum += at - (data - data % BLOCK_SIZE);
    }
    sum
}

fn seek_data(source: &fs::File, at: u64) -> Option<u64> {
    match rustix::fs::seek(source, SeekFrom::Data(at)) {
        Ok(offset) => Some(offset),
        Err(Errno::NXIO) => None,
        // A file system that cannot tell may have data anywhere.
        Err(_) => Some(at),
    }
}

/// The comparison of one file. Its threads take one chunk at a time, so each reads and writes sequentially.
struct Comparison<'a, F> {
    job: &'a Job<'a>,
    item: &'a Item<'a>,
    copy: &'a File,
    /// The copy's length at the start.
    copied: u64,
    /// The sorted ranges that are known to be equal, and are not read.
    equal: &'a [Range<u64>],
    /// Receives each difference with its offset.
    found: F,
    /// Where the part begins that no thread has taken; `u64::MAX` once nothing is left or a thread has failed.
    untaken: Mutex<u64>,
}

impl<F: Fn(u64, Difference<'_>) -> Result<()>> Comparison<'_, F> {
    /// Returns the next piece from `at` on in which either file may have data, and whether the copy has.
    fn next_piece(&self, source: &fs::File, mut at: u64) -> Result<Option<(Range<u64>, bool)>> {
        let size = self.item.stat.len();
        let equal = self.equal;
        while at < size {
            let in_copy = if at < self.copied { self.copy.next_data(at)? } else { None };
            let next = next_data(self.item, source, at).into_iter().chain(in_copy).min();
            let Some(next) = next.filter(|offset| *offset < size) else { break };
            match equal.get(equal.partition_point(|range| range.end <= next)) {
                Some(range) if range.start <= next => at = range.end,
                _ => {
                    let end = size.min((next + 1).next_multiple_of(PIECE));
                    return Ok(Some((
                        next - next % BLOCK_SIZE..end,
                        in_copy.is_some_and(|offset| offset < end),
                    )));
                }
            }
        }
        Ok(None)
    }

    /// Takes the next chunk that has data. Returns its first piece.
    fn take_chunk(&self, source: &fs::File) -> Result<Option<(Range<u64>, bool)>> {
        let mut untaken = self.untaken.lock();
        let first = self.next_piece(source, *untaken)?;
        *untaken = first.as_ref().map_or(u64::MAX, |(piece, _)| piece.end.next_multiple_of(CHUNK_SIZE));
        Ok(first)
    }

    /// Compares chunks until none is left. `between` runs before each.
    fn compare_chunks(&self, source: &fs::File, mut between: impl FnMut()) -> Result<()> {
        let mut wanted = Vec::new();
        let mut present = Vec::new();
        while let Some(first) = self.take_chunk(source)? {
            between();
            let (first_piece, _) = &first;
            let chunk_end = first_piece.end.next_multiple_of(CHUNK_SIZE);
            let mut next = Some(first);
            while let Some((piece, is_in_copy)) = next.filter(|(piece, _)| piece.start < chunk_end) {
                self.job.admit(piece.end - piece.start)?;
                read(source, &piece, &mut wanted)?;
                match is_in_copy {
                    true => read(self.copy, &piece, &mut present)
                        .context("cannot read its copy; if that is damaged, delete it")?,
                    false => present.clear(),
                }
                for (start, run) in runs(&wanted, &present) {
                    (self.found)(piece.start + start as u64, run)?;
                }
                next = if piece.end < chunk_end { self.next_piece(source, piece.end)? } else { None };
            }
        }
        Ok(())
    }

    /// Like [`Self::compare_chunks`]. After a failure, no thread takes another chunk.
    fn work(&self, source: &fs::File, between: impl FnMut()) -> Result<()> {
        self.compare_chunks(source, between).inspect_err(|_| *self.untaken.lock() = u64::MAX)
    }
}

/// Passes each difference and its offset to `found`, in any order. The sorted ranges in `equal` are not read.
pub(super) fn compare(
    job: &Job<'_>,
    item: &Item<'_>,
    (source, copy): (&fs::File, &File),
    equal: &[Range<u64>],
    found: impl Fn(u64, Difference<'_>) -> Result<()> + Sync,
) -> Result<()> {
    let copied = copy.metadata()?.len();
    let comparison = Comparison { job, item, copy, copied, equal, found, untaken: Mutex::new(0) };
    let assist = || {
        // Each assisting thread opens the source again, because read-ahead works per descriptor. If its name has gone
        // meanwhile, the first thread does the work.
        let done = match item.open() {
            Ok(source) => comparison.work(&source, || {}),
            Err(_) => Ok(()),
        };
        job.spare_threads.give_back();
        done
    };
    thread::scope(|scope| {
        let mut threads = Vec::new();
        // Before each of its chunks, this thread starts assistants for the remaining ones, as far as the job has spare
        // threads.
        let done = comparison.work(source, || {
            let chunks_left = item.stat.len().saturating_sub(*comparison.untaken.lock()).div_ceil(CHUNK_SIZE);
            while (threads.len() as u64) < chunks_left.min(THREADS_MAX - 1) && job.spare_threads.take() {
                match thread::Builder::new().spawn_scoped(scope, assist) {
                    Ok(thread) => threads.push(thread),
                    Err(_) => return job.spare_threads.give_back(),
                }
            }
        });
        let joined = threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        joined.fold(done, Result::and)
    })
}

#[cfg(test)]
mod tests {
    use super::Difference::{Data, Zeros};
    use super::*;

    #[test]
    fn only_differing_blocks_are_written_or_punched() {
        let piece = |blocks: [u8; 5]| blocks.map(|byte| vec![byte; BLOCK]).concat()[..4 * BLOCK + 3].to_vec();
        let wanted = piece([1, 2, 0, 0, 3]);
        assert!(runs(&wanted, &[]) == [(0, Data(&wanted[..2 * BLOCK])), (4 * BLOCK, Data(&[3; 3]))]);
        assert!(
            runs(&wanted, &piece([1, 9, 9, 0, 3]))
                == [(BLOCK, Data(&[2; BLOCK])), (2 * BLOCK, Zeros(BLOCK_SIZE))]
        );
    }
}
