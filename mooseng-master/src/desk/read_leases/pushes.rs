//! Whether a change of names is pushed to the holders of the directory's read lease, or ends that lease. Pure.
//!
//! After a push they keep all other names, but the next change has to wait for them again. So a busy directory is recalled.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{FileName, InodeId};

/// Names of one directory that are pushed within [`WINDOW`].
const NAMES_MAX: usize = 16;
const WINDOW: Duration = Duration::from_secs(1);
/// With more holders, each change would wait for too many.
const HOLDERS_MAX: usize = 8;

/// The names that have changed in the present window, counted by directory.
#[derive(Debug, Default)]
pub(super) struct Pushes {
    counts: BTreeMap<InodeId, usize>,
    until: Duration,
}

impl Pushes {
    /// Those of the `changed` names that are pushed to so many holders of an object; none if it is recalled.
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
