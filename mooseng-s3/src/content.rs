//! Fills an unnamed file, and gives it its name.

use std::io::{self, ErrorKind, Write};
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use futures::StreamExt as _;
use mooseng_client::FileSystem;
use mooseng_client::filesystem::{AclKind, File};
use mooseng_types::CHUNK_SIZE;
use s3s::crypto::{Checksum as _, Md5};
use s3s::s3_error;

use crate::call::Call;
use crate::checksum::Checksum;
use crate::conditions;
use crate::error::{Result, if_found, require};
use crate::label::{Label, Object, XATTR};
use crate::read::PIECE_SIZE;
use crate::signature::hex;
use crate::tree::{self, Place, retrying};

pub(crate) const BODY_BYTES_MAX: u64 = 5 << 30;
const MODE: u16 = 0o666;

/// Writes pieces, and puts their MD5 and checksum into the label. Returns their length.
pub(crate) fn digest(
    call: &Call,
    pieces: impl Iterator<Item = Result<Bytes>>,
    to: &mut impl Write,
    label: &mut Label,
) -> Result<u64> {
    let mut md5 = Md5::new();
    let mut length = 0;
    let mut hasher = label.checksum.as_ref().map(Checksum::hasher).unwrap_or_default();
    for piece in pieces {
        call.check_awaited()?;
        let piece = piece?;
        md5.update(&piece);
        hasher.update(&piece);
        to.write_all(&piece)?;
        length += piece.len() as u64;
    }
    label.etag = hex(&md5.finalize());
    label.parts.clear();
    if let Some(checksum) = &mut label.checksum {
        checksum.finish(hasher);
    }
    Ok(length)
}

/// Returns the length of the content that a request announces.
pub(crate) fn stated_length(call: &Call) -> Result<u64> {
    let is_chunked = call.header("x-amz-content-sha256").is_some_and(|mode| mode.starts_with("STREAMING-"));
    let [sent, decoded] = ["content-length", "x-amz-decoded-content-length"].map(|name| call.header(name));
    let stated = if is_chunked { decoded } else { sent.or(decoded) };
    require!(
        decoded.is_none_or(|decoded| Some(decoded) == stated),
        InvalidRequest,
        "A chunked body needs an x-amz-content-sha256 of STREAMING-*."
    );
    let length = stated.and_then(|text| text.parse().ok()).ok_or_else(|| s3_error!(MissingContentLength))?;
    require!(
        length <= BODY_BYTES_MAX,
        EntityTooLarge,
        "A request has at most 5 GiB: use a multipart upload."
    );
    Ok(length)
}

/// The length that a body must have.
#[derive(Clone)]
pub(crate) enum Length {
    Stated(u64),
    /// What a form's policy or the protocol allows.
    Within(RangeInclusive<u64>),
}

impl Length {
    /// Fails if so many bytes are too many.
    fn check_part(&self, received: u64) -> Result<()> {
        match self {
            Self::Stated(length) => {
                require!(received <= *length, IncompleteBody, "The body is longer than stated.")
            }
            Self::Within(range) => require!(
                received <= *range.end(),
                EntityTooLarge,
                "The file may have at most {} bytes.",
                range.end()
            ),
        }
        Ok(())
    }

    fn check_whole(&self, received: u64) -> Result<()> {
        match self {
            Self::Stated(length) => {
                require!(received == *length, IncompleteBody, "The body is shorter than stated.")
            }
            Self::Within(range) => require!(
                received >= *range.start(),
                EntityTooSmall,
                "The file must have at least {} bytes.",
                range.start()
            ),
        }
        Ok(())
    }
}

/// Writes a request's body, and verifies all that the request states about it.
pub(crate) fn receive(
    call: &mut Call,
    length: &Length,
    to: &mut impl Write,
    label: &mut Label,
) -> Result<()> {
    let decode = |text| base64_simd::STANDARD.decode_to_vec(text).ok().filter(|digest| digest.len() == 16);
    let md5 = call
        .header("content-md5")
        .map(|text| decode(text).ok_or_else(|| s3_error!(InvalidDigest)))
        .transpose()?;
    let mut body = call.body.take();
    let runtime = tokio::runtime::Handle::current();
    let mut received = 0;
    let pieces = std::iter::from_fn(|| runtime.block_on(body.as_mut()?.next())).map(|piece| {
        let piece = piece?;
        received += piece.len() as u64;
        call.shared.metrics.written.add(piece.len() as u64);
        length.check_part(received).map(|()| piece)
    });
    length.check_whole(digest(call, pieces, to, label)?)?;
    require!(
        md5.is_none_or(|stated| hex(&stated) == label.etag),
        BadDigest,
        "The content does not have the stated MD5."
    );
    if let Some(checksum) = &label.checksum {
        checksum.verify(call)?;
        checksum.reply(call);
    }
    Ok(())
}

/// Copies the range `rest` of one file to the offset `at` of another. Within a cell the chunkservers do that, or the
/// files share the data. The caller checks afterwards that the source has not changed.
pub(crate) fn splice(call: &Call, from: &File, mut rest: Range<u64>, to: &File, mut at: u64) -> Result<()> {
    while !rest.is_empty() {
        call.check_awaited()?;
        let left = rest.end - rest.start;
        // One step copies at most four chunks, and ends at a chunk boundary of the destination.
        let count = match to.copy_range(from, rest.start, at, left.min(4 * CHUNK_SIZE - at % CHUNK_SIZE)) {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => {
                // Between cells, the gateway copies the data itself.
                let piece =
                    from.fetch(rest.start, left.min(PIECE_SIZE - rest.start % PIECE_SIZE) as usize)?;
                to.write_all_at(&piece, at).map(|()| piece.len() as u64)?
            }
            copied => copied?,
        };
        require!(count > 0, SlowDown, "A program has shortened the file: try again.");
        rest.start += count;
        at += count;
    }
    Ok(())
}

/// Checks the conditions of a write, and returns what must still have the name when the write takes effect: `None` if
/// the request has no conditions, `Some(None)` if the name is free, and otherwise the entry that has it.
pub(crate) fn expectation(call: &Call, place: &Place<'_>) -> Result<Option<Option<Object>>> {
    let old = conditions::guard_write(call).then(|| place.entry_at_name()).transpose()?;
    // A directory that is no S3 object for this key has the name, but counts as missing for the conditions.
    let object = old.iter().flatten().find(|object| !object.stat.is_dir() || object.suits(place.has_slash));
    conditions::check_write(call, object)?;
    Ok(old)
}

/// Creates the file for an object. It disappears with the gateway's session, unless it is published.
pub(crate) fn begin(call: &Call, place: &Place<'_>) -> Result<File> {
    begin_with(call, place, |directory| directory.create_unnamed("/", MODE))
}

/// Like [`begin`], for content that the quotas count already.
pub(crate) fn begin_prepaid(call: &Call, place: &Place<'_>) -> Result<File> {
    begin_with(call, place, |directory| directory.create_prepaid(MODE))
}

fn begin_with(call: &Call, place: &Place<'_>, create: fn(FileSystem) -> io::Result<File>) -> Result<File> {
    require!(
        !place.has_slash,
        InvalidArgument,
        "A key that ends with a slash is a directory, and has no content."
    );
    // The conditions are checked early, so that a write that must fail receives no content. `publish` checks them
    // again.
    retrying(|| expectation(call, place).and_then(|_| Ok(create(place.nearest()?)?)))
}

/// Gives a file the permissions of the one that it will replace, and its owner and group as far as the user may.
fn inherit_access(place: &Place<'_>, file: &File) -> io::Result<()> {
    let Some(fs) = place.parent()? else { return Ok(()) };
    let Some(old) = if_found(fs.metadata(place.name))?.filter(|metadata| metadata.is_file()) else {
        return Ok(());
    };
    let new = file.metadata()?;
    // Changes the owner or the group of the new file. Returns `false` if the user may not.
    let try_set_owner = |uid, gid| match fs.set_owner(file, uid, gid) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
        given => given.map(|()| true),
    };
    let mut mode = old.mode & 0o777;
    if new.gid != old.gid && !try_set_owner(None, Some(old.gid))? {
        // The file stays in the writer's group, so users move between the classes "group" and "others". Both classes
        // get only the bits that both had, so that no one gains access.
        let common = mode & (mode >> 3) & 0o7;
        mode = (mode & 0o700) | (common * 0o11);
    }
    if new.uid != old.uid && !try_set_owner(Some(old.uid), None)? {
        // The writer stays the owner, and may read and write the file.
        mode |= 0o600;
    }
    let has_acl = [old, new].iter().any(|metadata| metadata.flags().has(AclKind::Access.flag()));
    if has_acl {
        fs.set_acl(file, AclKind::Access, if_found(fs.acl(place.name, AclKind::Access))?.flatten().as_ref())?;
    }
    if has_acl || mode != new.mode { fs.set_mode(file, mode) } else { Ok(()) }
}

/// Makes the file's content durable, and then gives the file its name and its label. After a failure, the directories
/// that were created for it are removed.
pub(crate) fn publish(call: &Call, place: &Place<'_>, file: &File, label: Label) -> Result<Object> {
    inherit_access(place, file)?;
    file.sync_complete()?;
    let stat = file.metadata()?;
    let published = retrying(|| {
        let expected = expectation(call, place)?.map(|old| old.map(|object| object.stat));
        let parent = place.provide_parent()?;
        call.check_awaited()?;
        match parent.replace(place.name, expected, Some((file, (XATTR, label.sealed(&stat))))) {
            Err(error) if error.kind() == ErrorKind::IsADirectory => {
                if !tree::clear(call, &parent, place.name) {
                    return Err(error.into());
                }
                // A directory without keys had the name, and is gone. This error makes `retrying` try again.
                Err(io::Error::from(ErrorKind::AlreadyExists).into())
            }
            replaced => Ok(replaced?),
        }
    });
    published.inspect_err(|_| place.prune(call)).map(|()| Object { stat, label })
}
