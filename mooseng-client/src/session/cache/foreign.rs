//! Invalidations for other clients' changes: of whole objects, or of some names in a directory whose read lease
//! continues.

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::InodeId;

use super::{Fact, Listed, MetaCache, Until};

/// An object that another client has changed.
#[derive(Clone, Copy, Debug)]
pub struct ForeignChange<'a> {
    /// The object.
    pub inode: InodeId,
    /// Only these names and the attributes have changed. `None` ends the read lease.
    pub names: Option<&'a [Bytes]>,
}

impl MetaCache {
    /// Invalidates the entries that the change affects.
    pub fn changed_elsewhere(
        &mut self,
        ForeignChange { inode, names }: ForeignChange<'_>,
        stamp: u64,
        now: Duration,
    ) {
        self.make_room();
        let object = self.objects.get_mut(&inode).filter(|object| object.leased.is_some());
        let Some((object, names)) = object.zip(names) else { return self.forget(inode, stamp, now) };
        self.changes.note(inode, stamp, now);
        (object.attr, object.delegated_until) = (None, Duration::ZERO);
        let directory = object.directory.get_or_insert_default();
        directory.in_order = None;
        if directory.listed != Listed::Whole {
            directory.listed = Listed::Unknown;
        }
        // Keep an entry for each name, so that a fully cached directory does not report it as absent.
        let unknown = Fact { value: None, asked: stamp, until: Until::NEVER };
        let was_known = |name: &&[u8]| directory.names.insert((*name).into(), unknown).is_some();
        let known: Vec<&[u8]> = names.iter().map(|name| &name[..]).filter(was_known).collect();
        self.facts += names.len() - known.len();
        let last_told = object.subleased;
        if !last_told.is_zero() {
            self.end_at_once(inode, known, last_told);
        }
    }
}
