//! A mount of the whole file system that only this process sees.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use mooseng_client::UnmountMode;

use super::start::{Request, select_cluster};
use crate::Target;
use crate::command::file::source::require_whole;
use crate::exit::Exit;

/// What a command may do on its mount.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Access {
    ReadOnly,
    ReadWrite,
}

/// The mount is detached as soon as it exists, so its daemon exits with this process, however that ends.
#[derive(Debug)]
pub(crate) struct PrivateMount(File);

impl PrivateMount {
    pub(crate) fn start(target: &Target, access: Access) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut source = ":/".to_owned();
        // Dropping a `TempDir` would delete everything below it, which would be the cluster's files if it were still
        // mounted. `remove_dir` below removes only an empty directory.
        let point = directory.keep();
        let mounted = select_cluster(target, &mut source).and_then(|mut options| {
            let mode = match access {
                Access::ReadOnly => "ro",
                Access::ReadWrite => "rw",
            };
            options.push(format!("{mode},mirrors=false,consistency=strong,log_file=/dev/null"));
            Request { source: &source, mount_point: &point, options: &options }.start_daemon("--detach")?;
            // This descriptor keeps the mount usable after the lazy unmount. Its error is checked only afterwards, so
            // that a failure leaves nothing mounted.
            let root = File::open(&point);
            mooseng_client::unmount_unsynced(&point, UnmountMode { lazy: true, force: false })?;
            Ok(root?)
        });
        drop(std::fs::remove_dir(&point));
        let root = mounted.context("a path from the file system root needs a temporary mount")?;
        require_whole(root.metadata()?.ino())?;
        Ok(Self(root))
    }

    /// Calls `work` with the local form of a path from the file system root. Its error shows the original form.
    pub(crate) fn at<T>(&self, path: &Path, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let root = format!("/proc/self/fd/{}", self.0.as_raw_fd());
        work(&PathBuf::from(&root).join(path.strip_prefix("/")?))
            .map_err(|error| Exit::of(&error).error(anyhow!(format!("{error:#}").replace(&root, ""))))
    }
}
