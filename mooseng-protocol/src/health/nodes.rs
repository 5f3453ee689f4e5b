//! Finds the problems of masters and chunkservers.

use mooseng_types::CHUNK_SIZE;

use super::{Finding, Severity};
use crate::pb;

/// A master that has lacked a committed entry for longer is lagging. Even a distant one needs less than a second.
const LAG_MAX_MS: u64 = 10_000;
/// The largest tolerated skew of a chunkserver's clock, as for masters.
const SKEW_MAX_MS: u64 = 1000;
const DAY_S: u64 = 86_400;

pub(super) fn masters(masters: &[pb::MasterStatus]) -> Vec<Finding> {
    let is_down = |master: &pb::MasterStatus| master.voter && master.role == "unreachable";
    let voters = masters.iter().filter(|master| master.voter).count();
    let reachable = voters - masters.iter().filter(|master| is_down(master)).count();
    // How many more voters may fail; `None` if the quorum is already lost.
    let spare = reachable.checked_sub(voters / 2 + 1);
    let mut found = Vec::new();
    if masters.is_empty() {
        let message = "no master leads, and those that reply have no usable metadata: start the others";
        found.push(Finding::new("NO_LEADER", Severity::Error, message.into()));
    } else if !masters.iter().any(|master| master.role == "leader") {
        let message = format!("no master leads; {reachable} of {voters} voters reply");
        found.push(Finding::new("NO_LEADER", Severity::Error, message));
    }
    for master in masters {
        let pb::MasterStatus { name, address, .. } = master;
        if is_down(master) {
            let quorum = spare.map_or("is lost".into(), |spare| format!("tolerates {spare} more failures"));
            let message = format!("{name} at {address} is unreachable; the quorum {quorum}");
            found.push(Finding::new(
                "MASTER_DOWN",
                Severity::error_if(matches!(spare, None | Some(0))),
                message,
            ));
        } else if master.lag_ms > LAG_MAX_MS {
            let message = format!("{name} is at least {}s behind the leader", master.lag_ms / 1000);
            found.push(Finding::warning("MASTER_LAGGING", message));
        } else if master.slow_log_ms > 0 {
            let message = format!("{name} takes {} ms to store a log entry", master.slow_log_ms);
            found.push(Finding::warning("MASTER_LAGGING", message));
        }
        found.extend(storage(master));
    }
    found
}

fn storage(master: &pb::MasterStatus) -> Vec<Finding> {
    let name = &master.name;
    let total = master.disk_total_bytes;
    let free = master.disk_free_bytes;
    let pb::StorageReport { damaged_cells, reserve_bytes, is_full } =
        master.storage.clone().unwrap_or_default();
    let mut severity = disk_severity(total, free);
    let mut message = match total {
        0 => format!("the metadata disk of {name} is short of space"),
        _ => format!("the metadata disk of {name} has {} of {} MiB free", free >> 20, total >> 20),
    };
    // A master reports its reserve, the free space that it needs, only while it is close to that. It then always gets a
    // finding: an error if it reports a full disk or `disk_severity` gives one, and otherwise a warning.
    if reserve_bytes > 0 {
        severity = Some(Severity::error_if(is_full || severity == Some(Severity::Error)));
        message = format!("{message}; its reserve is {} MiB", reserve_bytes >> 20);
    }
    let damaged = damaged_cells.iter().map(|cell| {
        let message = format!("the metadata store of cell {cell} on {name} is damaged");
        Finding::new("METADATA_DAMAGED", Severity::Error, message)
    });
    damaged.chain(severity.map(|severity| Finding::new("METADATA_DISK_FULL", severity, message))).collect()
}

/// Judges a metadata disk by both share and amount, so that neither a small nor a large disk warns without need. Free
/// space below both 10 % and 5 GiB is a warning, and below both 5 % and 512 MiB an error.
fn disk_severity(total_bytes: u64, free_bytes: u64) -> Option<Severity> {
    let is_error = free_bytes < (total_bytes / 20).min(512 << 20);
    (free_bytes < (total_bytes / 10).min(5 << 30)).then_some(Severity::error_if(is_error))
}

pub(super) fn server(server: &pb::ServerStatus, now_unix_s: u64) -> Vec<Finding> {
    let pb::ServerStatus { name, address, disks, disks_failed, clock_skew_ms, .. } = server;
    let mut found = Vec::new();
    let is_up = server.state == "up";
    if !is_up && server.mode() != pb::ServerMode::Maintenance {
        found
            .push(Finding::warning("SERVER_DOWN", format!("chunkserver {name} at {address} is unreachable")));
    }
    if *disks_failed > 0 {
        found.push(Finding::warning(
            "DISK_FAILED",
            format!("{disks_failed} of {disks} disks of {name} failed"),
        ));
    }
    found.extend(server.disk_problems.iter().flat_map(|problem| disk(name, problem)));
    if server.slow_link_ms > 0 {
        let message =
            format!("chunkserver {name} at {address} takes {} ms to answer its peers", server.slow_link_ms);
        found.push(Finding::warning("SERVER_SLOW", message));
    }
    if is_up && clock_skew_ms.unsigned_abs() > SKEW_MAX_MS {
        let seconds = clock_skew_ms.unsigned_abs() as f64 / 1e3;
        let way = if *clock_skew_ms > 0 { "ahead of" } else { "behind" };
        found.push(Finding::warning(
            "CLOCK_SKEW",
            format!("the clock of {name} is {seconds:.1}s {way} the masters"),
        ));
    }
    if let Some(scrub) =
        server.scrub.filter(|scrub| is_up && is_scrub_overdue(scrub.period_s, scrub.since_unix_s, now_unix_s))
    {
        let what = if scrub.complete { "the last scrub pass ended" } else { "the first scrub pass began" };
        let days = (now_unix_s - scrub.since_unix_s) / DAY_S;
        let period = scrub.period_s / DAY_S;
        let message = format!("{name}: {what} {days} days ago; the scrub period is {period} days");
        found.push(Finding::warning("SCRUB_OVERDUE", message));
    }
    found
}

fn disk(server: &str, problem: &pb::DiskProblem) -> impl Iterator<Item = Finding> {
    let pb::DiskProblem { path, full, slow_ms, skipped_containers: skipped } = problem;
    let problems = [
        full.then(|| ("DISK_FULL", "is full".to_owned())),
        (*slow_ms > 0).then(|| ("DISK_SLOW", format!("delays a synced write by {slow_ms} ms or more"))),
        (*skipped > 0)
            .then(|| ("CONTAINERS_SKIPPED", format!("has {skipped} containers that are not loaded"))),
    ];
    problems
        .into_iter()
        .flatten()
        .map(move |(id, what)| Finding::warning(id, format!("disk {path} of {server} {what}")))
}

/// Whether a chunkserver's disk counts as full. `free_bytes` excludes its reserve.
#[must_use]
pub fn is_disk_full(total_bytes: u64, free_bytes: u64) -> bool {
    free_bytes < (total_bytes / 100).min(CHUNK_SIZE)
}

/// Whether more than two periods have passed since the last pass ended, or since the first began.
#[must_use]
pub fn is_scrub_overdue(period_s: u64, since_unix_s: u64, now_unix_s: u64) -> bool {
    period_s > 0 && since_unix_s > 0 && now_unix_s.saturating_sub(since_unix_s) > period_s.saturating_mul(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_is_overdue_after_two_periods() {
        assert!(!is_scrub_overdue(100, 1000, 1200) && is_scrub_overdue(100, 1000, 1201));
        assert!(!is_scrub_overdue(0, 1000, 9999), "scrubbing is disabled");
        assert!(!is_scrub_overdue(100, 0, 9999), "none has begun");
        assert!(!is_scrub_overdue(100, 9999, 1000), "the server's clock was ahead");
    }

    #[test]
    fn metadata_disk_must_be_low_in_share_and_amount() {
        let judge = |total_mib: u64, free_mib: u64| disk_severity(total_mib << 20, free_mib << 20);
        let warning = Some(Severity::Warning);
        let error = Some(Severity::Error);
        assert_eq!([100, 99, 50, 49].map(|free| judge(1000, free)), [None, warning, warning, error]);
        assert_eq!([5120, 5119, 512, 511].map(|free| judge(1 << 20, free)), [None, warning, warning, error]);
        assert_eq!(judge(0, 0), None, "it is not reported");
    }

    #[test]
    fn lost_quorum_is_not_called_intact() {
        let voter = |role: &str| pb::MasterStatus { voter: true, role: role.into(), ..Default::default() };
        let last = |roles: [&str; 3]| masters(&roles.map(voter)).pop().unwrap().message;
        assert!(last(["leader", "follower", "unreachable"]).ends_with("tolerates 0 more failures"));
        assert!(last(["follower", "unreachable", "unreachable"]).ends_with("the quorum is lost"));
    }

    #[test]
    fn unknown_voters_are_not_counted_as_none() {
        assert!(masters(&[])[0].message.contains("no usable metadata"));
    }

    #[test]
    fn last_tolerated_master_failure_is_an_error() {
        let found = |roles: &[&str]| -> Vec<Severity> {
            let master =
                |role: &&str| pb::MasterStatus { role: (*role).into(), voter: true, ..Default::default() };
            masters(&roles.iter().map(master).collect::<Vec<_>>())
                .iter()
                .map(|finding| finding.severity)
                .collect()
        };
        assert_eq!(found(&["leader", "follower", "unreachable"]), [Severity::Error]);
        assert_eq!(
            found(&["leader", "follower", "follower", "follower", "unreachable"]),
            [Severity::Warning]
        );
    }
}
