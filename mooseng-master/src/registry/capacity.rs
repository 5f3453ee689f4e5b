//! Sums the space of disks, counting a file system once however many disks or servers share it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Disk, KnownServer, Registry};

/// A silent server's space counts for this long, so that a restart does not make programs see a full file system.
pub(super) const RESTART_GRACE: Duration = Duration::from_secs(20);

impl Registry {
    /// Returns the total and the free bytes of the working disks of all live servers.
    #[must_use]
    pub fn capacity(&self, now: Duration) -> (u64, u64) {
        self.capacity_in("", now)
    }

    /// Like [`Registry::capacity`], for the servers of a region, or of all regions if it is empty.
    #[must_use]
    pub fn capacity_in(&self, region: &str, now: Duration) -> (u64, u64) {
        self.capacity_heard_since(region, now, now.saturating_sub(RESTART_GRACE))
    }

    /// Like [`Registry::capacity_in`], and includes the last reports of dead servers.
    pub(crate) fn last_known_capacity_in(&self, region: &str, now: Duration) -> (u64, u64) {
        self.capacity_heard_since(region, now, Duration::ZERO)
    }

    fn capacity_heard_since(&self, region: &str, now: Duration, since: Duration) -> (u64, u64) {
        sum(self
            .servers
            .values()
            .filter(|server| server.heard >= Some(since))
            .filter(|server| region.is_empty() || server.place.region == region)
            .flat_map(|server| server.disks.iter().map(move |disk| (server.is_up(now), disk))))
    }
}

impl KnownServer {
    /// Returns the total and the free bytes that these servers last reported for their working disks.
    pub(crate) fn space_of(servers: &[&Self]) -> (u64, u64) {
        sum(servers.iter().flat_map(|server| &server.disks).map(|disk| (true, disk)))
    }

    /// Returns the total and the free bytes of its working disks.
    #[must_use]
    pub fn capacity(&self) -> (u64, u64) {
        sum(self.disks.iter().map(|disk| (true, disk)))
    }
}

/// Sums disks, each with whether its report is current. Of those that share a file system, the one with the most free
/// space counts, because the others' reserves or modes only keep them from using it.
pub(super) fn sum<'a>(disks: impl Iterator<Item = (bool, &'a Disk)>) -> (u64, u64) {
    let mut volumes = BTreeMap::new();
    for (position, (is_current, disk)) in disks.enumerate().filter(|(_, (_, disk))| !disk.failed) {
        // Reports compare in this order, so a current one beats that of a silent server.
        let report = (is_current, disk.free_bytes, disk.total_bytes);
        // Volume 0 is an unknown file system. Such a disk shares it with no other, so its position makes its key
        // unique.
        let volume = (disk.volume, if disk.volume == 0 { position } else { 0 });
        let best = volumes.entry(volume).or_insert(report);
        *best = report.max(*best);
    }
    volumes.into_values().fold((0, 0), |(total, free), (_, more_free, more_total)| {
        (total.saturating_add(more_total), free.saturating_add(more_free))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_file_system_counts_once() {
        let disk = |volume, free_bytes| Disk { volume, total_bytes: 100, free_bytes, ..Disk::default() };
        let of = |disks: &[(bool, Disk)]| sum(disks.iter().map(|(is_current, disk)| (*is_current, disk)));
        assert_eq!(of(&[(true, disk(1, 40)), (true, disk(1, 41)), (true, disk(2, 5))]), (200, 46));
        assert_eq!(of(&[(true, disk(0, 40)), (true, disk(0, 40))]), (200, 80), "they are not identified");
        assert_eq!(of(&[(false, disk(1, 90)), (true, disk(1, 10))]), (100, 10), "the first is outdated");
        assert_eq!(of(&[(true, Disk { failed: true, ..disk(1, 90) }), (true, disk(1, 10))]), (100, 10));
    }
}
