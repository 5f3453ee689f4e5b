//! The state of multipart uploads: a directory for each, with a file for each part.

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
use crate::tree::{STAGING, retrying};

const SHARED_MODE: u16 = 0o1777;

pub(crate) struct Upload {
    pub(crate) id: String,
    pub(crate) directory: FileSystem,
    /// Its label is that of the object to come.
    pub(crate) plan: Object,
    bucket: FileSystem,
}

fn as_root(fs: &FileSystem) -> FileSystem {
    fs.with_credentials(Credentials::new(0, 0).with_umask(0))
}

/// Root creates the staging directory, because a user may have write permission only further down.
fn provide_staging(bucket: &FileSystem) -> io::Result<FileSystem> {
    let root = as_root(bucket);
    if if_found(root.metadata(STAGING))?.is_none() {
        root.create_node(STAGING, FileKind::Directory, SHARED_MODE, 0)?;
    }
    let staging = root.with_root(STAGING)?;
    let stat = staging.metadata("/")?;
    // It has inherited a default ACL. A user could also have given this name to another directory of root.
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
            let staging = provide_staging(bucket)?;
            staging.create_node(&id, FileKind::Directory, 0o700, 0)?;
            label.attach(&staging.with_root(&id)?, XattrMode::Any)?;
            Ok(id)
        })
    }

    fn open(bucket: &FileSystem, id: &str) -> io::Result<Option<Self>> {
        let open = || {
            let directory = bucket.with_root(STAGING)?.with_root(id)?;
            Ok(Self {
                id: id.into(),
                plan: Object::read(&directory, "/")?,
                directory,
                bucket: bucket.clone(),
            })
        };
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

    /// Removes the upload. Its parts are emptied, so that they take no space in the trash.
    pub(crate) fn discard(&self) -> io::Result<()> {
        let owner = self.directory.with_credentials(Credentials::new(self.plan.stat.uid, self.plan.stat.gid));
        // Only an upload's own user could have set its label. Without one, only an empty directory is removed.
        let is_upload = !self.plan.label.key.is_empty();
        let remove = || {
            for entry in self.directory.read_dir("/")?.take_while(|_| is_upload) {
                let name = entry?.file_name().to_owned();
                let part = owner.open_with(&name, OpenOptions::new().write(true)).ok();
                if_found(self.directory.remove_file(&name))?;
                // A file that has another name keeps its content.
                if let Some(part) = part
                    && part.metadata().is_ok_and(|stat| stat.nlink == 0)
                {
                    part.set_len(0).ok();
                }
            }
            self.bucket.with_root(STAGING)?.remove_dir(&self.id)
        };
        // A part may still arrive.
        if_found(remove().or_else(|_| remove()).or_else(|_| remove()))?;
        tidy(&self.bucket);
        Ok(())
    }
}

/// Removes a bucket's staging directory, if it is empty.
pub(crate) fn tidy(bucket: &FileSystem) {
    if bucket.metadata(STAGING).is_ok_and(|stat| stat.size == 0) {
        as_root(bucket).remove_dir(STAGING).ok();
    }
}

/// Removes the uploads of all buckets that have had no part for this long.
pub(crate) fn expire(fs: &FileSystem, exports: &[Arc<Export>], expiry: Duration) {
    let discard_if_due = |upload: Upload| {
        let is_due = upload.plan.stat.modified().elapsed().is_ok_and(|age| age > expiry);
        match is_due.then(|| upload.discard()) {
            Some(Err(error)) if error.kind() != ErrorKind::ReadOnlyFilesystem => {
                tracing::warn!(%error, upload.id, "failed to remove an expired upload")
            }
            _ => {}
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
