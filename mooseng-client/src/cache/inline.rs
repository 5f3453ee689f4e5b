//! Small-file contents prefetched with their names, so that reading them needs no further request. Pure.
//!
//! Contents are requested only while programs read such files: each read earns a few credits, and each prefetched
//! content spends one. So `find` and `ls` transfer no content, and `grep -r` waits once per page of a directory.

use std::time::Duration;

use ahash::HashMap;
use mooseng_protocol::limits::CONTENTS_MAX;
use mooseng_types::{Attributes, CHUNK_SIZE, InodeId};

use crate::chunk::{Located, Opened};

/// Credits that one read earns.
const CREDITS_PER_READ: u32 = 8;
/// Maximum number of cached contents: 16 MiB at most.
const KEPT_MAX: usize = 4096;
/// How long they are kept.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// A file's attributes and inline content, or where its only chunk is.
pub(crate) type Content = (Opened<Attributes>, Vec<Located>);

/// Prefetched contents that have not been read yet.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    /// Each content with its expiry.
    kept: HashMap<InodeId, (Content, Duration)>,
    earned: u32,
}

impl Contents {
    /// Returns how many contents to request with the next reply.
    pub(crate) fn wanted(&self) -> u32 {
        if self.kept.len() < KEPT_MAX { self.earned } else { 0 }
    }

    /// Caches a prefetched content.
    pub(crate) fn keep(&mut self, content: Content, now: Duration) {
        self.earned = self.earned.saturating_sub(1);
        if self.kept.len() < KEPT_MAX {
            self.kept.insert(content.0.attr.inode, (content, now + KEPT_FOR));
        }
    }

    /// Takes the content for a read of a file with these attributes. It is returned only once: a second request means
    /// that its chunk has moved.
    pub(crate) fn take(&mut self, attr: &Attributes, now: Duration) -> Option<Content> {
        if attr.size <= CHUNK_SIZE {
            self.earned = (self.earned + CREDITS_PER_READ).min(CONTENTS_MAX);
        }
        let (content, until) = self.kept.remove(&attr.inode)?;
        (now < until && content.0.attr == *attr).then_some(content)
    }

    /// Drops expired contents.
    pub(crate) fn trim(&mut self, now: Duration) {
        self.kept.retain(|_, (_, until)| now < *until);
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{FileKind, NewObject, TimeNs};

    use super::*;

    #[test]
    fn prefetch_needs_readers_and_serves_unchanged_file_once() {
        let new = NewObject { kind: FileKind::File, mode: 0o644, uid: 0, gid: 0, rdev: 0, target_bytes: 0 };
        let attr = new.attributes(InodeId::from_raw(7), 0, 0, TimeNs::default()).with(|it| it.size = 3);
        let content = || (Opened { attr, inline: Some("one".into()) }, Vec::new());
        let (mut contents, now) = (Contents::default(), Duration::ZERO);
        assert_eq!(contents.wanted(), 0);
        assert!(contents.take(&attr, now).is_none());
        contents.keep(content(), now);
        assert_eq!(contents.wanted(), CREDITS_PER_READ - 1);
        assert!(contents.take(&attr, now).is_some() && contents.take(&attr, now).is_none());
        for (visible, when) in [(attr.with(|it| it.content_version = 1), now), (attr, KEPT_FOR)] {
            contents.keep(content(), now);
            assert!(contents.take(&visible, when).is_none());
        }
    }
}
