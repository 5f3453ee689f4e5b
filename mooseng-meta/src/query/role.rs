//! Queries on the progress of a promotion or a failback.

use mooseng_types::{CellId, TimeNs};

use crate::codec::v1::row::Number;
use crate::key;
use crate::role::Failback;
use crate::tables::Cells;

impl Cells<'_> {
    /// Returns each subscriber with the number of its base snapshot.
    #[must_use]
    pub fn subscriber_bases(self) -> Vec<(CellId, u64)> {
        let subscribers = self.tables.rows.snapshots().subscribers.iter();
        subscribers.filter_map(|(cell, subscriber)| Some((*cell, subscriber.base?.raw()))).collect()
    }

    /// Returns when the cell last handed over to a mirror.
    #[must_use]
    pub fn handed_over_at(self) -> Option<TimeNs> {
        self.tables.row(key::HANDED_OVER).map(|Number(time)| TimeNs::from_raw(time.cast_signed()))
    }

    /// Returns the progress of the failback that is under way.
    #[must_use]
    pub fn failback(self) -> Option<Failback> {
        self.tables.row(key::FAILBACK)
    }

    /// Whether a failback has left a directory that no other cell has.
    #[must_use]
    pub fn has_local_files(self) -> bool {
        !self.tables.rows.collect(key::install::LOCAL, &[], 1, |_, _| ()).is_empty()
    }
}
