//! The kernel's cache of one file, as docs/design/kernel-cache.md describes it.

use std::ops::Range;

/// The bytes in the unit that the kernel reads and locks.
pub(super) const FOLIO: u64 = 4;
pub(super) const FOLIOS: usize = 3;

pub(super) type Bytes = [u8; FOLIO as usize];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Folio {
    Absent,
    /// It is being read or written.
    Locked,
    /// It is in the cache without content.
    Unfilled,
    Filled(Bytes),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Cache {
    pub(super) length: u64,
    pub(super) has_valid_attributes: bool,
    pub(super) folios: [Folio; FOLIOS],
}

pub(super) fn index_of(offset: u64) -> usize {
    (offset / FOLIO) as usize
}

/// Returns the folios that a range of bytes touches.
pub(super) fn indexes(bytes: &Range<u64>) -> Range<usize> {
    index_of(bytes.start)..(bytes.end.div_ceil(FOLIO) as usize).min(FOLIOS)
}

pub(super) fn bytes_of(folios: &Range<usize>) -> Range<u64> {
    folios.start as u64 * FOLIO..folios.end as u64 * FOLIO
}

impl Cache {
    /// Locks the absent folios from `first` to the length, and returns the requests for them, of two folios at most.
    pub(super) fn read_ahead(&mut self, first: usize) -> Vec<Range<usize>> {
        let mut requests: Vec<Range<usize>> = Vec::new();
        for index in first..indexes(&(0..self.length)).end {
            if self.folios[index] != Folio::Absent {
                continue;
            }
            self.folios[index] = Folio::Locked;
            match requests.last_mut() {
                Some(last) if last.end == index && last.len() < 2 => last.end += 1,
                _ => requests.push(index..index + 1),
            }
        }
        requests
    }

    /// Fills folios from the reply to a read, and pads them with zeros.
    pub(super) fn fill(&mut self, folios: Range<usize>, data: &[u8]) {
        let mut data = data.iter().copied();
        for index in folios {
            self.folios[index] = Folio::Filled(std::array::from_fn(|_| data.next().unwrap_or(0)));
        }
    }

    /// Zeroes the last folio behind a new end. Readers that hold the folio see that.
    pub(super) fn pad(&mut self, end: u64) {
        if let Some(Folio::Filled(bytes)) = self.folios.get_mut(index_of(end)) {
            bytes[(end % FOLIO) as usize..].fill(0);
        }
    }

    pub(super) fn is_locked(&self, index: usize) -> bool {
        self.folios.get(index) == Some(&Folio::Locked)
    }
}
