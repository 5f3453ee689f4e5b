//! Maps a key to a name in a bucket, and creates and prunes the directories above it.

use std::io::{self, ErrorKind};

use mooseng_client::FileSystem;
use mooseng_client::filesystem::{Credentials, FileKind, InodeFlags, XattrMode};
use mooseng_types::NAME_MAX;

use crate::call::Call;
use crate::error::{Result, if_found, require};
use crate::label::{Label, Object, XATTR};

pub(crate) const KEY_MAX: usize = 1024;
/// The directory of a bucket's multipart uploads.
pub(crate) const STAGING: &str = ".mooseng-uploads";
/// Attempts at a change while others keep changing the same names.
const TRIES: u32 = 32;
/// A tree with more directories is taken to have keys.
const EXAMINED_MAX: usize = 1000;

/// Where a key leads: a name, below some directories of a bucket.
pub(crate) struct Place<'a> {
    pub(crate) bucket: FileSystem,
    above: Vec<&'a str>,
    pub(crate) name: &'a str,
    /// Whether the key stands for a directory.
    pub(crate) has_slash: bool,
}

/// Repeats a change whose directory was pruned, or whose name was changed, meanwhile.
pub(crate) fn retrying<T>(mut change: impl FnMut() -> Result<T>) -> Result<T> {
    for _ in 0..TRIES {
        match change() {
            Err(error)
                if matches!(
                    error.kind(),
                    Some(ErrorKind::NotFound | ErrorKind::AlreadyExists | ErrorKind::StaleNetworkFileHandle)
                ) => {}
            result => return result,
        }
    }
    Err(io::Error::from(ErrorKind::StaleNetworkFileHandle).into())
}

/// Enters a directory. A missing one is created and labelled as implicit, with a hash of its settings, so that `prune`
/// can remove it unless someone has changed it.
fn provide(parent: &FileSystem, name: &str) -> io::Result<FileSystem> {
    match parent.with_root(name) {
        Err(error) if error.kind() == ErrorKind::NotFound => parent.create_dir(name)?,
        entered => return entered,
    }
    let directory = parent.with_root(name)?;
    Label { is_implicit: true, settings: settings(&directory)?, ..Label::default() }
        .attach(&directory, XattrMode::Create)
        .map(|()| directory)
}

/// Returns a hash of a directory's owners, mode, class, ACLs and other extended attributes.
pub(crate) fn settings(directory: &FileSystem) -> io::Result<u64> {
    let stat = directory.metadata("/")?;
    let mut names = directory.xattr_names("/")?;
    let mut all = [stat.uid, stat.gid, stat.mode.into()].map(u32::to_le_bytes).concat();
    all.extend(directory.class("/")?.bytes());
    names.sort();
    for name in names.iter().filter(|name| *name != XATTR) {
        all.extend([name.as_encoded_bytes(), &directory.xattr("/", name)?.unwrap_or_default()].concat());
    }
    Ok(crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, &all))
}

pub(crate) fn as_root(fs: &FileSystem) -> FileSystem {
    fs.with_credentials(Credentials::new(0, 0).with_umask(0))
}

/// Whether an administrator has given a directory an export or a quota.
fn is_administered(call: &Call, parent: &FileSystem, name: &str, object: &Object) -> io::Result<bool> {
    let is_exported = call
        .shared
        .keys
        .table
        .borrow()
        .exports
        .iter()
        .any(|export| export.root.count() == object.stat.inode.count());
    Ok(is_exported || parent.has_quota(name)?)
}

/// Removes a directory that a gateway has created for keys, if it has none and is as it was created. Returns whether it
/// did. After an error the directory just stays.
fn prune(call: &Call, parent: &FileSystem, name: &str) -> bool {
    let remove = || {
        let directory = parent.with_root(name)?;
        let object = Object::read(&directory, "/")?;
        let is_kept = !object.is_unused()
            || is_administered(call, parent, name, &object)?
            || settings(&directory)? != object.label.settings;
        if is_kept { Ok(false) } else { parent.remove_dir(name).map(|()| true) }
    };
    parent.metadata(name).is_ok_and(|stat| stat.size == 0) && remove().unwrap_or(false)
}

/// A directory that holds no key.
struct KeylessDirectory {
    parent: FileSystem,
    name: String,
    object: Object,
}

/// Returns the directories of a tree from the top down, unless it may have a key.
fn vacant_tree(top: KeylessDirectory) -> io::Result<Option<Vec<KeylessDirectory>>> {
    let mut found = vec![top];
    let mut next = 0;
    while let Some(KeylessDirectory { parent, name, object }) = found.get(next) {
        let stat = object.stat;
        // A directory's link count is 2 plus its subdirectories, and its size is its number of entries. A greater size
        // thus means that it holds something other than directories.
        let subdirectories = u64::from(object.stat.nlink).saturating_sub(2);
        // A key may also be behind a junction, and a directory that is an S3 object is a key itself.
        let is_plain = stat.is_dir() && !object.suits(true) && !stat.flags().has(InodeFlags::JUNCTION);
        if !is_plain
            || stat.size > subdirectories
            || found.len() as u64 + subdirectories > EXAMINED_MAX as u64
        {
            return Ok(None);
        }
        next += 1;
        if stat.size == 0 {
            continue;
        }
        let directory = parent.with_root(name)?;
        let mut names = Vec::new();
        for entry in directory.read_dir("/")? {
            let entry = entry?;
            let directory_name =
                if entry.kind() == FileKind::Directory { entry.file_name().to_str() } else { None };
            match directory_name {
                Some(STAGING) => {}
                Some(name) => names.push(name.to_owned()),
                None => return Ok(None),
            }
        }
        for page in names.chunks(mooseng_protocol::s3::NAMES_MAX) {
            let objects = page.iter().zip(Object::describe(&directory, page.iter().map(String::as_str))?);
            found.extend(objects.filter_map(|(name, object)| {
                Some(KeylessDirectory { parent: directory.clone(), name: name.clone(), object: object? })
            }));
        }
    }
    Ok(Some(found))
}

/// Whether a file or directory is a key, or may lead to one. A tree that cannot be examined may.
pub(crate) fn may_have_keys(parent: &FileSystem, name: &str, object: &Object) -> io::Result<bool> {
    match vacant_tree(KeylessDirectory { parent: parent.clone(), name: name.into(), object: object.clone() })
    {
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound) => Ok(true),
        tree => Ok(tree?.is_none()),
    }
}

/// Removes a tree of empty directories, so that an object can take its name. Returns whether the name is free.
pub(crate) fn clear(call: &Call, parent: &FileSystem, name: &str) -> bool {
    let remove = || -> io::Result<bool> {
        let Some(object) = Object::describe(parent, [name])?.pop().flatten() else { return Ok(true) };
        let Some(tree) = vacant_tree(KeylessDirectory { parent: parent.clone(), name: name.into(), object })?
        else {
            return Ok(false);
        };
        for KeylessDirectory { parent, name, object } in &tree {
            if is_administered(call, parent, name, object)? || object.stat.flags().has(InodeFlags::SNAPSHOT) {
                return Ok(false);
            }
        }
        tree.iter()
            .rev()
            .try_for_each(|directory| if_found(directory.parent.remove_dir(&directory.name)).map(drop))
            .map(|()| true)
    };
    remove().unwrap_or(false)
}

impl<'a> Place<'a> {
    /// Returns the place for a new object.
    pub(crate) fn of(call: &Call, bucket: &str, key: &'a str) -> Result<Self> {
        require!(
            key.split('/').all(|name| name != mooseng_types::snapshot::DIRECTORY),
            AccessDenied,
            "Snapshots are read-only."
        );
        Self::new(call.bucket(bucket)?, key)
    }

    pub(crate) fn new(bucket: FileSystem, key: &'a str) -> Result<Self> {
        let mut above: Vec<&str> = key.strip_suffix('/').unwrap_or(key).split('/').collect();
        let fits = key.len() <= KEY_MAX && above.iter().all(|name| name.len() <= NAME_MAX);
        require!(fits, KeyTooLongError, "A key has at most {KEY_MAX} bytes, and {NAME_MAX} between slashes.");
        let is_path =
            !key.contains('\0') && above.iter().all(|name| !["", ".", "..", STAGING].contains(name));
        require!(
            is_path,
            InvalidArgument,
            "A key is a path, without NUL and the names '', '.', '..' and '{STAGING}'."
        );
        Ok(Self { bucket, name: above.pop().unwrap_or_default(), above, has_slash: key.ends_with('/') })
    }

    /// Returns the existing directories above the name, from the bucket down.
    fn existing(&self) -> io::Result<Vec<FileSystem>> {
        let mut chain = vec![self.bucket.clone()];
        for (depth, name) in self.above.iter().enumerate() {
            match chain[depth].with_root(name) {
                Err(error) if error.kind() == ErrorKind::NotFound => break,
                entered => chain.push(entered?),
            }
        }
        Ok(chain)
    }

    /// Returns the directory whose permissions, class and quotas apply to a new object.
    pub(crate) fn nearest(&self) -> io::Result<FileSystem> {
        self.existing()?.pop().ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// Returns the depth below the bucket of the lowest directory above the name that has a quota or a cell of its own;
    /// 0 if there is none.
    pub(crate) fn accounting_depth(&self) -> io::Result<usize> {
        let chain = self.existing()?;
        // Each pair is a parent and its subdirectory `above[depth]`.
        for (depth, pair) in chain.windows(2).enumerate().rev() {
            let cells = [pair[0].metadata("/")?, pair[1].metadata("/")?].map(|stat| stat.inode.cell());
            if cells[0] != cells[1] || pair[0].has_quota(self.above[depth])? {
                return Ok(depth + 1);
            }
        }
        Ok(0)
    }

    pub(crate) fn parent(&self) -> io::Result<Option<FileSystem>> {
        if_found(self.above.iter().try_fold(self.bucket.clone(), |fs, name| fs.with_root(name)))
    }

    pub(crate) fn provide_parent(&self) -> Result<FileSystem> {
        require!(if_found(self.bucket.metadata("/"))?.is_some_and(|stat| stat.nlink > 0), NoSuchBucket);
        Ok(self.above.iter().try_fold(self.bucket.clone(), |fs, name| provide(&fs, name))?)
    }

    /// Returns what has the name, which need not be an object.
    pub(crate) fn entry_at_name(&self) -> io::Result<Option<Object>> {
        self.parent()?.map_or(Ok(None), |parent| {
            match Object::describe(&parent, [self.name])?.pop().flatten() {
                // The directory may be a junction, which stands for the root of its cell. Reading it by name gives that
                // root.
                Some(object) if object.stat.is_dir() => {
                    Ok(Some(Object::read(&parent, self.name).unwrap_or(object)))
                }
                found => Ok(found),
            }
        })
    }

    /// Removes the unused directories above the name, from the lowest up.
    pub(crate) fn prune(&self, call: &Call) {
        let mut chain = self.existing().unwrap_or_default();
        // Without the lowest directory, the chain has the parent of each existing name in `above`.
        chain.pop();
        for (parent, name) in chain.iter().zip(&self.above).rev() {
            if !prune(call, parent, name) {
                break;
            }
        }
    }
}
