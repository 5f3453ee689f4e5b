//! Writes a node's files atomically and durably, with modes that do not depend on the umask.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{self as unix, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::Context as _;

use crate::output;

/// The owner of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Owner {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// Creates a file. Fails if the name is taken.
pub(super) fn create(path: &Path, text: &str, mode: u32, owner: Option<Owner>) -> anyhow::Result<()> {
    // Unlike a rename, a link never replaces its target.
    let publish = |from: &Path| fs::hard_link(from, path).and_then(|()| fs::remove_file(from));
    write(path, text.as_bytes(), mode, owner, publish)
        .with_context(|| format!("write {}", output::path(path)))
}

/// Replaces the content of a file, and keeps its mode, owner and encoding.
pub(crate) fn replace(path: &Path, text: &str) -> anyhow::Result<()> {
    let replace = || {
        let path = path.canonicalize()?;
        let old = fs::metadata(&path)?;
        let owner = Owner { uid: old.uid(), gid: old.gid() };
        let bytes = mooseng_env::text::encode_like(&fs::read(&path)?, text);
        write(&path, &bytes, old.mode() & 0o777, Some(owner), |from| fs::rename(from, &path))
    };
    replace().with_context(|| format!("write {}", output::path(path)))
}

/// Writes and syncs a temporary file, which `publish` then gives the name `path`.
fn write(
    path: &Path,
    bytes: &[u8],
    mode: u32,
    owner: Option<Owner>,
    publish: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let temporary = path.with_added_extension("tmp");
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(bytes)?;
    own(&file, mode, owner)?;
    publish(&temporary)?;
    sync_parent(path)
}

/// Creates a directory unless it exists. Missing parents are readable by all users.
pub(super) fn create_dir(path: &Path, mode: u32, owner: Option<Owner>) -> anyhow::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        create_dir(parent, 0o755, None)?;
    }
    let created = fs::create_dir(path).and_then(|()| own(&File::open(path)?, mode, owner));
    created.and_then(|()| sync_parent(path)).with_context(|| format!("create {}", output::path(path)))
}

/// Creates a directory that only its owner can enter, or makes an existing one so.
pub(super) fn private_dir(path: &Path, owner: Option<Owner>) -> anyhow::Result<()> {
    create_dir(path, 0o700, owner)?;
    let changed = File::open(path).and_then(|dir| own(&dir, 0o700, owner));
    changed.with_context(|| format!("set the owner and mode of {}", output::path(path)))
}

/// Sets the owner and the mode of a file, and syncs it.
fn own(file: &File, mode: u32, owner: Option<Owner>) -> io::Result<()> {
    if let Some(Owner { uid, gid }) = owner {
        unix::fchown(file, Some(uid), Some(gid))?;
    }
    file.set_permissions(Permissions::from_mode(mode))?;
    file.sync_all()
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}
