//! Handles a read that finds the store damaged: a file marks the store, and the process restarts without it.
//!
//! Reads have no way to return an error, and must not return a guess. The command that made the read may be half
//! applied, so the state in memory cannot be kept either.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use mooseng_env::restart;
use mooseng_meta::MetaStore as _;
use mooseng_types::CellId;
use rustix::io::Errno;

use super::FjallStore;

/// A store that is too damaged to be opened.
#[derive(Debug, thiserror::Error)]
#[error(
    "the metadata store {} is damaged ({why}); nothing was deleted. If other masters hold {cell}, list them in `peers`, or replace this master. Otherwise restore a backup; to copy the intact files first, remove {} if it exists, and start again (docs/masters.md)",
    dir.display(),
    marker(dir).display()
)]
pub(crate) struct DamagedStore {
    pub(crate) cell: CellId,
    pub(crate) dir: PathBuf,
    pub(crate) why: String,
}

/// Returns the path of the file that keeps the store in `dir` from being opened.
fn marker(dir: &Path) -> PathBuf {
    dir.join("damaged")
}

/// Returns why the store in `dir` was marked, if it was.
pub(crate) fn marked(dir: &Path) -> Option<String> {
    fs::read(marker(dir)).ok().map(|why| String::from_utf8_lossy(&why).into_owned())
}

pub(super) fn io_cause(error: &fjall::Error) -> Option<&io::Error> {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => Some(error),
        _ => None,
    }
}

/// Whether a read failed because of the stored bytes, and not because of limits, permissions or the release.
pub(crate) fn is_damage(error: &fjall::Error) -> bool {
    let Some(error) = io_cause(error) else {
        return !matches!(
            error,
            fjall::Error::Locked | fjall::Error::Poisoned | fjall::Error::InvalidVersion(Some(_))
        );
    };
    matches!(
        error.kind(),
        ErrorKind::UnexpectedEof | ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::NotFound
    ) || matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN))
}

/// Returns the value of a successful access to the store in `dir`. On an error the process ends: it restarts without
/// the store if that is damaged, and otherwise aborts.
pub(super) fn stop_on<T>(dir: &Path, result: Result<T, fjall::Error>) -> T {
    result.unwrap_or_else(|error| {
        if is_damage(&error) {
            restart_without(dir, &error.to_string());
        }
        abort(&error)
    })
}

pub(super) fn abort(error: &fjall::Error) -> ! {
    tracing::error!(%error, "the metadata store cannot be used; stopping. Check the disk; see docs/masters.md to replace this master");
    std::process::abort()
}

/// Restarts without the open store that holds an undecodable row: the one with this key and, if it is given, this
/// value. Returns if no store holds the row.
pub(crate) fn on_undecodable_row(key: &[u8], value: Option<&[u8]>, why: &str) {
    for store in FjallStore::open_below(Path::new("")) {
        if store.get(key).is_some_and(|stored| value.is_none_or(|value| stored == value)) {
            restart_without(&store.dir, why);
        }
    }
}

/// Marks the store in `dir` as damaged and restarts the process. Returns only if this process is no daemon, or if the
/// marker cannot be created.
fn restart_without(dir: &Path, why: &str) {
    if restart::is_enabled()
        && let Ok(mut file) = File::create(marker(dir))
    {
        // The marker's existence is enough, so a failure to write the reason, as on a full disk, is ignored. The marker
        // is not synced: if a power cut loses it, the damage is found again.
        drop(file.write_all(why.as_bytes()));
        tracing::error!(dir = %dir.display(), why, "the metadata store is damaged; restarting without it");
        restart::immediately();
    }
}
