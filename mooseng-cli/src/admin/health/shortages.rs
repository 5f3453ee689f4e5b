//! Explains why disks count as full although they have free bytes. The masters know only that they are full.

use mooseng_protocol::health::{Finding, Severity};
use mooseng_protocol::{pb, schema};

use crate::admin::{Masters, in_parallel, probe_server};

/// The servers that are asked, all at once. The disks of further ones are reported without a cause.
const SERVERS_MAX: usize = 64;

/// Asks the servers that have full disks for the cause, and returns a finding for each disk that has one. That disk's
/// `full` flag in `servers` is cleared, so that the caller does not report it twice. The disks of a server that does
/// not reply keep their flags.
pub(super) fn explain(masters: &Masters, servers: &mut [pb::ServerStatus]) -> Vec<Finding> {
    let mut full: Vec<&mut pb::ServerStatus> = servers
        .iter_mut()
        .filter(|server| server.state == "up" && server.disk_problems.iter().any(|problem| problem.full))
        .take(SERVERS_MAX)
        .collect();
    let addresses: Vec<String> = full.iter().map(|server| server.address.clone()).collect();
    let replies = in_parallel(&addresses, |address| probe_server(masters, address));
    let mut findings = Vec::new();
    for (server, reply) in full.iter_mut().zip(replies) {
        if let Ok(reply) = reply {
            findings.extend(take_findings(server, &reply.health));
        }
    }
    findings
}

fn take_findings(server: &mut pb::ServerStatus, disks: &[schema::DiskHealth]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for problem in server.disk_problems.iter_mut().filter(|problem| problem.full) {
        let disk = disks.iter().find(|disk| disk.path == problem.path);
        let (cause, remedy) = match disk.map(schema::DiskHealth::shortage) {
            Some(schema::DiskShortage::Inodes) => (
                "it has no free inodes",
                "Delete files on that file system, or drain the disk and format it with more inodes.",
            ),
            Some(schema::DiskShortage::Refused) => (
                "its file system refuses new data, although it reports free space",
                "Check that file system's quotas, and its space for metadata. Raise the limit, or delete files.",
            ),
            Some(schema::DiskShortage::None) | None => continue,
        };
        problem.full = false;
        findings.push(Finding {
            id: "DISK_FULL".into(),
            severity: Severity::Warning,
            message: format!("disk {} of {} counts as full: {cause}", problem.path, server.name),
            action: remedy.into(),
            command: "mooseng disk list".into(),
        });
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_with_a_cause_loses_its_plain_finding() {
        let full = |path: &str| pb::DiskProblem { path: path.into(), full: true, ..Default::default() };
        let disk_problems = vec![full("/a"), full("/b")];
        let mut server = pb::ServerStatus { name: "cs1".into(), disk_problems, ..Default::default() };
        let shortage = schema::DiskShortage::Inodes.into();
        let exhausted = schema::DiskHealth { path: "/b".into(), shortage, ..Default::default() };
        let findings = take_findings(&mut server, &[exhausted]);
        assert_eq!(findings.len(), 1);
        assert_eq!(findings[0].message, "disk /b of cs1 counts as full: it has no free inodes");
        assert!(server.disk_problems[0].full && !server.disk_problems[1].full);
    }
}
