//! The state of multipart uploads. Each has a directory in its bucket's staging directory, by which it is found. If a
//! directory on the way to its key has a quota or a cell of its own, the upload has a second directory there, which
//! holds the parts.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use mooseng_client::FileSystem;
use mooseng_client::filesystem::{AclKind, Credentials, FileKind, InodeFlags, OpenOptions, XattrMode};
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use mooseng_types::Export;
use s3s::s3_error;

use crate::error::{Result, if_found};
use crate::label::{Label, Object};
use crate::tree::{STAGING, as_root, retrying};

/// The file with the slots of the parts. Its name sorts before theirs.
pub(crate) const SHARED_FILE: &str = "+slots";
const SHARED_MODE: u16 = 0o1777;

pub(crate) struct Upload {
    pub(crate) id: String,
    /// The directory that holds the parts.
    pub(crate) directory: FileSystem,
    /// The attributes of `directory`, with the label of the object to come.
    pub(crate) plan: Object,
    /// The one or two directories in whose staging directory the upload has a directory. The bucket is the last.
    homes: Vec<FileSystem>,
}

/// Returns the directory on the way to an upload's key that holds its parts.
fn home(bucket: &FileSystem, label: &Label) -> io::Result<FileSystem> {
    let mut names = label.key.split('/').take(label.depth as usize);
    names.try_fold(bucket.clone(), |fs, name| {
        if ["", ".", ".."].contains(&name) { Err(ErrorKind::NotFound.into()) } else { fs.with_root(name) }
    })
}

/// Root creates the staging directory, because a user may have write permission only further down.
fn provide_staging(bucket: &FileSystem) -> io::Result<FileSystem> {
    let root = as_root(bucket);
    if if_found(root.metadata(STAGING))?.is_none() {
        root.create_node(STAGING, FileKind::Directory, SHARED_MODE, 0)?;
    }
    let staging = root.with_root(STAGING)?;
    let stat = staging.metadata("/")?;
    // A new staging directory may have inherited ACLs, which are removed here. Only an empty, sticky directory is
    // changed, because a user could also have given this name to another directory of root.
    if stat.flags().has(InodeFlags::DEFAULT_ACL) && stat.size == 0 && stat.mode & 0o1000 != 0 {
        staging.set_acl("/", AclKind::Access, None)?;
        staging.set_mode("/", SHARED_MODE)?;
        staging.set_acl("/", AclKind::Default, None)?;
    }
    bucket.with_root(STAGING)
}

impl Upload {
    /// Returns the id, which sorts by age.
    pub(crate) fn create(bucket: &FileSystem, label: &Label) -> Result<String> {
        retrying(|| {
            let id = format!("{:016x}{:016x}", SystemClock::default().wall().raw(), SystemEntropy.next_u64());
            let make = |home: &FileSystem| {
                let staging = provide_staging(home)?;
                staging.create_node(&id, FileKind::Directory, 0o700, 0)?;
                label.attach(&staging.with_root(&id)?, XattrMode::Any)
            };
            make(bucket)?;
            if label.depth > 0 {
                // If the second directory cannot be made, the first is removed as far as possible.
                let undo =
                    |_: &_| drop(Self::open(bucket, &id).map(|upload| upload.map(|upload| upload.discard())));
                home(bucket, label).and_then(|home| make(&home)).inspect_err(undo)?;
            }
            Ok(id)
        })
    }

    fn open(bucket: &FileSystem, id: &str) -> io::Result<Option<Self>> {
        let open = || {
            let enter = |home: FileSystem| {
                let directory = home.with_root(STAGING)?.with_root(id)?;
                Ok(Self { id: id.into(), plan: Object::read(&directory, "/")?, directory, homes: vec![home] })
            };
            // `listed` is the upload's directory in the bucket. `inner`, the one further down, counts only if it has
            // the same owner.
            let listed: Self = enter(bucket.clone())?;
            let inner = (listed.plan.label.depth > 0)
                .then(|| if_found(home(bucket, &listed.plan.label).and_then(enter)));
            let inner = inner.transpose()?.flatten();
            let Some(inner) = inner.filter(|inner| inner.plan.stat.uid == listed.plan.stat.uid) else {
                return Ok(listed);
            };
            let plan = Object { stat: inner.plan.stat, label: listed.plan.label };
            Ok(Self { plan, homes: [inner.homes, listed.homes].concat(), ..inner })
        };
        // The id comes from the client and is used as a path, so it must have the form that `create` gives it.
        if id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            if_found(open())
        } else {
            Ok(None)
        }
    }

    pub(crate) fn find(bucket: &FileSystem, key: &str, id: &str) -> Result<Self> {
        let found = Self::open(bucket, id)?.filter(|upload| upload.plan.label.key == key);
        Ok(found.ok_or_else(|| s3_error!(NoSuchUpload, "The upload is complete, aborted or expired."))?)
    }

    /// Visits the uploads that the view's user may see.
    pub(crate) fn each(bucket: &FileSystem, mut visit: impl FnMut(Self) -> io::Result<()>) -> io::Result<()> {
        for entry in if_found(bucket.read_dir(STAGING))?.into_iter().flatten() {
            let Some(entry) = if_found(entry)? else { break };
            match Self::open(bucket, &entry.file_name().to_string_lossy()) {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                opened => opened?.map_or(Ok(()), &mut visit)?,
            }
        }
        Ok(())
    }

    /// The depth below the bucket at which its parts are counted.
    pub(crate) fn depth(&self) -> usize {
        if self.homes.len() > 1 { self.plan.label.depth as usize } else { 0 }
    }

    /// Removes a file, and empties it so that it takes no space in the trash.
    fn remove(&self, name: &std::ffi::OsStr) -> io::Result<()> {
        let owner = self.directory.with_credentials(Credentials::new(self.plan.stat.uid, self.plan.stat.gid));
        let has_content = self.directory.metadata(name).is_ok_and(|stat| stat.is_file() && stat.size > 0);
        let file =
            if has_content { owner.open_with(name, OpenOptions::new().write(true)).ok() } else { None };
        if_found(self.directory.remove_file(name))?;
        // A file that has another name keeps its content.
        if let Some(file) = file.filter(|file| file.metadata().is_ok_and(|stat| stat.nlink == 0)) {
            file.set_len(0).ok();
        }
        Ok(())
    }

    /// Removes the upload.
    pub(crate) fn discard(&self) -> io::Result<()> {
        let remove = || {
            // Only an upload's own user could have set its label. Without one, only an empty directory is removed.
            if !self.plan.label.key.is_empty() {
                // The shared file goes first: until it is gone, the quotas count a completed object twice.
                self.remove(SHARED_FILE.as_ref())?;
                for entry in if_found(self.directory.read_dir("/"))?.into_iter().flatten() {
                    self.remove(entry?.file_name())?;
                }
            }
            let remove_own = |home: &FileSystem| {
                if_found(home.with_root(STAGING).and_then(|staging| staging.remove_dir(&self.id)))
            };
            self.homes.iter().try_for_each(|home| remove_own(home).map(drop))
        };
        // A part that arrives meanwhile makes the removal fail, so there are up to three attempts.
        if_found(remove().or_else(|_| remove()).or_else(|_| remove()))?;
        for home in &self.homes {
            remove_empty_staging(home);
        }
        Ok(())
    }
}

/// Removes a bucket's staging directory, if it is empty.
pub(crate) fn remove_empty_staging(bucket: &FileSystem) {
    if bucket.metadata(STAGING).is_ok_and(|stat| stat.size == 0) {
        as_root(bucket).remove_dir(STAGING).ok();
    }
}

/// Removes the uploads of all buckets that have had no part for this long.
pub(crate) fn expire(fs: &FileSystem, exports: &[Arc<Export>], expiry: Duration) {
    let discard_if_due = |upload: Upload| {
        let is_due = upload.plan.stat.modified().elapsed().is_ok_and(|age| age > expiry);
        if is_due
            && let Err(error) = upload.discard()
            && error.kind() != ErrorKind::ReadOnlyFilesystem
        {
            tracing::warn!(%error, upload.id, "failed to remove an expired upload");
        }
        Ok(())
    };
    // The next sweep tries again what cannot be read now.
    for top in exports.iter().flat_map(|export| fs.with_export(export, 0, 0)).map(|view| as_root(&view)) {
        for entry in top
            .read_dir("/")
            .into_iter()
            .flatten()
            .flatten()
            .filter(|entry| entry.kind() == FileKind::Directory)
        {
            top.with_root(entry.file_name()).and_then(|bucket| Upload::each(&bucket, discard_if_due)).ok();
        }
    }
}
