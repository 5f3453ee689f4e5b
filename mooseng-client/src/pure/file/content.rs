//! Cached state of a file's content: attributes, content version, inline data and chunk locations. Pure.
//!
//! The content version determines whether the cached state is valid. Timestamps do not, because they can be set back or
//! preserved.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mooseng_types::{Attributes, ChunkIndex, INLINE_MAX};

use super::page_version::PageVersion;
use crate::pure::chunk::Located;
use crate::pure::eviction::EvictionFilter;

/// Maximum number of cached chunk locations per file; covers 256 GiB.
const LOCATED_MAX: usize = 4096;

/// Where the content of chunk 0 is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Layout {
    /// In a chunk, or unknown until the masters are asked.
    Chunks,
    /// Inline, with this content, followed by zeros up to the end of chunk 0.
    Inline(Bytes),
}

/// The state of the kernel's cached pages when a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pages {
    /// Their state is unknown.
    Unknown,
    /// They match the current content.
    Right,
    /// Another client has changed the content since.
    Old,
}

/// The location of one chunk, as reported by the masters.
#[derive(Debug, Clone)]
pub(crate) enum Location {
    /// The chunk reads as zeros.
    Hole,
    /// The chunk is stored in these copies.
    Copies(Arc<Located>),
    /// The chunk is stored inline.
    Inline(Bytes),
}

/// The cached state of the content.
#[derive(Debug)]
pub(crate) struct Content {
    attr: Option<Attributes>,
    /// The client's stamp of the reply that carried the attributes.
    reply_stamp: u64,
    /// Whether they are from a lost session. Restored masters may have an older content version, or repeat this one.
    is_doubted: bool,
    layout: Layout,
    located: BTreeMap<ChunkIndex, Location>,
    /// Incremented whenever cached locations may be stale.
    location_generation: u64,
    /// Changes whenever the content does, so that data cached under an earlier key is not used.
    cache_key: u64,
    /// The changes in `cache_key` that only appended.
    appends: u64,
    /// No byte below this offset has changed since the file was last clean.
    dirty_from: u64,
    /// Whether another client has changed the content since this flag was last taken.
    foreign: bool,
    /// The number of observed changes by other clients.
    others: u64,
    /// The content version of the kernel's pages since the file was last opened.
    pub(super) pages: Option<PageVersion>,
}

impl Content {
    pub(crate) fn new(seed: u32) -> Self {
        Self {
            attr: None,
            reply_stamp: 0,
            is_doubted: false,
            layout: Layout::Chunks,
            located: BTreeMap::new(),
            location_generation: 0,
            cache_key: u64::from(seed) << 32,
            appends: 0,
            dirty_from: 0,
            foreign: false,
            others: 0,
            pages: None,
        }
    }

    pub(crate) fn attr(&self) -> Option<Attributes> {
        self.attr
    }

    /// Returns the number of observed changes by other clients.
    pub(crate) fn foreign_changes(&self) -> u64 {
        self.others
    }

    /// Whether, according to the attributes `now`, no other client has changed the file since the count was `others`.
    pub(crate) fn is_unchanged_since(&self, others: u64, now: Option<&Attributes>) -> bool {
        let version = |attr: &Attributes| attr.content_version;
        self.others == others && now.is_some() && now.map(version) == self.attr.as_ref().map(version)
    }

    pub(crate) fn cache_key(&self) -> u64 {
        self.cache_key
    }

    /// Stops relying on the content version, until the masters send attributes again.
    pub(crate) fn doubt(&mut self) {
        self.is_doubted = true;
        self.pages = None;
        self.invalidate_locations();
    }

    /// Records a local change of the content.
    pub(crate) fn touch(&mut self) {
        self.cache_key += 1;
        self.dirty_from = 0;
    }

    /// Records a local write behind the end of a file of this size.
    pub(crate) fn appended(&mut self, size: u64, was_clean: bool) {
        self.cache_key += 1;
        self.appends += 1;
        if was_clean {
            self.dirty_from = size;
        }
    }

    /// Returns a cache key that appends do not change, and the length of the prefix that no local write has changed
    /// since the file was last clean.
    pub(crate) fn prefix(&self) -> (u64, u64) {
        (self.cache_key - self.appends, self.dirty_from)
    }

    pub(crate) fn inline(&self) -> Option<&Bytes> {
        match &self.layout {
            Layout::Inline(content) => Some(content),
            Layout::Chunks => None,
        }
    }

    /// Whether the next write may be stored inline.
    pub(crate) fn may_be_inline(&self) -> bool {
        matches!(self.layout, Layout::Inline(_))
    }

    pub(crate) fn set_layout(&mut self, layout: Layout) {
        self.layout = layout;
    }

    pub(crate) fn located(&self, index: ChunkIndex) -> Option<&Location> {
        self.located.get(&index)
    }

    pub(crate) fn location_generation(&self) -> u64 {
        self.location_generation
    }

    pub(crate) fn invalidate_location(&mut self, index: ChunkIndex) {
        self.located.remove(&index);
        self.location_generation += 1;
    }

    /// Invalidates all cached locations, and the reply to any request in flight.
    pub(crate) fn invalidate_locations(&mut self) {
        self.located.clear();
        self.location_generation += 1;
    }

    /// Caches chunk locations. `inline` is the inline content of chunk 0.
    pub(crate) fn locate(
        &mut self,
        first: ChunkIndex,
        count: u32,
        chunks: Vec<Located>,
        inline: Option<Bytes>,
    ) {
        if self.located.len() >= LOCATED_MAX {
            let mut filter = EvictionFilter::default();
            self.located.retain(|_, _| filter.keeps());
        }
        // Each requested chunk is a hole, unless the reply has something for it below.
        for number in first.raw()..first.raw().saturating_add(count) {
            self.located.insert(ChunkIndex::from_raw(number), Location::Hole);
        }
        if let Some(content) = inline {
            self.located.insert(ChunkIndex::from_raw(0), Location::Inline(content));
        }
        for chunk in chunks {
            self.located.insert(chunk.index, Location::Copies(Arc::new(chunk)));
        }
    }

    /// Takes the mode and owner from attributes whose content version is not accepted yet.
    pub(crate) fn apply_permissions(&mut self, attr: &Attributes) {
        if let Some(known) = &mut self.attr {
            known.mode = attr.mode;
            known.uid = attr.uid;
            known.gid = attr.gid;
        }
    }

    /// Caches attributes requested at `request_stamp`; `is_local` marks the reply to a local change. Returns whether
    /// they were accepted.
    pub(crate) fn apply_attr(
        &mut self,
        attr: Attributes,
        request_stamp: u64,
        reply_stamp: u64,
        is_local: bool,
    ) -> bool {
        let state = |attr: Attributes| (attr.content_version, attr.size, attr.ctime);
        // A request that was sent after the doubted reply shows whether the masters still have that state. If they do
        // not, its attributes replace the known ones whatever their version.
        let ends_doubt = self.is_doubted && request_stamp > self.reply_stamp;
        if ends_doubt {
            self.is_doubted = false;
        }
        let has_diverged = ends_doubt && self.attr.map(state) != Some(state(attr));
        let known_version = self.attr.map(|known| known.content_version);
        let newer = known_version.is_none_or(|known| attr.content_version > known);
        let older = !has_diverged && known_version.is_some_and(|known| attr.content_version < known);
        // The stamps cannot order overlapping requests, such as a `chmod` during write-back.
        let is_later = self.attr.is_some_and(|known| attr.ctime > known.ctime);
        // Under the same version, attributes that were requested before the cached ones arrived may be outdated. They
        // are accepted only with a later change time, or as the reply to a local change.
        let overlaps_cached = self.reply_stamp > request_stamp;
        let is_known_current = newer || is_local || is_later;
        if older || (overlaps_cached && !is_known_current) {
            return false;
        }
        // The cached content stays valid under the same version, and under the next if this client's change made it.
        let stays_valid = match known_version {
            Some(version) if !has_diverged => {
                let is_next = attr.content_version == version.wrapping_add(1);
                attr.content_version == version || (is_local && is_next)
            }
            _ => false,
        };
        if !stays_valid {
            self.invalidate_locations();
            self.cache_key += 1;
            self.layout = if attr.size == 0 { Layout::Inline(Bytes::new()) } else { Layout::Chunks };
            self.foreign |= known_version.is_some();
            self.others += 1;
        }
        if !is_local && stays_valid && self.attr.is_some_and(|known| known.size != attr.size) {
            // The size has changed without a new version: the masters have recovered the length of data that a writer
            // had not committed. The cached locations predate that.
            self.invalidate_locations();
        }
        // Pages that were current stay so through this client's own change.
        if is_local && stays_valid && self.pages() == known_version {
            self.pages = Some(PageVersion::new(attr.content_version));
        }
        self.attr = Some(attr);
        self.reply_stamp = reply_stamp;
        true
    }

    /// Records an open. Returns the state of the kernel's pages, and assumes that they are dropped unless they are
    /// valid.
    pub(crate) fn opened(&mut self, remembered: Option<u64>) -> Pages {
        let current = self.attr.map(|attr| attr.content_version);
        let before = self.pages().or(remembered);
        self.pages = current.map(PageVersion::new);
        match before {
            None => Pages::Unknown,
            Some(_) if before == current => Pages::Right,
            Some(_) => Pages::Old,
        }
    }

    pub(crate) fn pages(&self) -> Option<u64> {
        self.pages.map(|pages| pages.version)
    }

    /// Records that the content is stored inline.
    pub(crate) fn set_inline(&mut self, content: Bytes) {
        self.layout = Layout::Inline(content);
    }

    /// Applies a local write to the cached inline content, if no other client has changed it meanwhile.
    pub(crate) fn written_inline(&mut self, offset: usize, data: &[u8]) {
        let Layout::Inline(before) = &self.layout else { return };
        let end = offset + data.len();
        let mut content = BytesMut::zeroed(before.len().max(end));
        content[..before.len()].copy_from_slice(before);
        content[offset..end].copy_from_slice(data);
        self.layout = Layout::Inline(content.freeze());
        debug_assert!(end as u64 <= INLINE_MAX, "exceeds the inline size limit");
    }

    /// Whether another client has changed the content since the last call.
    pub(crate) fn take_foreign(&mut self) -> bool {
        std::mem::take(&mut self.foreign)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{FileKind, InodeId, TimeNs};

    use super::*;

    #[test]
    fn version_of_a_lost_session_neither_hides_older_content_nor_vouches_for_other() {
        let attr = |version, ctime| {
            Attributes::new(InodeId::from_raw(7), FileKind::File)
                .with(|attr| (attr.content_version, attr.ctime) = (version, TimeNs::from_raw(ctime)))
        };
        for (restored, is_changed) in [(attr(3, 30), true), (attr(5, 90), true), (attr(5, 50), false)] {
            let mut content = Content::new(0);
            content.apply_attr(attr(5, 50), 1, 2, false);
            content.opened(None);
            content.doubt();
            assert!(content.apply_attr(restored, 3, 4, false));
            assert_eq!((content.take_foreign(), content.opened(None)), (is_changed, Pages::Unknown));
            assert!(!content.apply_attr(attr(2, 20), 5, 6, false), "the doubt has ended");
        }
    }
}
