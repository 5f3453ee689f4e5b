//! Finds clients whose machines have a wrong clock or a dangerous setting.

use super::Finding;
use crate::schema::{ChunkHealthReply, ClientMachine, MountHazard};

/// Returns what is wrong with a mount, as the rest of a sentence about it, and the remedy.
#[doc(hidden)]
#[must_use]
pub fn describe_hazard(hazard: MountHazard) -> (&'static str, &'static str) {
    match hazard {
        MountHazard::ExportWithoutOption => (
            "is exported by NFS without the option `reexport`, so NFS clients may read old data, share a lock or lose names",
            "Stop the NFS server, and mount again with `-o reexport`.",
        ),
        MountHazard::ExportWithDelegations => (
            "is exported by NFS with delegations, so NFS clients may read old data or share a lock",
            "Run `sysctl fs.leases-enable=0` on its machine, and restart the NFS server.",
        ),
        MountHazard::RequestTimeout => (
            "has a FUSE request timeout, so a long outage or wait for a lock aborts it and loses its dirty pages",
            "Set fs.fuse.default_request_timeout and fs.fuse.max_request_timeout to 0 on its machine, and mount again.",
        ),
        MountHazard::StaleSecret => (
            "cannot renew the certificates in its Kubernetes Secret, so the driver's pods cannot start once those expire",
            "Remove the cause that the log of the driver's controller names.",
        ),
        MountHazard::Unspecified => ("has a hazard that this release does not know", "Read the mount's log."),
    }
}

pub(super) fn findings(totals: &ChunkHealthReply) -> Vec<Finding> {
    totals.machines.iter().flat_map(|machine| clock(machine).into_iter().chain(hazards(machine))).collect()
}

fn clock(ClientMachine { client, clock_skew_s, .. }: &ClientMachine) -> Option<Finding> {
    let seconds = clock_skew_s.unsigned_abs();
    let way = if *clock_skew_s > 0 { "ahead of" } else { "behind" };
    let message = format!("the clock of client \"{client}\" is {seconds}s {way} the masters");
    (seconds > 0).then(|| Finding::warning("CLOCK_SKEW", message))
}

fn hazards(machine: &ClientMachine) -> impl Iterator<Item = Finding> {
    machine.hazards.iter().map(|number| {
        let hazard = MountHazard::try_from(*number).unwrap_or_default();
        let (problem, remedy) = describe_hazard(hazard);
        let (id, kind) = match hazard {
            MountHazard::StaleSecret => ("CERTIFICATE_EXPIRING", "client"),
            _ => ("MOUNT_UNSAFE", "mount"),
        };
        let message = format!("{kind} \"{}\" {problem}", machine.client);
        Finding { action: remedy.into(), ..Finding::warning(id, message) }
    })
}
