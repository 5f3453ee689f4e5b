//! Reads an archive, and checks that it is whole. It holds one page at a time.

use std::io::Read;

use bytes::{Buf as _, Bytes};
use flate2::read::DeflateDecoder;
use mooseng_protocol::backup::ArchiveError::{self, Damaged};
use mooseng_protocol::backup::{BODY_MAX, BackupKey, read_header, read_record};
use mooseng_protocol::pb;
use mooseng_types::CellId;

use crate::snapshot::{KEY_MAX, VALUE_MAX};

/// An archive that is being read. It is unusable after an error.
#[derive(Debug)]
pub struct Archive<R> {
    input: R,
    key: Option<BackupKey>,
    header: pb::BackupHeader,
    /// The cells that were read to their end.
    cells_done: usize,
    /// The number of the next page.
    number: u64,
    /// The last key read in the current cell. A cell's keys must ascend.
    last_key: Bytes,
}

/// Consecutive rows of a cell.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) cell: CellId,
    pub(crate) rows: Vec<(Bytes, Bytes)>,
    pub(crate) is_last: bool,
}

impl<R: Read> Archive<R> {
    /// Reads the header. Without a key, signatures are not checked.
    pub fn open(mut input: R, key: Option<&BackupKey>) -> Result<Self, ArchiveError> {
        let header = read_header(&mut input, key)?;
        Ok(Self { input, key: key.cloned(), header, cells_done: 0, number: 0, last_key: Bytes::new() })
    }

    /// Returns the header.
    pub fn header(&self) -> &pb::BackupHeader {
        &self.header
    }

    /// Reads to the end, and returns the number of inodes.
    pub fn verify(&mut self) -> Result<u64, ArchiveError> {
        let mut inodes = 0;
        while let Some(page) = self.next_page()? {
            // The key of an inode's row begins with `i`.
            inodes += page.rows.iter().filter(|(key, _)| key.starts_with(b"i")).count() as u64;
        }
        Ok(inodes)
    }

    /// Returns `None` only at the end of a complete archive.
    pub(crate) fn next_page(&mut self) -> Result<Option<Page>, ArchiveError> {
        let Some(&cell) = self.header.cells.get(self.cells_done) else {
            let is_at_end = (&mut self.input).take(1).read_to_end(&mut Vec::new())? == 0;
            return if is_at_end { Ok(None) } else { Err(Damaged("other data follows its end")) };
        };
        let page: pb::BackupPage = read_record(&mut self.input, self.key.as_ref())?;
        if (&page.id, page.cell, page.number) != (&self.header.id, cell, self.number) {
            return Err(Damaged("a page is missing or misplaced"));
        }
        let cell = CellId::from_raw(cell.try_into().map_err(|_| Damaged("a cell's number is invalid"))?);
        let rows = self.rows(&page.rows).ok_or(Damaged("a page has malformed rows"))?;
        self.number += 1;
        if page.last {
            self.cells_done += 1;
            self.number = 0;
            self.last_key = Bytes::new();
        }
        Ok(Some(Page { cell, rows, is_last: page.last }))
    }

    /// Decompresses and splits a page's rows. Returns `None` if they are malformed, out of order or too long.
    fn rows(&mut self, compressed: &[u8]) -> Option<Vec<(Bytes, Bytes)>> {
        let mut plain = Vec::new();
        let length = DeflateDecoder::new(compressed).take(BODY_MAX as u64).read_to_end(&mut plain).ok()?;
        let mut plain = Bytes::from(plain);
        let mut rows = Vec::new();
        while !plain.is_empty() {
            let key = part(&mut plain, KEY_MAX).filter(|key| *key > self.last_key)?;
            self.last_key = key.clone();
            rows.push((key, part(&mut plain, VALUE_MAX)?));
        }
        // Output that has reached the limit may have been cut off by `take`.
        (length < BODY_MAX).then_some(rows)
    }
}

/// Takes a key or a value of at most `limit` bytes.
fn part(plain: &mut Bytes, limit: usize) -> Option<Bytes> {
    let length = plain.try_get_u32_le().ok()? as usize;
    (length <= limit.min(plain.len())).then(|| plain.split_to(length))
}
