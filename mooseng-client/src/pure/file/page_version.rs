//! The content version of the pages that the kernel caches for a file. Pure.
//!
//! To *follow* another client's commit is to invalidate only the ranges that it has written. The kernel keeps the other
//! pages, which then have the new version.

/// After this many commits without an open or a read request, the pages are not worth delaying the writer for.
const UNUSED_MAX: u32 = 64;

/// The content version that the kernel's pages of a file have once its queued invalidations are done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PageVersion {
    pub(crate) version: u64,
    /// The commits since the pages were last known to be used.
    pub(crate) unused: u32,
}

/// Which pages a commit invalidates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outdated {
    /// Those that it has written.
    Written,
    /// All, because they have missed an earlier change.
    All,
}

impl PageVersion {
    pub(crate) fn new(version: u64) -> Self {
        Self { version, unused: 0 }
    }

    /// Follows the commit that has produced `version`. Returns `None` if the client should stop following.
    pub(crate) fn follow(&mut self, version: u64) -> Option<Outdated> {
        let outdated =
            if version <= self.version.saturating_add(1) { Outdated::Written } else { Outdated::All };
        if self.unused >= UNUSED_MAX {
            return None;
        }
        *self = Self { version: self.version.max(version), unused: self.unused + 1 };
        Some(outdated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_survive_only_an_unbroken_series_of_commits() {
        let mut pages = PageVersion::new(1);
        let kept = [2, 3, 5, 6, 6, 7].map(|version| pages.follow(version) == Some(Outdated::Written));
        assert_eq!(kept, [true, true, false, true, true, true]);
        assert_eq!((8..200).filter_map(|version| pages.follow(version)).count(), UNUSED_MAX as usize - 6);
        assert_eq!(pages.version, 65, "commits that were not followed leave the pages old");
    }
}
