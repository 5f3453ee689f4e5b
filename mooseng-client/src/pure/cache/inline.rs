//! Small-file contents prefetched with their names or their neighbours, so that reading them needs no further request. Pure.
//!
//! Contents are requested only while programs read such files: each read earns a few credits, and each prefetched
//! content spends one. So `find` and `ls` transfer no content, and `grep -r` waits once per page of a directory.

use std::ops::Range;
use std::time::Duration;

use ahash::HashMap;
use bytes::Bytes;
use mooseng_protocol::limits::{CONTENTS_MAX, GROUP_FILES_MAX};
use mooseng_types::{Attributes, CHUNK_SIZE, InodeId};

use super::neighbours::{Group, Known, LOCATION_BYTES, Neighbours};
use crate::pure::chunk::{Located, Opened};

/// Credits that one read earns.
const CREDITS_PER_READ: u32 = 8;
/// The most memory that contents take. Data leaves a quarter of it to locations.
const BYTES_MAX: u64 = 32 << 20;
/// How long they are kept.
const KEPT_FOR: Duration = Duration::from_secs(30);

/// A file's attributes and inline content, or where its only chunk is.
pub(crate) type Content = (Opened<Attributes>, Vec<Located>);

#[derive(Debug)]
struct CachedContent {
    content: Content,
    /// The bytes of its chunk.
    data: Option<Bytes>,
    until: Duration,
}

impl CachedContent {
    fn bytes(&self) -> Option<&Bytes> {
        self.data.as_ref().or(self.content.0.inline.as_ref())
    }

    fn cost(&self) -> u64 {
        LOCATION_BYTES + self.bytes().map_or(0, |bytes| bytes.len() as u64)
    }

    fn is_of(&self, attr: &Attributes) -> bool {
        let own = &self.content.0.attr;
        (own.content_version, own.size, own.ctime) == (attr.content_version, attr.size, attr.ctime)
    }
}

/// Prefetched contents that have not been read yet.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    kept: HashMap<InodeId, CachedContent>,
    bytes: u64,
    /// The credits that reads have earned, and that prefetched contents have not spent yet.
    earned: u32,
    /// The files of the groups that are being fetched: what is fetched of each, and until when readers wait for it.
    pending: HashMap<InodeId, (Known, Duration)>,
    pub(crate) neighbours: Neighbours,
}

impl Contents {
    /// Returns how many contents to request with the next reply.
    pub(crate) fn wanted(&self) -> u32 {
        if self.bytes < BYTES_MAX { self.earned } else { 0 }
    }

    /// Caches a prefetched content, with the `data` of its chunk if that was read.
    pub(crate) fn keep(&mut self, content: Content, data: Option<Bytes>, now: Duration) {
        let attr = content.0.attr;
        // Only a content without `data` spends a credit. The data of a chunk is paid from the credit of `neighbours`.
        self.earned = self.earned.saturating_sub(data.is_none().into());
        // The old entry goes in any case. Its data is carried over if the file has not changed.
        let replaced = self.remove(attr.inode);
        let earlier = replaced.filter(|kept| kept.is_of(&attr)).and_then(|kept| kept.data);
        if self.bytes < BYTES_MAX {
            let kept = CachedContent { content, data: data.or(earlier), until: now + KEPT_FOR };
            self.bytes += kept.cost();
            self.kept.insert(attr.inode, kept);
        }
    }

    fn remove(&mut self, inode: InodeId) -> Option<CachedContent> {
        let kept = self.kept.remove(&inode)?;
        self.bytes -= kept.cost();
        Some(kept)
    }

    pub(crate) fn get(&self, inode: InodeId) -> Option<&Content> {
        self.kept.get(&inode).map(|kept| &kept.content)
    }

    /// Takes the content for a read of a file with these attributes, and earns credits even if there is none. A content
    /// is returned only once: a second request means that its chunk has moved.
    pub(crate) fn take(&mut self, attr: &Attributes, now: Duration) -> Option<Content> {
        if attr.size <= CHUNK_SIZE {
            self.earned = (self.earned + CREDITS_PER_READ).min(CONTENTS_MAX);
        }
        let kept = self.remove(attr.inode)?;
        if now >= kept.until || !kept.is_of(attr) {
            return None;
        }
        let (opened, chunks) = kept.content;
        Some((Opened { attr: *attr, ..opened }, chunks))
    }

    /// Returns a range of a file's prefetched data. A read up to the end drops it.
    pub(crate) fn read(&mut self, attr: &Attributes, range: Range<u64>, now: Duration) -> Option<Bytes> {
        let data = self.kept.get(&attr.inode).filter(|kept| kept.is_of(attr))?.data.as_ref()?;
        let data = data.slice_ref(data.get(range.start as usize..range.end as usize)?);
        if range.end == attr.size {
            self.take(attr, now);
        }
        Some(data)
    }

    /// Records that a program begins to read a file. Returns a group to fetch, for which readers wait `until` then.
    pub(crate) fn begin_group(&mut self, inode: InodeId, until: Duration) -> Option<Group> {
        let known = |inode| {
            let kept =
                self.kept.get(&inode).map(|kept| kept.bytes().map_or(Known::Location, |_| Known::Data));
            kept.max(self.pending.get(&inode).map(|(goal, _)| *goal)).unwrap_or(Known::Nothing)
        };
        // Data may fill three quarters of the memory. Beyond that, there is still room for one group's locations.
        let room_for_data = (BYTES_MAX / 4 * 3).saturating_sub(self.bytes);
        let room_for_locations =
            BYTES_MAX.saturating_sub(self.bytes).min(GROUP_FILES_MAX as u64 * LOCATION_BYTES);
        let group = self.neighbours.on_read(inode, room_for_data.max(room_for_locations), known)?;
        self.pending.extend(group.files.iter().map(|file| (*file, (group.goal, until))));
        Some(group)
    }

    /// Records that nothing more is fetched of a group's file.
    pub(crate) fn end_fetch(&mut self, inode: InodeId) {
        self.pending.remove(&inode);
    }

    /// Returns until when a reader should wait for a file's group.
    pub(crate) fn awaited_until(&self, inode: InodeId) -> Option<Duration> {
        self.pending.get(&inode).map(|(_, until)| *until)
    }

    /// Drops expired contents.
    pub(crate) fn trim(&mut self, now: Duration) {
        self.bytes -=
            self.kept.extract_if(|_, kept| now >= kept.until).map(|(_, kept)| kept.cost()).sum::<u64>();
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{FileKind, NewObject, TimeNs};

    use super::*;

    #[test]
    fn prefetch_needs_readers_and_serves_unchanged_file_once() {
        let new = NewObject { kind: FileKind::File, mode: 0o644, uid: 0, gid: 0, rdev: 0, target_bytes: 0 };
        let attr = new.attributes(InodeId::from_raw(7), 0, 0, TimeNs::default()).with(|attr| attr.size = 3);
        let content = || (Opened { attr, inline: Some("one".into()) }, Vec::new());
        let mut contents = Contents::default();
        let now = Duration::ZERO;
        assert_eq!(contents.wanted(), 0);
        assert!(contents.take(&attr, now).is_none());
        contents.keep(content(), None, now);
        assert_eq!(contents.wanted(), CREDITS_PER_READ - 1);
        assert!(contents.take(&attr, now).is_some() && contents.take(&attr, now).is_none());
        for (visible, when) in [(attr.with(|attr| attr.content_version = 1), now), (attr, KEPT_FOR)] {
            contents.keep(content(), None, now);
            assert!(contents.take(&visible, when).is_none());
        }
        contents.keep(content(), Some("one".into()), now);
        assert!(contents.read(&attr.with(|attr| attr.size = 2), 0..2, now).is_none());
        assert_eq!([0..1, 1..3].map(|range| contents.read(&attr, range, now).unwrap()), ["o", "ne"]);
        assert_eq!(contents.bytes, 0);
    }
}
