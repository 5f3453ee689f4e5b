//! Fills an unnamed file, and gives it its name.

use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use futures::StreamExt as _;
use hyper::StatusCode;
use mooseng_client::filesystem::{AclKind, File};
use mooseng_types::CHUNK_SIZE;
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::StreamingBlob;
use s3s::{S3Error, StdError, s3_error};

use crate::call::Call;
use crate::checksum::Checksum;
use crate::conditions;
use crate::error::{Result, custom, if_found, require};
use crate::label::{Label, Object, XATTR};
use crate::read::Opened;
use crate::tree::{self, Place, retrying};

const BODY_BYTES_MAX: u64 = 5 << 30;

pub(crate) fn hex(digest: &[u8]) -> String {
    hex_simd::encode_to_string(digest, hex_simd::AsciiCase::Lower)
}

/// Writes pieces, and puts their MD5 and checksum into the label. Returns their length.
pub(crate) fn digest(
    call: &Call,
    pieces: impl Iterator<Item = Result<Bytes>>,
    to: &mut impl Write,
    label: &mut Label,
) -> Result<u64> {
    let (mut md5, mut length) = (Md5::new(), 0);
    let mut hasher = label.checksum.as_ref().map(Checksum::hasher).unwrap_or_default();
    for piece in pieces {
        let piece = call.check_awaited().and(piece)?;
        md5.update(&piece);
        hasher.update(&piece);
        to.write_all(&piece)?;
        length += piece.len() as u64;
    }
    label.etag = hex(&md5.finalize());
    if let Some(checksum) = &mut label.checksum {
        checksum.finish(hasher);
    }
    Ok(length)
}

/// Returns the length of the content, which `s3s` has put in place of that of the chunks.
pub(crate) fn stated_length(call: &Call) -> Result<u64> {
    let stated = call.header("content-length").or(call.header("x-amz-decoded-content-length"));
    let length = stated.and_then(|text| text.parse().ok()).ok_or_else(|| s3_error!(MissingContentLength))?;
    require!(
        length <= BODY_BYTES_MAX,
        EntityTooLarge,
        "A request has at most 5 GiB: use a multipart upload."
    );
    let is_chunked =
        call.header("x-amz-decoded-content-length").is_some_and(|decoded| Some(decoded) != stated);
    require!(!is_chunked, InvalidRequest, "A chunked body needs an x-amz-content-sha256 of STREAMING-*.");
    Ok(length)
}

/// The error types of `s3s` are private.
fn body_error(error: &StdError) -> S3Error {
    match error.to_string() {
        text if text.contains("Sha256Mismatch") => {
            custom("XAmzContentSHA256Mismatch", StatusCode::BAD_REQUEST, "The content is not the signed one.")
        }
        text if text.contains("SignatureMismatch") => s3_error!(SignatureDoesNotMatch),
        text if text.contains("elapsed") => s3_error!(RequestTimeout, "The body has paused for too long."),
        text => s3_error!(IncompleteBody, "{text}"),
    }
}

/// Writes a request's body, and verifies all that the request states about it.
pub(crate) fn receive(
    call: &mut Call,
    mut body: Option<StreamingBlob>,
    to: &mut impl Write,
    label: &mut Label,
) -> Result<()> {
    let decode = |text| base64_simd::STANDARD.decode_to_vec(text).ok().filter(|digest| digest.len() == 16);
    let md5 = call
        .header("content-md5")
        .map(|text| decode(text).ok_or_else(|| s3_error!(InvalidDigest)))
        .transpose()?;
    let (length, runtime, mut received) = (stated_length(call)?, tokio::runtime::Handle::current(), 0);
    let pieces = std::iter::from_fn(|| runtime.block_on(body.as_mut()?.next())).map(|piece| {
        let piece = piece.map_err(|error| body_error(&error))?;
        received += piece.len() as u64;
        call.shared.metrics.written.add(piece.len() as u64);
        require!(received <= length, IncompleteBody, "The body is longer than stated.");
        Ok(piece)
    });
    require!(digest(call, pieces, to, label)? == length, IncompleteBody, "The body is shorter than stated.");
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

/// Copies a whole object to an offset. Within a cell the chunkservers do that, or the files share the data.
pub(crate) fn splice(call: &Call, source: &Opened, to: &File, offset: u64) -> Result<()> {
    let Some(from) = &source.file else { return Ok(()) };
    let mut rest: Range<u64> = 0..source.object.length();
    while !rest.is_empty() {
        call.check_awaited()?;
        let at = offset + rest.start;
        rest.start += match to.copy_range(from, rest.start, at, (4 * CHUNK_SIZE).min(rest.end - rest.start)) {
            Ok(count @ 1..) => count,
            Err(error) if error.kind() != ErrorKind::CrossesDevices => return Err(error.into()),
            // Between cells, the gateway copies the data itself.
            _ => {
                let piece = source.piece(&rest)?;
                to.write_all_at(&piece, at)?;
                piece.len() as u64
            }
        };
    }
    source.check_unchanged()
}

/// Checks the request's conditions. If it has any, returns what has the name.
pub(crate) fn expectation(call: &Call, place: &Place<'_>) -> Result<Option<Option<Object>>> {
    let old = conditions::guard_write(call).then(|| place.occupant()).transpose()?;
    conditions::check_write(
        call,
        old.iter().flatten().find(|object| !object.stat.is_dir() || object.suits(place.has_slash)),
    )
    .map(|()| old)
}

/// Creates the file for an object. It disappears with the gateway's session, unless it is published.
pub(crate) fn begin(call: &Call, place: &Place<'_>) -> Result<File> {
    require!(
        !place.has_slash,
        InvalidArgument,
        "A key that ends with a slash is a directory, and has no content."
    );
    retrying(|| expectation(call, place).and_then(|_| Ok(place.nearest()?.create_unnamed("/", 0o666)?)))
}

/// Gives a file the permissions of the one that it will replace, and its owner and group as far as the user may.
fn inherit_access(place: &Place<'_>, file: &File) -> io::Result<()> {
    let Some(fs) = place.parent()? else { return Ok(()) };
    let Some(old) = if_found(fs.metadata(place.name))?.filter(|it| it.is_file()) else { return Ok(()) };
    let new = file.metadata()?;
    let gives = |uid, gid| match fs.set_owner(file, uid, gid) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
        given => given.map(|()| true),
    };
    let mut mode = old.mode & 0o777;
    if new.gid != old.gid && !gives(None, Some(old.gid))? {
        // The writer's group gets nothing that all others lack, and the old group nothing as one of the others.
        let common = mode & (mode >> 3) & 0o7;
        mode = (mode & 0o700) | (common * 0o11);
    }
    if new.uid != old.uid && !gives(Some(old.uid), None)? {
        mode |= 0o600;
    }
    let has_acl = [old, new].iter().any(|it| it.flags().has(AclKind::Access.flag()));
    if has_acl {
        fs.set_acl(file, AclKind::Access, if_found(fs.acl(place.name, AclKind::Access))?.flatten().as_ref())?;
    }
    if has_acl || mode != new.mode { fs.set_mode(file, mode) } else { Ok(()) }
}

/// Makes the file durable, and then the object.
pub(crate) fn publish(call: &Call, place: &Place<'_>, file: &File, label: Label) -> Result<Object> {
    inherit_access(place, file)?;
    file.sync_complete()?;
    let stat = file.metadata()?;
    let published = retrying(|| {
        let expected = expectation(call, place)?.map(|old| old.map(|object| object.stat));
        let parent = place.provide_parent()?;
        call.check_awaited()?;
        match parent.replace(place.name, expected, Some((file, (XATTR, label.sealed(&stat))))) {
            Err(error)
                if error.kind() == ErrorKind::IsADirectory && tree::prune(call, &parent, place.name) =>
            {
                // An unused directory had the name. This error causes another attempt.
                Err(io::Error::from(ErrorKind::AlreadyExists).into())
            }
            replaced => Ok(replaced?),
        }
    });
    published.inspect_err(|_| place.prune(call)).map(|()| Object { stat, label })
}
