//! Watches for settings of this machine that endanger a mount's users, and reports them to the log and to the masters.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use anyhow::Context as _;
use mooseng_env::{Threads, mount_table};

use super::place::Place;
use crate::Namespace;
use crate::runtime::hazards::Hazard;

const INTERVAL: Duration = Duration::from_secs(5);
/// With file leases, the NFS server grants delegations that no other mount can recall.
const FILE_LEASES: &str = "/proc/sys/fs/leases-enable";
const REQUEST_TIMEOUTS: [&str; 2] =
    ["/proc/sys/fs/fuse/default_request_timeout", "/proc/sys/fs/fuse/max_request_timeout"];
/// The exports of `exportfs(8)`, and those that the kernel's NFS server has used.
const EXPORT_TABLES: [&str; 2] = ["/var/lib/nfs/etab", "/proc/fs/nfs/exports"];

/// Whether a setting of the kernel exists and is not 0.
fn is_set(setting: &str) -> bool {
    fs::read_to_string(setting).is_ok_and(|value| value.trim() != "0")
}

pub(super) fn disable_file_leases() -> anyhow::Result<()> {
    if is_set(FILE_LEASES) {
        fs::write(FILE_LEASES, "0").context(
            "`reexport` needs file leases off: run `sysctl fs.leases-enable=0` on the host as root",
        )?;
        tracing::info!("set fs.leases-enable to 0, so that the NFS server grants no delegations");
    }
    Ok(())
}

/// Watches until the result is dropped.
pub(super) fn watch(namespace: &Arc<Namespace>, place: &Place) -> io::Result<SyncSender<()>> {
    let (watching, ended) = sync_channel(0);
    let reported = Arc::clone(&namespace.resources().identity.hazards);
    let device = place.device.clone();
    let is_reexport = namespace.options().reexport;
    // The kernel applies these settings only when a mount connects, so they are read once here too.
    let has_timeout = REQUEST_TIMEOUTS.into_iter().any(is_set);
    Threads::default().spawn("hazards", move || {
        loop {
            let exported = device.as_deref().is_some_and(is_exported);
            let found = [
                (Hazard::RequestTimeout, has_timeout),
                (Hazard::ExportWithoutOption, exported && !is_reexport),
                (Hazard::ExportWithDelegations, exported && is_reexport && is_set(FILE_LEASES)),
            ];
            let found: Vec<Hazard> =
                found.into_iter().filter_map(|(hazard, applies)| applies.then_some(hazard)).collect();
            reported.set(&found);
            if ended.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    })?;
    Ok(watching)
}

/// Whether NFS exports a directory of the file system with this device, perhaps through a bind mount.
fn is_exported(device: &str) -> bool {
    let tables = EXPORT_TABLES.map(|table| fs::read(table).unwrap_or_default());
    let paths: Vec<PathBuf> = tables.iter().flat_map(|table| exported_paths(table)).collect();
    if paths.is_empty() {
        return false;
    }
    let mounts = mount_table::read().unwrap_or_default();
    // A path is on the mount with the longest mount point above it.
    paths.iter().any(|path| {
        let above = mounts.iter().filter(|mount| path.starts_with(&mount.point));
        above.max_by_key(|mount| mount.point.as_os_str().len()).is_some_and(|mount| mount.device == device)
    })
}

/// Each line begins with a path, escaped as in the mount table.
fn exported_paths(table: &[u8]) -> impl Iterator<Item = PathBuf> {
    let lines = table.split(|byte| *byte == b'\n').filter(|line| line.starts_with(b"/"));
    lines.filter_map(|line| line.split(u8::is_ascii_whitespace).next()).map(mount_table::unescape)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exported_paths_are_unescaped_and_comments_skipped() {
        let table =
            b"# Version 1.1\n# Path Client(Flags) # IPs\n/mnt/a\\040b\t*(rw,sync)\n/\t10.0.0.1(ro,v4root)\n";
        assert_eq!(exported_paths(table).collect::<Vec<_>>(), ["/mnt/a b", "/"].map(PathBuf::from));
    }
}
