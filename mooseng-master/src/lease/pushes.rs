//! Decides whether changed names are pushed to the holders of a directory's read lease, or the lease is recalled.
//!
//! After a push, holders keep all other names cached, but the next change must wait for them again. A busy directory is
//! therefore recalled.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{FileName, InodeId};

/// The maximum number of names of one directory that are pushed within [`WINDOW`].
const NAMES_MAX: usize = 16;
const WINDOW: Duration = Duration::from_secs(1);
/// The maximum number of holders for a push. With more, each change would wait for too many sessions.
const HOLDERS_MAX: usize = 8;

/// The number of names changed in the current window, by directory.
#[derive(Debug, Default)]
pub(super) struct Pushes {
    counts: BTreeMap<InodeId, usize>,
    until: Duration,
}

impl Pushes {
    /// Returns the `changed` names to push to this many holders of an object, or none if its lease is recalled.
    pub(super) fn names(
        &mut self,
        inode: InodeId,
        changed: &[(InodeId, FileName)],
        holders: usize,
        now: Duration,
    ) -> Vec<FileName> {
        if now >= self.until {
            *self = Self { counts: BTreeMap::new(), until: now + WINDOW };
        }
        let names = changed.iter().filter(|(directory, _)| *directory == inode);
        let count = self.counts.entry(inode).or_default();
        *count += names.clone().count();
        if *count > NAMES_MAX || holders > HOLDERS_MAX {
            return Vec::new();
        }
        names.map(|(_, name)| name.clone()).collect()
    }
}
