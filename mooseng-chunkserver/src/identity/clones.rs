//! Keeps a server that the leader has refused as a clone from starting again. It would otherwise take the place of its
//! original, with outdated copies, as soon as that restarts.

use std::path::Path;

use mooseng_env::Disk;

use crate::error::StartError;

/// The file in the server's own directory that holds the leader's reason.
const REFUSAL_FILE: &str = "refused-as-clone";

fn error(data: &Path, reason: &str) -> StartError {
    StartError::named(format!(
        "the masters have refused this server as a clone: {}. To make it a new server, check that `mooseng health` \
         reports no missing chunk, and then empty {} and its disks. If it must replace the other, stop that one for good and remove {}",
        reason.trim(),
        data.display(),
        data.join(REFUSAL_FILE).display()
    ))
}

/// Records the refusal, and returns the error with which the server ends.
pub(crate) fn record(disk: &dyn Disk, data: &Path, reason: &str) -> StartError {
    if let Err(error) = disk.write_whole(&data.join(REFUSAL_FILE), format!("{reason}\n").as_bytes()) {
        tracing::error!(%error, "failed to record that this server is a clone; do not start it again");
    }
    error(data, reason)
}

/// Fails if the server has been refused.
pub(crate) fn check(disk: &dyn Disk, data: &Path) -> Result<(), StartError> {
    let reason = disk.read_whole(&data.join(REFUSAL_FILE)).ok();
    match reason {
        Some(reason) => Err(error(data, &String::from_utf8_lossy(&reason))),
        None => Ok(()),
    }
}
