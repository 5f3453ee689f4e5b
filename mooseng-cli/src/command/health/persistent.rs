//! Finds the problems that `cluster status` also shows: those of regions, unfulfillable storage classes and overdue scrubs.

use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_types::FormatVersion;

use super::regions::region_findings;
use super::{Finding, Severity};
use crate::admin::{self, ClusterStatus, Masters, Server};

/// Queries the leader for the regions and the classes, and takes the rest from the status.
pub(in crate::command) fn persistent_findings(
    masters: &Masters,
    status: &ClusterStatus,
) -> anyhow::Result<Vec<Finding>> {
    let mut findings = region_findings(masters, status)?;
    if status.level >= u32::from(FormatVersion::CLASSES.raw()) {
        let reply = admin::call_leader(masters, &pb::ListClassesRequest::default())?;
        findings.extend(reply.classes.iter().flat_map(check_class));
    }
    let (now, _) = SystemClock::default().wall().timespec();
    let now = u64::try_from(now).unwrap_or(0);
    findings.extend(status.servers.iter().filter_map(|server| check_scrub(server, now)));
    Ok(findings)
}

/// Checks one class. Unused classes are ignored.
fn check_class(status: &pb::ClassStatus) -> Vec<Finding> {
    let name = status.class.as_ref().map_or("", |class| class.name.as_str());
    let missed = status.fits.iter().filter(|fit| !fit.is_met && status.objects != Some(0));
    let finding = |fit: &pb::ClassFit| Finding {
        id: "CLASS_UNFULFILLED".into(),
        severity: Severity::Warning,
        message: format!(
            "storage class {name}, {} ({}): {} of {} copies can be placed on a matching server; {} online servers match",
            fit.state, fit.goal, fit.placed, fit.copies, fit.matching
        ),
        action: format!("start or add servers with its labels, or change it: mooseng class show {name}"),
    };
    missed.map(finding).collect()
}

fn check_scrub(server: &Server, now_unix_s: u64) -> Option<Finding> {
    const DAY: u64 = 86_400;
    let scrub = server.scrub.filter(|scrub| server.state == "up" && scrub.is_overdue(now_unix_s))?;
    let days = scrub.age(now_unix_s)?.as_secs() / DAY;
    let message = if scrub.complete { "the last scrub pass ended" } else { "the first scrub pass began" };
    Some(Finding {
        id: "SCRUB_OVERDUE".into(),
        severity: Severity::Warning,
        message: format!(
            "{}: {message} {days} days ago; the scrub period is {} days",
            server.name,
            scrub.period_s / DAY
        ),
        action: format!(
            "if it was paused: mooseng scrub resume {}; otherwise its disk is too busy or too slow",
            server.name
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_class_is_not_reported() {
        let fit =
            |is_met| pb::ClassFit { state: "keep".into(), goal: "2A".into(), is_met, ..Default::default() };
        let class = pb::StorageClass { name: "gold".into(), ..Default::default() };
        let found = |objects, fits: &[bool]| {
            let fits = fits.iter().copied().map(fit).collect();
            check_class(&pb::ClassStatus { id: 4, class: Some(class.clone()), objects, fits }).len()
        };
        assert_eq!((found(Some(3), &[true, false]), found(None, &[false, false])), (1, 2));
        assert_eq!((found(Some(0), &[false]), found(Some(3), &[true])), (0, 0));
    }
}
