//! Replaces the state of a data directory with one that was prepared beside it. Nothing is deleted.

use std::io;
use std::path::{Path, PathBuf};

use mooseng_env::{Disk as _, FsDisk};

use super::{FORMAT_FILE, LOST_LOG, OUT_OF_SERVICE, move_aside_as, rename_if_there};

const INTERRUPTED: &str = "a restore was interrupted: repeat `mooseng backup restore`";

/// Moves the state of `staged` into `data`, which this process has locked. Returns where the earlier state went, if there
/// was any. No master starts from a directory in which this was interrupted.
pub(crate) fn replace(data: &Path, staged: &Path, certificate: &Path) -> io::Result<Option<PathBuf>> {
    // This creates the file `OUT_OF_SERVICE`, which is removed only once the new state is durable.
    super::take_out_of_service(data, INTERRUPTED)?;
    let aside = move_aside_as(data, "replaced-")?;
    for name in [LOST_LOG, FORMAT_FILE] {
        rename_if_there(&data.join(name), &aside.join(name))?;
    }
    // The master's certificate may have been revoked since the backup. It issues itself a new one.
    if certificate.starts_with(data) {
        rename_if_there(certificate, &aside.join(certificate.file_name().unwrap_or_default()))?;
    }
    for entry in std::fs::read_dir(staged)?.collect::<io::Result<Vec<_>>>()? {
        std::fs::rename(entry.path(), data.join(entry.file_name()))?;
    }
    std::fs::remove_dir(staged)?;
    FsDisk.sync_dir(data)?;
    std::fs::remove_file(data.join(OUT_OF_SERVICE))?;
    // Only an empty directory can be removed, so success means that there was no earlier state.
    let was_empty = std::fs::remove_dir(&aside).is_ok();
    FsDisk.sync_dir(data)?;
    Ok((!was_empty).then_some(aside))
}
