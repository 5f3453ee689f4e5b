//! The most recent records, in bounded memory.

use std::collections::{BTreeSet, VecDeque};

use mooseng_types::{InodeId, TimeNs};

use super::{Place, Record};

/// The memory of one cell's records.
const BYTES_MAX: usize = 32 << 20;
/// What a record takes beside its names: itself, its entry in the index, and the allocator's overhead.
const RECORD_BYTES: usize = size_of::<Record>() + 80;
/// The later records that are searched for an object's name. Only hard links make it more than one.
const LATER_MAX: usize = 64;

/// A log entry, and a number of changes within it.
pub(crate) type Offset = (u64, u32);

/// The records in the order of the log. Each has a serial number, which is local to this master.
#[derive(Debug)]
pub(crate) struct Ring {
    records: VecDeque<Record>,
    /// The serial number of the first record.
    first: u64,
    /// The records that change names, by object.
    by_object: BTreeSet<(InodeId, u64)>,
    bytes: usize,
    /// [`BYTES_MAX`], except in tests.
    pub(crate) bytes_max: usize,
    /// Where the complete history begins: changes before this offset and up to this time may be missing. `None` if the
    /// ring has every change.
    pub(crate) begins: Option<(Offset, TimeNs)>,
}

fn weight(record: &Record) -> usize {
    let names = record.change.from.iter().chain(&record.change.to).map(|place| place.name.len());
    RECORD_BYTES + record.author.client.len() + names.sum::<usize>()
}

impl Ring {
    /// Returns the ring of a state that begins empty.
    pub(crate) fn whole() -> Self {
        let (records, by_object) = Default::default();
        Self { records, first: 0, by_object, bytes: 0, bytes_max: BYTES_MAX, begins: None }
    }

    /// Returns the ring of a state that is opened after this entry.
    pub(crate) fn after(index: u64, stamp: TimeNs) -> Self {
        Self { begins: Some(((index + 1, 0), stamp)), ..Self::whole() }
    }

    /// Notes the time of an entry. Below format version 14 a store does not record the time of its last entry, so the
    /// time in `begins` is 0 until the first entry supplies one.
    pub(crate) fn observe(&mut self, stamp: TimeNs) {
        if let Some((_, time)) = self.begins.as_mut().filter(|(_, time)| time.raw() == 0) {
            *time = stamp;
        }
    }

    pub(crate) fn push(&mut self, record: Record) {
        self.bytes += weight(&record);
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.records.pop_front()
        {
            self.bytes -= weight(&oldest);
            self.by_object.remove(&(oldest.change.object, self.first));
            self.begins = Some(((oldest.index, oldest.ordinal + 1), oldest.stamp));
            self.first += 1;
        }
        if record.change.from.is_some() || record.change.to.is_some() {
            self.by_object.insert((record.change.object, self.first + self.records.len() as u64));
        }
        self.records.push_back(record);
    }

    /// Returns the records from an offset on, with their serial numbers.
    pub(crate) fn since(&self, offset: Offset) -> impl Iterator<Item = (u64, &Record)> {
        let skipped = self.records.partition_point(|record| (record.index, record.ordinal) < offset);
        (self.first + skipped as u64..).zip(self.records.range(skipped..))
    }

    fn get(&self, serial: u64) -> Option<&Record> {
        self.records.get(usize::try_from(serial.checked_sub(self.first)?).ok()?)
    }

    /// Returns the names that an object had at a record and has lost since, in that order.
    pub(crate) fn lost_names(&self, object: InodeId, serial: u64) -> impl Iterator<Item = &Place> {
        let later = self.by_object.range((object, serial + 1)..=(object, u64::MAX)).take(LATER_MAX);
        // A name that the object got only after the record is not one that it had then.
        let mut gained = Vec::new();
        later.filter_map(|(_, serial)| self.get(*serial)).filter_map(move |Record { change, .. }| {
            let lost = change.from.as_ref().filter(|place| !gained.contains(place));
            gained.extend(&change.to);
            lost
        })
    }

    /// Returns the name that an object got if that is its last change up to a record.
    pub(crate) fn last_name(&self, object: InodeId, serial: u64) -> Option<&Place> {
        let (_, serial) = self.by_object.range((object, 0)..=(object, serial)).next_back()?;
        self.get(*serial)?.change.to.as_ref()
    }
}
