//! Finds the blocks in which a copy differs from its source. A hole equals zeros, so zeros are never stored.

use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use anyhow::{Context as _, Result};
use mooseng_client::filesystem::File;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::item::Item;
use super::job::Job;

/// The bytes that are read and compared at once.
const PIECE: u64 = 1 << 20;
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

/// Compares a piece with what the copy has there, which is zeros if `present` is empty.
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
    let (mut start, mut differences) = (0, Vec::new());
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
    let (length, mut done) = ((range.end - range.start) as usize, 0);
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

/// Returns where the source may next have data. MooseFS shows its holes only as missing chunks.
fn next_data(item: &Item<'_>, source: &fs::File, at: u64) -> Option<u64> {
    match &item.moosefs.chunks {
        _ if item.stat.len() <= PIECE => Some(at),
        Some(chunks) => chunks
            .get(chunks.partition_point(|chunk| chunk.offset + CHUNK_SIZE <= at))
            .map(|chunk| chunk.offset.max(at)),
        None => seek_data(source, at),
    }
}

/// Returns the bytes in the blocks of a file that have data. `st_blocks` would be too low on a compressing file system.
pub(super) fn allocated(source: &fs::File, size: u64) -> u64 {
    let (mut at, mut sum) = (0, 0);
    while let Some(data) = seek_data(source, at).filter(|offset| *offset < size) {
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

/// Passes each difference and its offset to `found`. The sorted ranges in `equal` are not read.
pub(super) fn compare(
    job: &Job<'_>,
    item: &Item<'_>,
    (source, copy): (&fs::File, &File),
    equal: &[Range<u64>],
    found: impl Fn(u64, Difference<'_>) -> Result<()>,
) -> Result<()> {
    let (size, copied) = (item.stat.len(), copy.metadata()?.len());
    let (mut at, mut wanted, mut present) = (0, Vec::new(), Vec::new());
    while at < size {
        let in_copy = if at < copied { copy.next_data(at)? } else { None };
        let Some(next) =
            next_data(item, source, at).into_iter().chain(in_copy).min().filter(|offset| *offset < size)
        else {
            break;
        };
        if let Some(range) =
            equal.get(equal.partition_point(|range| range.end <= next)).filter(|range| range.start <= next)
        {
            at = range.end;
            continue;
        }
        let piece = next - next % BLOCK_SIZE..size.min((next + 1).next_multiple_of(PIECE));
        job.admit(piece.end - piece.start)?;
        read(source, &piece, &mut wanted)?;
        match in_copy.is_some_and(|offset| offset < piece.end) {
            true => read(copy, &piece, &mut present)
                .context("cannot read its copy; if that is damaged, delete it")?,
            false => present.clear(),
        }
        runs(&wanted, &present)
            .into_iter()
            .try_for_each(|(start, run)| found(piece.start + start as u64, run))?;
        at = piece.end;
    }
    Ok(())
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
