//! Lets a copy share the data of an earlier one: of the same file before a rename, or of one with the same MooseFS chunk.
//!
//! A chunk keeps its number when it is overwritten. Shared data is therefore compared, unless neither file has changed.

use std::fs::Metadata;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;

use anyhow::Result;
use mooseng_client::filesystem::File;

use super::item::{Item, fingerprint, stamp};
use super::job::Job;
use super::moosefs::Chunk;
use super::state::{Record, Table, as_path};

/// A search for a chunk stops after this many holders whose sources have changed.
const CHANGED_HOLDERS_MAX: usize = 8;

/// Where the copy of a source inode has a chunk.
#[derive(Clone, PartialEq, prost::Message)]
struct ChunkLocation {
    #[prost(uint64, tag = "1")]
    source: u64,
    #[prost(uint64, tag = "2")]
    offset: u64,
    /// The entry lapses when another pass copies the file.
    #[prost(fixed64, tag = "3")]
    pass: u64,
}

/// An offer: the copy in `record` probably has, from the offset `from` on, the data that belongs in `range`.
struct SharedRange {
    record: Record,
    from: u64,
    range: Range<u64>,
}

impl SharedRange {
    /// Whether `next` follows it directly, in both files.
    fn is_continued_by(&self, next: &Self) -> bool {
        self.record == next.record
            && self.range.end == next.range.start
            && self.from + (self.range.end - self.range.start) == next.from
    }
}

pub(super) fn key(chunk: &Chunk) -> Vec<u8> {
    [chunk.id, chunk.length].map(u64::to_be_bytes).concat()
}

/// Offers the chunks of a complete copy to later ones.
pub(super) fn register(job: &Job<'_>, item: &Item<'_>) -> Result<()> {
    let source = item.stat.ino();
    item.moosefs.chunks.iter().flatten().try_for_each(|chunk| {
        job.state.put(
            Table::Chunks,
            &[&key(chunk)[..], &source.to_be_bytes()].concat(),
            &ChunkLocation { source, offset: chunk.offset, pass: job.pass },
        )
    })
}

/// Finds a copy other than the inode `own` that has a chunk, and forgets the holders that have lapsed.
///
/// A copy whose source has changed is the last choice, because another thread of this pass may be overwriting it.
fn find(job: &Job<'_>, item: &Item<'_>, chunk: &Chunk, own: u64) -> Result<Option<SharedRange>> {
    let mut changed = Vec::new();
    for row in job.state.scan::<ChunkLocation>(Table::Chunks, &key(chunk)) {
        let (key, holder) = row?;
        let exists = |record: &Record| {
            job.destination.find(as_path(&record.path)).is_some_and(|copy| copy.inode.raw() == record.inode)
        };
        match job.state.record(holder.source)?.filter(|record| record.pass == holder.pass && exists(record)) {
            Some(record) if record.inode == own => {}
            Some(record) => {
                let offer = SharedRange {
                    record,
                    from: holder.offset,
                    range: chunk.offset..chunk.offset + chunk.length,
                };
                if unchanged_source(job, item, &offer.record).is_some() {
                    return Ok(Some(offer));
                }
                changed.push(offer);
                if changed.len() == CHANGED_HOLDERS_MAX {
                    break;
                }
            }
            None => job.state.remove(Table::Chunks, &key)?,
        }
    }
    Ok(changed.into_iter().next())
}

/// Returns the source of a copy, if it is as it was copied. It may have been renamed to `item`.
fn unchanged_source(job: &Job<'_>, item: &Item<'_>, record: &Record) -> Option<Metadata> {
    if record.stamp == stamp(&item.stat) {
        return Some(item.stat.clone());
    }
    job.source_of(record).filter(|stat| stamp(stat) == record.stamp)
}

/// Returns the offers for the copy with the inode number `own`, by ascending range.
fn offers(job: &Job<'_>, item: &Item<'_>, own: u64) -> Result<Vec<SharedRange>> {
    let Some(chunks) = &item.moosefs.chunks else {
        // Without MooseFS chunks, the only offer is the old copy of a file that has been renamed.
        let is_alike = |record: &Record| {
            job.destination.find(as_path(&record.path)).is_some_and(|copy| {
                copy.len() == item.stat.len()
                    && item.stat.modified().is_ok_and(|time| time == copy.modified())
            })
        };
        let renamed = item.record.clone().filter(|record| record.inode != own && is_alike(record));
        return Ok(renamed
            .map(|record| SharedRange { record, from: 0, range: 0..item.stat.len() })
            .into_iter()
            .collect());
    };
    let mut offers: Vec<SharedRange> = Vec::new();
    for chunk in chunks {
        // A copy that is being updated keeps the chunks that it has.
        let held: Option<ChunkLocation> =
            job.state.get(Table::Chunks, &[&key(chunk)[..], &item.stat.ino().to_be_bytes()].concat())?;
        if let (Some(held), Some(record)) = (held, &item.record)
            && record.inode == own
            && record.pass == held.pass
        {
            continue;
        }
        let Some(next) = find(job, item, chunk, own)? else { continue };
        match offers.last_mut() {
            Some(last) if last.is_continued_by(&next) => last.range.end = next.range.end,
            _ => offers.push(next),
        }
    }
    Ok(offers)
}

/// Fills a copy from earlier ones. Returns the ranges that need no comparison.
pub(super) fn share(job: &Job<'_>, item: &Item<'_>, copy: &File) -> Result<Vec<Range<u64>>> {
    if item.stat.len() <= mooseng_types::INLINE_MAX {
        return Ok(Vec::new());
    }
    let offers = offers(job, item, copy.metadata()?.inode.raw())?;
    if offers.is_empty() {
        return Ok(Vec::new());
    }
    let fs = job.destination.tree()?;
    let mut equal = Vec::new();
    let own_class = fs.class(copy)?;
    let mut class = own_class.clone();
    for SharedRange { record, from, range } in offers {
        // The donor is the earlier copy. If it cannot be opened, the caller copies the range from the source.
        let Ok(donor) = fs.open(as_path(&record.path)) else { continue };
        if donor.metadata()?.inode.cell() != copy.metadata()?.inode.cell() {
            job.report.omit("the sharing of data between cells", Some(&item.shown()));
            continue;
        }
        // Only files of one class can begin to share, so the copy takes the donor's class until the end of this
        // function.
        let donor_class = fs.class(&donor)?;
        if donor_class != class {
            fs.set_class(copy, &donor_class)?;
            class = donor_class;
        }
        donor.prefer_sharing();
        let mut at = range.start;
        while at < range.end {
            let count = copy.copy_range(&donor, from + (at - range.start), at, range.end - at)?;
            if count == 0 {
                break;
            }
            at += count;
        }
        job.report.count(|totals| totals.shared_bytes += at - range.start);
        if at == range.end && is_proven(job, item, &record, &donor)? {
            equal.push(range);
        }
    }
    if class != own_class {
        fs.set_class(copy, &own_class)?;
    }
    Ok(equal)
}

/// Whether the donor and its source are as they were copied. Data of another owner is always compared: a user could
/// swap a name while a tool looks up its chunks.
fn is_proven(job: &Job<'_>, item: &Item<'_>, record: &Record, donor: &File) -> Result<bool> {
    let Some(source) = unchanged_source(job, item, record).filter(|stat| stat.uid() == item.stat.uid())
    else {
        return Ok(false);
    };
    let donor = donor.metadata()?;
    // A copy has no fingerprint until it is durable. Without one, only a copy of this pass is trusted.
    let is_intact =
        record.fingerprint.map_or(record.pass == job.pass, |recorded| recorded == fingerprint(&donor));
    Ok(is_intact
        && record.is_settled
        && job.is_settled(&item.stat)
        && donor.inode.raw() == record.inode
        && donor.modified() == source.modified()?)
}
