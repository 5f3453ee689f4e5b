//! Decides whether changed names or written ranges are pushed to the holders of a read lease, or the lease is recalled.
//!
//! After a push, holders keep all other names cached, but the next change must wait for them again. A busy directory is
//! therefore recalled.
//!
//! A *push* is an invalidation that names only what has changed, and leaves the lease in force. A recall ends the
//! lease.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mooseng_meta::command::ContentCommand;
use mooseng_meta::{Command, Reply};
use mooseng_types::{Attributes, FileName, InodeId};

/// The maximum number of names of one directory that are pushed within [`WINDOW`].
const NAMES_MAX: usize = 16;
const WINDOW: Duration = Duration::from_secs(1);
/// The maximum number of holders for a push. With more, each change would wait for too many sessions.
const HOLDERS_MAX: usize = 8;

/// The maximum number of holders for a push of a file's ranges. It is higher, because after a recall the readers would
/// ask for the lease again at once.
const READERS_MAX: usize = 256;
/// A file up to this size is cheaper to read again than to keep watching.
const SMALL_BYTES: u64 = 1 << 20;
/// The maximum number of ranges of a commit. With more, neighbours are joined.
const RANGES_MAX: usize = 64;

/// The part of an object that an invalidation covers, besides its attributes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Part {
    /// Everything, which ends the read lease.
    Whole,
    Names(Vec<FileName>),
    Written(Arc<Written>),
}

/// What a commit has changed in a file.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Written {
    /// The attributes after the commit.
    pub(crate) attr: Attributes,
    pub(crate) ranges: Vec<Range<u64>>,
}

impl Written {
    /// Returns the changes of an applied command, if it is a commit that is worth pushing.
    pub(crate) fn by(command: &Command, reply: &Reply) -> Option<Self> {
        let Command::Content(ContentCommand::CommitWrite { chunks, .. }) = command else {
            return None;
        };
        let &Reply::Attr(attr) = reply else { return None };
        if chunks.is_empty() || attr.size <= SMALL_BYTES {
            return None;
        }
        let mut ranges = Vec::new();
        for chunk in chunks {
            let blocks = chunk.blocks.as_ref()?;
            let start = chunk.index.start();
            let changed = blocks.written.iter().chain(blocks.punched.iter()).chain(chunk.written.iter());
            ranges.extend(changed.map(|range| start + u64::from(range.start)..start + u64::from(range.end)));
        }
        ranges.sort_unstable_by_key(|range| range.start);
        let joined =
            |some: &[Range<u64>]| Some(some.first()?.start..some.iter().map(|range| range.end).max()?);
        // Each group of neighbours becomes one range that covers them all, which leaves at most `RANGES_MAX`.
        let group_size = ranges.len().div_ceil(RANGES_MAX).max(1);
        Some(Self { attr, ranges: ranges.chunks(group_size).filter_map(joined).collect() })
    }
}

/// The number of names changed in the current window, by directory.
#[derive(Debug, Default)]
pub(super) struct Pushes {
    counts: BTreeMap<InodeId, usize>,
    until: Duration,
}

impl Pushes {
    /// Returns the part of an object to invalidate for this many holders.
    pub(super) fn part(
        &mut self,
        inode: InodeId,
        changed: &[(InodeId, FileName)],
        written: Option<Written>,
        holders: usize,
        now: Duration,
    ) -> Part {
        if let Some(written) = written.filter(|commit| commit.attr.inode == inode && holders <= READERS_MAX) {
            return Part::Written(Arc::new(written));
        }
        if now >= self.until {
            *self = Self { counts: BTreeMap::new(), until: now + WINDOW };
        }
        let names = changed.iter().filter(|(directory, _)| *directory == inode);
        let count = self.counts.entry(inode).or_default();
        let name_count = names.clone().count();
        *count += name_count;
        if *count > NAMES_MAX || holders > HOLDERS_MAX || name_count == 0 {
            return Part::Whole;
        }
        Part::Names(names.map(|(_, name)| name.clone()).collect())
    }
}
