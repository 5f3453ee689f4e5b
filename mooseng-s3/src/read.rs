//! An open object, and its content as of that moment.

use std::io::{self, ErrorKind};
use std::ops::Range;

use bytes::Bytes;
use mooseng_client::FileSystem;
use mooseng_client::filesystem::{File, XattrMode};
use s3s::{dto, s3_error};

use crate::call::Call;
use crate::conditions;
use crate::error::{Result, require};
use crate::label::{Label, Object, XATTR};
use crate::tree::Place;

/// The most that the client reads at once.
pub(crate) const PIECE_SIZE: u64 = 1 << 20;
/// The cache of labels counts entries, so their size must be bounded.
const CACHED_BYTES_MAX: usize = 1024;

/// An object that stays readable when its key is replaced or deleted.
pub(crate) struct Opened {
    pub(crate) object: Object,
    /// `None` for a directory.
    pub(crate) file: Option<File>,
    fs: FileSystem,
}

impl Opened {
    pub(crate) fn at(call: &Call, place: &Place<'_>) -> Result<Self> {
        let missing = || io::Error::from(ErrorKind::NotFound);
        if place.has_slash {
            return Ok(Self {
                object: place.entry_at_name()?.filter(|object| object.suits(true)).ok_or_else(missing)?,
                file: None,
                fs: call.fs.clone(),
            });
        }
        let parent = place.parent()?.ok_or_else(missing)?;
        // A name that belongs to anything but a regular file counts as missing, whatever error opening it gives.
        let is_other = |error: &io::Error| {
            error.kind() != ErrorKind::NotFound
                && parent.metadata(place.name).is_ok_and(|stat| !stat.is_file())
        };
        let file =
            parent.open(place.name).map_err(|error| if is_other(&error) { missing() } else { error })?;
        let stat = file.metadata()?;
        let labels = &call.shared.labels;
        let key = (stat.inode, stat.ctime.raw(), stat.content_version);
        let value = match labels.get(&key) {
            Some(cached) => cached,
            None => Bytes::from(parent.xattr(&file, XATTR)?.unwrap_or_default()),
        };
        if value.len() <= CACHED_BYTES_MAX {
            labels.insert(key, value.clone());
        }
        Ok(Self { object: Object::new((stat, value)), file: Some(file), fs: call.fs.clone() })
    }

    /// Opens an object. A key that is not a valid path counts as missing.
    pub(crate) fn of(call: &Call, bucket: &str, key: &str) -> Result<Self> {
        let missing = || s3_error!(NoSuchKey, "The key does not exist.");
        let opened = Self::at(call, &Place::new(call.bucket(bucket)?, key).map_err(|_| missing())?);
        opened
            .map_err(|error| if error.kind() == Some(ErrorKind::NotFound) { missing().into() } else { error })
    }

    pub(crate) fn source(call: &Call, source: &dto::CopySource) -> Result<Self> {
        let dto::CopySource::Bucket { bucket, key, version_id } = source else {
            return Err(s3_error!(NotImplemented).into());
        };
        require!(
            version_id.as_deref().is_none_or(|version| version == "null"),
            NotImplemented,
            "Objects have no versions."
        );
        let opened = Self::of(call, bucket, key)?;
        conditions::check_read(call, "x-amz-copy-source-", &opened.object).map(|()| opened)
    }

    /// Replaces the label of a file.
    pub(crate) fn relabel(&self, label: &Label) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(ErrorKind::IsADirectory)?;
        self.fs.set_xattr(file, XATTR, &label.sealed(&self.object.stat), XattrMode::Any)
    }

    /// Whether the file has only been appended to since it had this content version.
    pub(crate) fn has_only_grown(&self, version: u64) -> io::Result<bool> {
        self.fs.has_only_grown(self.object.stat.inode, version)
    }

    /// Fails if the bytes that the object had have changed.
    pub(crate) fn check_unchanged(&self) -> Result<()> {
        let now = self.file.as_ref().map(File::metadata).transpose()?;
        let version = self.object.stat.content_version;
        let is_same =
            now.is_none_or(|stat| stat.content_version == version) || self.has_only_grown(version)?;
        require!(is_same, SlowDown, "A program is changing the file: try again, or read it from a snapshot.");
        Ok(())
    }

    /// Reads the beginning of a range, up to a multiple of `size`. The last piece fails if the file has changed.
    pub(crate) fn piece(&self, range: &Range<u64>, size: u64) -> Result<Bytes> {
        let length = (range.end - range.start).min(size - range.start % size);
        let data = self
            .file
            .as_ref()
            .map(|file| file.fetch(range.start, length as usize))
            .transpose()?
            .unwrap_or_default();
        if range.start + length == range.end {
            self.check_unchanged()?;
        }
        require!(data.len() as u64 == length, SlowDown, "A program has shortened the file: try again.");
        Ok(data)
    }

    pub(crate) fn pieces(&self, mut range: Range<u64>) -> impl Iterator<Item = Result<Bytes>> {
        std::iter::from_fn(move || {
            if range.is_empty() {
                return None;
            }
            let piece = self.piece(&range, PIECE_SIZE);
            // An error ends the iteration.
            range.start = piece.as_ref().map_or(range.end, |data| range.start + data.len() as u64);
            Some(piece)
        })
    }
}
