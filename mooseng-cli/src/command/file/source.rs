//! Reads attributes and directories: on a mount, or from the file system root with the client library.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mooseng_client::FileSystem;
use mooseng_client::filesystem::Credentials;
use mooseng_types::InodeId;

use super::objects::{Object, Stat};
use crate::admin::{ClientSetup, Masters};
use crate::{Target, output};

/// The limit of one call of the library. It outlasts an election, and the session of a dead client.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Where objects are read.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Source<'a> {
    Mount,
    Library(&'a FileSystem),
}

/// Connects as a client, because an administrator cannot look up files or list directories.
pub(super) fn connect(target: &Target, masters: &Masters) -> Result<FileSystem> {
    let ClientSetup { config, mut settings } = ClientSetup::of(target, None)?;
    let name = format!("{}:mooseng-{}", mooseng_env::host::name(), std::process::id());
    // A user's own configuration may name another cluster, whose inode numbers must not reach these masters.
    settings.retain(|(key, _)| key != "masters");
    settings.extend([("name".into(), name), ("masters".into(), masters.addresses.join(","))]);
    settings.extend(
        [("mirrors", "false"), ("consistency", "strong")].map(|(key, value)| (key.into(), value.into())),
    );
    let mut files = FileSystem::connect_overriding(config.as_deref(), &settings)
        .context("without a mount, this needs a machine that has joined the cluster, or --data")?
        .with_timeout(CALL_TIMEOUT);
    require_whole(files.metadata("/")?.inode.raw())?;
    if masters.is_administrator() {
        files = files.with_credentials(Credentials::new(0, 0));
    }
    Ok(files)
}

/// Fails unless a client's root directory is that of the file system. In a client that is confined to an export, a path
/// from the file system root would name another object.
pub(in crate::command) fn require_whole(root: u64) -> Result<()> {
    ensure!(
        root == InodeId::ROOT.raw(),
        "this machine's client is confined to an export: give a path on a mount"
    );
    Ok(())
}

impl Source<'_> {
    /// Follows no final symbolic link.
    pub(crate) fn object(self, path: PathBuf) -> Result<Object> {
        let stat = match self {
            Self::Mount => fs::symlink_metadata(&path).map(Stat::Mount),
            Self::Library(files) => files.symlink_metadata(&path).map(Stat::Library),
        };
        Ok(Object { stat: stat.with_context(|| output::path(&path))?, path })
    }

    /// Passes the path of each entry to `visit`.
    pub(crate) fn list(self, directory: &Path, mut visit: impl FnMut(PathBuf) -> Result<()>) -> Result<()> {
        let shown = || output::path(directory);
        match self {
            Self::Mount => fs::read_dir(directory)
                .with_context(shown)?
                .try_for_each(|entry| visit(entry.with_context(shown)?.path())),
            Self::Library(files) => (files.read_dir(directory).with_context(shown)?)
                .try_for_each(|entry| visit(entry.with_context(shown)?.path().to_owned())),
        }
    }
}
