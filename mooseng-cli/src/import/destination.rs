//! Finds the destination, and connects to its cluster.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, ensure};
use mooseng_client::FileSystem;
use mooseng_client::filesystem::{FileKind, Metadata};
use xxhash_rust::xxh3::xxh3_64;

use super::ImportArgs;
use super::state::{as_bytes, as_path};
use crate::admin::{self, Cells};
use crate::command::mount::start::is_for_administrator;
use crate::{Target, layout, output};

pub(super) struct Destination {
    cluster: FileSystem,
    /// From the client's root, which may be that of an export.
    path: PathBuf,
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

/// Returns the path from the file system root.
pub(super) fn resolve(target: &Target, typed: &Path) -> Result<PathBuf> {
    if admin::is_on_mount(&std::path::absolute(typed)?) {
        let found = Cells::open(target).and_then(|cells| admin::from_root(&cells, typed));
        return Ok(as_path(
            &found.context("cannot locate the mount; give the destination from the file system root")?,
        )
        .into());
    }
    ensure!(
        typed.is_absolute(),
        "{} is not on a MooseNG mount: give a path on one, or from the file system root",
        output::path(typed)
    );
    Ok(typed.components().collect())
}

fn connect(target: &Target, mut config: Option<&Path>, state: &Path) -> Result<FileSystem> {
    let name = format!("{}:import-{:016x}", mooseng_env::host::name(), xxh3_64(as_bytes(state)));
    let mut keys = vec![
        ("name", name.clone()),
        ("mirrors", "false".into()),
        ("consistency", "strong".into()),
        ("acl", "true".into()),
        ("fsync", "disk".into()),
        ("read_ahead_bytes", "16MiB".into()),
    ];
    if !target.master.is_empty() {
        keys.push(("masters", target.master.join(",")));
    } else if let Some(data) = target.data.as_ref().filter(|_| config.is_none()) {
        keys.push(("masters", admin::known_masters(target)?.join(",")));
        keys.push(("client_key_file", data.join(layout::CLIENT_KEY).display().to_string()));
        config = Some(Path::new("/dev/null"));
    }
    keys.extend(
        target
            .cert_file
            .iter()
            .filter(|it| !is_for_administrator(it))
            .map(|it| ("certificate_file", it.display().to_string())),
    );
    let keys: Vec<_> = keys.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
    FileSystem::connect_as_instance(name, config, &keys)
        .context("cannot connect as a client; --config names the configuration of a mount")
}

/// Whether a local path leads to this object of the cluster.
fn is_same(local: &Path, object: &Metadata) -> bool {
    admin::is_on_mount(local)
        && local.metadata().is_ok_and(|it| {
            it.ino() == object.inode.raw() && it.created().ok().is_none_or(|born| born == object.created())
        })
}

impl Destination {
    /// Connects, and creates the directory unless this is a dry run.
    pub(super) fn open(
        target: &Target,
        args: &ImportArgs,
        source: &Path,
        path: PathBuf,
        state: &Path,
    ) -> Result<Self> {
        let (cluster, shown) = (connect(target, args.config.as_deref(), state)?, || {
            format!("{} in the cluster", output::path(&path))
        });
        let found = if_found(cluster.metadata(&path)).with_context(shown)?;
        let above = path
            .ancestors()
            .skip(usize::from(found.is_none()))
            .map(|it| cluster.metadata(it))
            .collect::<io::Result<Vec<_>>>()
            .with_context(|| format!("the parent of {}", shown()))?;
        let typed = std::path::absolute(&args.destination)?;
        let is_reached = |it: &Metadata| typed.ancestors().take(2).any(|local| is_same(local, it));
        ensure!(
            !admin::is_on_mount(&typed) || above.first().is_some_and(is_reached),
            "{} is a mount of another cluster or export: select that with --config",
            output::path(&typed)
        );
        let overlaps = above.iter().any(|it| is_same(source, it))
            || found.is_some_and(|it| source.ancestors().any(|local| is_same(local, &it)));
        ensure!(!overlaps, "the source and the destination overlap");
        if found.is_none() && !args.dry_run {
            cluster.create_node(&path, FileKind::Directory, 0o700, 0).with_context(shown)?;
        }
        let tree = (found.is_some() || !args.dry_run)
            .then(|| cluster.with_root(&path))
            .transpose()
            .with_context(shown)?;
        Ok(Self { cluster, tree: tree.map(|it| it.no_follow()), path, root: OnceLock::new() })
    }

    /// Returns the path for administrative calls.
    pub(super) fn full_path(&self, cells: &Cells) -> Result<PathBuf> {
        let root = match self.root.get() {
            Some(root) => root,
            None => cells
                .path_of(self.cluster.metadata("/")?.inode.raw())
                .map(|it| self.root.get_or_init(|| it))?,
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
        Ok(self
            .cluster
            .stats(self.path.parent().filter(|_| self.tree.is_none()).unwrap_or(&self.path))?
            .free_bytes)
    }

    pub(super) fn close(&self) -> Result<()> {
        Ok(self.cluster.clone().close()?)
    }
}
