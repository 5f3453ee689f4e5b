//! Keeps downloaded tools in `target/tools`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

/// Returns the directory `name`. `install` fills it, unless it has already done so for the same `contents`.
pub(crate) fn directory(
    root: &Path,
    name: &str,
    contents: &str,
    install: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let directory = root.join("target/tools").join(name);
    let record = directory.join("installed");
    if fs::read_to_string(&record).ok().as_deref() != Some(contents) {
        install(&directory)?;
        // The record comes last, so that an interrupted installation is repeated.
        fs::write(record, contents)?;
    }
    Ok(directory)
}
