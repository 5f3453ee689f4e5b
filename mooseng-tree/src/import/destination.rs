//! Finds the destination, and connects to its cluster.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, ensure};
use mooseng_admin::{Cluster, escape};
use mooseng_client::FileSystem;
use mooseng_client::filesystem::{FileKind, Metadata};
use xxhash_rust::xxh3::xxh3_64;

use super::Options;
use super::state::as_bytes;
use crate::mount::is_on_mount;

pub(super) struct Destination {
    cluster: FileSystem,
    /// From the client's root, which may be that of an export.
    path: PathBuf,
    /// The client's root, from that of the file system.
    root: OnceLock<PathBuf>,
    /// The view of the directory. In a dry run it may not exist.
    pub(super) tree: Option<FileSystem>,
}

/// Returns `None` for a missing object.
pub(super) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        other => other.map(Some),
    }
}

/// Connects as a client. Its name is the same in each pass, so that the masters end the session of a pass that was
/// killed.
fn connect(options: &Options, state: &Path) -> Result<FileSystem> {
    let name = format!("{}:import-{:016x}", mooseng_env::host::name(), xxh3_64(as_bytes(state)));
    let fixed = [
        ("name", name.clone()),
        ("mirrors", "false".into()),
        ("consistency", "strong".into()),
        ("acl", "true".into()),
        ("fsync", "disk".into()),
        ("read_ahead_bytes", "16MiB".into()),
    ];
    let mut keys = fixed.map(|(key, value)| (key.to_owned(), value)).to_vec();
    keys.extend_from_slice(&options.client_settings);
    FileSystem::connect_as_instance(name, options.client_config.as_deref(), &keys)
        .context("cannot connect as a client; --config names the configuration of a mount")
}

/// Whether a local path leads to this object of the cluster.
fn is_same(local: &Path, object: &Metadata) -> bool {
    is_on_mount(local)
        && local.metadata().is_ok_and(|stat| {
            stat.ino() == object.inode.raw()
                && stat.created().ok().is_none_or(|born| born == object.created())
        })
}

impl Destination {
    /// Connects, and creates the directory unless this is a dry run.
    pub(super) fn open(options: &Options, source: &Path, state: &Path) -> Result<Self> {
        let cluster = connect(options, state)?;
        let path = options.destination.clone();
        let shown = || format!("{} in the cluster", escape::path(&path));
        let found = if_found(cluster.metadata(&path)).with_context(shown)?;
        // The attributes of the destination, if it exists, and of each of its ancestors, nearest first.
        let above = path
            .ancestors()
            .skip(usize::from(found.is_none()))
            .map(|ancestor| cluster.metadata(ancestor))
            .collect::<io::Result<Vec<_>>>()
            .with_context(|| format!("the parent of {}", shown()))?;
        if let Some(mounted) = &options.mounted_destination {
            // If the directory is missing, its parent is compared.
            let is_reached =
                |object: &Metadata| mounted.ancestors().take(2).any(|local| is_same(local, object));
            ensure!(
                above.first().is_some_and(is_reached),
                "{} is a mount of another cluster or export: select that with --config",
                escape::path(mounted)
            );
        }
        // They overlap if the source is the destination or above it, or if the destination is above the source.
        let overlaps = above.iter().any(|ancestor| is_same(source, ancestor))
            || found.is_some_and(|directory| source.ancestors().any(|local| is_same(local, &directory)));
        ensure!(!overlaps, "the source and the destination overlap");
        if found.is_none() && !options.dry_run {
            cluster.create_node(&path, FileKind::Directory, 0o700, 0).with_context(shown)?;
        }
        let tree = (found.is_some() || !options.dry_run)
            .then(|| cluster.with_root(&path))
            .transpose()
            .with_context(shown)?;
        Ok(Self { cluster, tree: tree.map(|view| view.no_follow()), path, root: OnceLock::new() })
    }

    /// Returns the path for administrative calls.
    pub(super) fn full_path(&self, cells: &Cluster) -> Result<PathBuf> {
        let root = match self.root.get() {
            Some(root) => root,
            None => cells
                .path_of(self.cluster.metadata("/")?.inode.raw())
                .map(|path| self.root.get_or_init(|| path))?,
        };
        Ok(root.join(self.path.strip_prefix("/")?))
    }

    pub(super) fn tree(&self) -> Result<&FileSystem> {
        self.tree.as_ref().context("the destination does not exist")
    }

    /// Returns the attributes at a path in the tree, if they can be read.
    pub(super) fn find(&self, path: &Path) -> Option<Metadata> {
        self.tree.as_ref()?.metadata(path).ok()
    }

    /// Returns the free space, as `df` shows it.
    pub(super) fn available(&self) -> Result<u64> {
        let existing = match self.path.parent() {
            Some(parent) if self.tree.is_none() => parent,
            _ => &self.path,
        };
        Ok(self.cluster.stats(existing)?.free_bytes)
    }

    pub(super) fn close(&self) -> Result<()> {
        Ok(self.cluster.clone().close()?)
    }
}
