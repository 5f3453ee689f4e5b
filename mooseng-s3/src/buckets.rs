//! Buckets, which are the directories at the top of an export.

use std::io::ErrorKind;

use mooseng_client::FileSystem;
use mooseng_client::filesystem::{FileKind, XattrMode};
use mooseng_types::permission::{SEARCH, WRITE};
use s3s::dto;

use crate::call::Call;
use crate::error::{Result, if_found, require};
use crate::label::Object;
use crate::listing::owner;
use crate::tree::{KEY_MAX, STAGING};
use crate::uploads::Upload;

const PAGE_MAX: i32 = 10_000;
const DOCUMENT_BYTES_MAX: usize = 64 << 10;

pub(crate) fn list(call: &mut Call, input: dto::ListBucketsInput) -> Result<dto::ListBucketsOutput> {
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let count = input.max_buckets.unwrap_or(PAGE_MAX).clamp(1, PAGE_MAX);
    let from = input.continuation_token.as_deref().unwrap_or_default().max(prefix);
    let mut buckets = Vec::new();
    let mut continuation_token = None;
    for entry in call.shared.directories.names(&call.fs, from.as_bytes())? {
        let entry = entry?;
        // The listed name of a directory ends with a slash.
        let Some(name) = entry
            .strip_suffix('/')
            .filter(|name| name.starts_with(prefix) && s3s::path::check_bucket_name(name))
        else {
            continue;
        };
        if buckets.len() == count as usize {
            continuation_token = Some(entry);
            break;
        }
        let found = Object::describe(&call.fs, [name])?.pop().flatten();
        buckets.extend(found.map(|directory| dto::Bucket {
            name: Some(name.into()),
            creation_date: Some(directory.modified().into()),
            ..Default::default()
        }));
    }
    Ok(dto::ListBucketsOutput {
        buckets: Some(buckets),
        continuation_token,
        owner: Some(owner(call.uid)),
        prefix: input.prefix,
    })
}

/// As in the region us-east-1, creating one's own bucket again succeeds. rclone does that before it uploads.
pub(crate) fn create(call: &mut Call, input: dto::CreateBucketInput) -> Result<dto::CreateBucketOutput> {
    match call.fs.create_dir(&input.bucket) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            let is_own =
                call.fs.with_root(&input.bucket).and_then(|bucket| bucket.access("/", WRITE)).is_ok();
            require!(is_own, BucketAlreadyExists, "A file, or another user's directory, has this name.");
        }
        created => created?,
    }
    Ok(dto::CreateBucketOutput { location: Some(format!("/{}", input.bucket)), bucket_arn: None })
}

pub(crate) fn head(call: &mut Call, input: dto::HeadBucketInput) -> Result<dto::HeadBucketOutput> {
    Ok(call.bucket(&input.bucket)?.access("/", SEARCH).map(|()| Default::default())?)
}

/// An empty location means us-east-1. The gateway accepts signatures for any region.
pub(crate) fn location(
    call: &mut Call,
    input: dto::GetBucketLocationInput,
) -> Result<dto::GetBucketLocationOutput> {
    call.bucket(&input.bucket).map(|_| Default::default())
}

/// An empty status means that versioning was never enabled.
pub(crate) fn versioning(
    call: &mut Call,
    input: dto::GetBucketVersioningInput,
) -> Result<dto::GetBucketVersioningOutput> {
    call.bucket(&input.bucket).map(|_| Default::default())
}

/// Stores or removes a part of a bucket's configuration.
pub(crate) fn set_document(call: &Call, bucket: &str, xattr: &str, xml: Option<Vec<u8>>) -> Result<()> {
    let bucket = call.bucket(bucket)?;
    if let Some(xml) = xml {
        require!(
            xml.len() <= DOCUMENT_BYTES_MAX,
            MaxMessageLengthExceeded,
            "A configuration has at most 64 KiB."
        );
        bucket.set_xattr("/", xattr, &xml, XattrMode::Any)?;
    } else if let Err(error) = bucket.remove_xattr("/", xattr)
        && bucket.xattr("/", xattr)?.is_some()
    {
        // A failed removal is an error only if the attribute is still there.
        return Err(error.into());
    }
    Ok(())
}

pub(crate) fn delete(call: &mut Call, input: dto::DeleteBucketInput) -> Result<dto::DeleteBucketOutput> {
    let bucket = call.bucket(&input.bucket)?;
    // Returns `false` if the directory is not empty.
    let remove = || match call.fs.remove_dir(&input.bucket) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(false),
        removed => removed.map(|()| true),
    };
    if !remove()? {
        // The first sweep only checks that there are no objects, because a bucket that has some must keep its uploads.
        sweep(&bucket, 0, false)?;
        Upload::each(&bucket, |upload| upload.discard())?;
        crate::uploads::remove_empty_staging(&bucket);
        sweep(&bucket, 0, true)?;
        require!(remove()?, BucketNotEmpty, "The bucket has new objects, or another user's uploads.");
    }
    Ok(Default::default())
}

/// Fails unless a tree holds nothing but directories that are not S3 objects themselves. With `removes`, also removes
/// them. Each level takes at least two bytes of a key, which bounds the depth.
fn sweep(directory: &FileSystem, depth: usize, removes: bool) -> Result<()> {
    for entry in directory.read_dir("/")? {
        let entry = entry?;
        let name = entry.file_name();
        if name == STAGING {
            continue;
        }
        let is_keyless_directory = entry.kind() == FileKind::Directory
            && depth < KEY_MAX / 2
            && !Object::read(directory, name)?.suits(true);
        require!(is_keyless_directory, BucketNotEmpty, "The bucket still has {name:?}.");
        sweep(&directory.with_root(name)?, depth + 1, removes)?;
        if removes {
            if_found(directory.remove_dir(name))?;
        }
    }
    Ok(())
}
