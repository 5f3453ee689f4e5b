//! Removes a tree on a mount with a job of the masters.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use anyhow::Result;
use mooseng_protocol::schema;

use crate::directory::split;
use crate::error::Error;
use crate::job::{self, Job, Route};
use crate::observer::Observer;

/// Removes a file or a tree like `rm -r`, and returns the number of its objects. They go to the trash if their class has one.
///
/// It goes on past objects that the caller may not remove, and then fails.
pub fn remove_tree(path: &Path, observer: &dyn Observer) -> Result<u64, Error> {
    run(path, schema::RemoveScope::All, observer).and_then(|status| job::require_all(&status)).map_err(Error)
}

pub(crate) fn run(
    path: &Path,
    scope: schema::RemoveScope,
    observer: &dyn Observer,
) -> Result<schema::TreeJobReply> {
    let (parent, name) = split(path)?;
    parent.flush_mount()?;
    Job::new(Route::Mount { source: &parent, directory: &parent }, job::removal(name.as_bytes(), scope))
        .run(observer)
}
