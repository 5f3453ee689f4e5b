//! Chooses the small files to fetch together with one that a program reads. Pure.
//!
//! Programs walk a directory in the order of its listing, its names or its inode numbers. Such a walk gets the next files,
//! and a small directory is fetched whole. Other reads get only the locations of further files. Credit bounds the waste:
//! fetched bytes spend it, and reads earn it.

use std::collections::HashMap;

use mooseng_protocol::limits::{GROUP_BYTES_MAX, GROUP_FILES_MAX};
use mooseng_types::InodeId;

/// The largest file that is read in a group.
pub(crate) const SMALL_BYTES: u64 = 256 << 10;
/// The most listed files that are remembered; on overflow all are dropped.
const FILES_MAX: usize = 1 << 16;
/// A walk may skip this many files, or be reordered by its threads.
const STEP_MAX: usize = 8;
const CREDIT_MAX: u64 = 4 * GROUP_BYTES_MAX as u64;
/// What a location is taken to cost, in bytes.
pub(super) const LOCATION_BYTES: u64 = 512;

/// What the client has, or is fetching, of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Known {
    Nothing,
    Location,
    Data,
}

/// Files to fetch together, and what to fetch of them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) files: Vec<InodeId>,
    pub(crate) goal: Known,
}

#[derive(Debug)]
struct Listed {
    inode: InodeId,
    name: Box<[u8]>,
    size: u64,
    /// One more than the number of the last pass that has read the file, or 0 if none has.
    unread_from: u32,
    /// Its position in each of the directory's orders.
    ranks: [u32; 3],
}

#[derive(Debug, Default)]
struct Directory {
    files: Vec<Listed>,
    /// Indexes into `files`, sorted on demand: in the order of the listing, by name, and by inode number.
    orders: [Vec<u32>; 3],
    /// The index of the file that was read last.
    last_read: Option<usize>,
    /// The number of the current pass through the directory. Reading a file a second time starts the next.
    pass: u32,
}

/// The small files of listed directories.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    directories: HashMap<InodeId, Directory>,
    /// Each file's directory, and its index there.
    places: HashMap<InodeId, (InodeId, usize)>,
    credit: u64,
}

impl Neighbours {
    /// Records a regular file in a listing.
    pub(crate) fn listed(&mut self, directory: InodeId, name: &[u8], inode: InodeId, size: u64) {
        if !(1..=SMALL_BYTES).contains(&size) || self.places.contains_key(&inode) {
            return;
        }
        if self.places.len() >= FILES_MAX {
            *self = Self { credit: self.credit, ..Self::default() };
        }
        let files = &mut self.directories.entry(directory).or_default().files;
        self.places.insert(inode, (directory, files.len()));
        files.push(Listed { inode, name: name.into(), size, unread_from: 0, ranks: [0; 3] });
    }

    /// Records that a program begins to read a file. Returns what to fetch now, in at most `room` bytes.
    pub(super) fn on_read(
        &mut self,
        inode: InodeId,
        room: u64,
        known: impl Fn(InodeId) -> Known,
    ) -> Option<Group> {
        let &(directory, at) = self.places.get(&inode)?;
        let directory = self.directories.get_mut(&directory)?;
        let own = known(inode);
        // `walk` is the index of the order that the program follows, if it follows one.
        let walk = directory.record_read(at);
        let size = directory.files[at].size;
        // A read earns its size, three times over if its data was prefetched, and the cost of eight locations.
        let earned = if own == Known::Data { 3 * size } else { size };
        self.credit = (self.credit + earned + 8 * LOCATION_BYTES).min(CREDIT_MAX);
        if walk.is_none() && own == Known::Data {
            return None;
        }
        let budget = self.credit.min(room).min(GROUP_BYTES_MAX as u64 - size);
        let lacking = |goal| {
            directory.following(at, walk).filter(|entry| known(entry.inode) < goal).collect::<Vec<_>>()
        };
        let mut goal = Known::Data;
        let mut others = lacking(Known::Data);
        let bytes: u64 = others.iter().map(|other| other.size).sum();
        // While the program still finds its data prefetched, the next group waits until it is large enough and
        // affordable.
        if own == Known::Data && (others.len() < GROUP_FILES_MAX * 3 / 4 || bytes.min(SMALL_BYTES) > budget) {
            return None;
        }
        // Without a walk, data is fetched only if the whole directory fits. Otherwise only locations are.
        if walk.is_none() && (directory.files.len() > GROUP_FILES_MAX || bytes > budget) {
            if own != Known::Nothing {
                return None;
            }
            goal = Known::Location;
            others = lacking(Known::Location);
        }
        // The file that is being read joins the group at no cost, unless the client has that much of it.
        let mut files = Vec::from_iter((own < goal).then_some(inode));
        let mut spent = 0;
        for other in others {
            let cost = if goal == Known::Data { other.size } else { LOCATION_BYTES };
            if spent + cost <= budget {
                spent += cost;
                files.push(other.inode);
            }
        }
        self.credit -= spent;
        (spent > 0).then_some(Group { files, goal })
    }
}

impl Directory {
    /// Records the read of the file with index `at`. Returns the order in which the program walks, if any: the one in
    /// which this file follows the previous one most closely.
    fn record_read(&mut self, at: usize) -> Option<usize> {
        self.sort();
        self.pass = self.pass.max(self.files[at].unread_from);
        self.files[at].unread_from = self.pass.saturating_add(1);
        let previous = self.last_read.replace(at);
        let last = self.files[previous?].ranks;
        let current = self.files[at].ranks;
        let steps = (0..3).map(|order| (current[order].saturating_sub(last[order]) as usize, order));
        steps.filter(|(step, _)| (1..=STEP_MAX).contains(step)).min().map(|(_, order)| order)
    }

    fn sort(&mut self) {
        let files = &mut self.files;
        let sorted = self.orders[0].len();
        if sorted == files.len() {
            return;
        }
        for order in &mut self.orders {
            order.extend(sorted as u32..files.len() as u32);
        }
        self.orders[1].sort_by_key(|at| &files[*at as usize].name);
        self.orders[2].sort_by_key(|at| files[*at as usize].inode);
        for (number, order) in self.orders.iter().enumerate() {
            for (at, rank) in order.iter().zip(0..) {
                files[*at as usize].ranks[number] = rank;
            }
        }
    }

    /// Returns the unread files among those that follow the one with index `at`, wrapping around at the end. Without an
    /// `order`, that of the listing applies.
    fn following(&self, at: usize, order: Option<usize>) -> impl Iterator<Item = &Listed> {
        let order = order.unwrap_or(0);
        let (before, after) = self.orders[order].split_at(self.files[at].ranks[order] as usize);
        let next = after.iter().chain(before).take(GROUP_FILES_MAX).map(|at| &self.files[*at as usize]);
        next.filter(|entry| entry.unread_from <= self.pass)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: u64 = 1009;

    /// Reads files by inode number. Returns the requests, and the number of files whose data was fetched.
    fn replay(reads: impl Iterator<Item = u64>) -> (u64, u64) {
        let mut neighbours = Neighbours::default();
        let mut have = HashMap::new();
        for number in (0..FILES).map(|at| at * 101 % FILES) {
            neighbours.listed(
                InodeId::ROOT,
                &(FILES - number).to_be_bytes(),
                InodeId::from_raw(number),
                10_000,
            );
        }
        let mut requests = 0;
        let mut fetched = 0;
        for inode in reads.map(InodeId::from_raw) {
            if let Some(group) =
                neighbours.on_read(inode, u64::MAX, |inode| *have.get(&inode).unwrap_or(&Known::Nothing))
            {
                assert!(group.files.len() <= GROUP_FILES_MAX);
                requests += group.goal as u64;
                fetched += group.files.len() as u64 * u64::from(group.goal == Known::Data);
                have.extend(group.files.into_iter().map(|file| (file, group.goal)));
            }
            let known = have.remove(&inode).unwrap_or(Known::Nothing);
            requests += Known::Data as u64 - known as u64;
            fetched += u64::from(known != Known::Data);
        }
        (requests, fetched)
    }

    #[test]
    fn walks_in_each_order_are_grouped_in_every_pass() {
        for step in [1, 101, FILES - 1] {
            let (requests, fetched) = replay((0..2 * FILES).map(|at| at * step % FILES));
            assert!(requests < 2 * FILES / 10 && fetched == 2 * FILES, "step {step}: {requests}, {fetched}");
        }
    }

    #[test]
    fn scattered_reads_share_locations_but_no_data() {
        let scattered = || (0..FILES).map(|at| at * 377 % FILES);
        assert!(replay(scattered()).0 < FILES * 12 / 10);
        assert_eq!(replay(scattered().take(100)).1, 100);
    }
}
