//! GET and HEAD.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use hyper::StatusCode;
use mooseng_client::FileSystem;
use s3s::{Body, S3Error, S3ErrorCode, S3Result, dto, s3_error};
use tokio::sync::OwnedSemaphorePermit;

use crate::call::{Call, CancelOnDrop, Shared};
use crate::error::{Error, Result, custom, require};
use crate::label::{self, Object};
use crate::read::{Opened, PIECE_SIZE};
use crate::{conditions, screen};

/// The size of a piece while the memory for downloads is used up. Every connection may have a few of these.
const SMALL_PIECE_SIZE: u64 = 64 << 10;
/// A rate limit is used in at least this many pieces per second, so that each of many downloads keeps receiving some.
const LIMITED_PIECES_PER_S: f64 = 50.0;
/// Attempts at the first piece of a file that a program keeps changing.
const TRIES: u32 = 8;

/// Opens an object. A client that downloads a growing file in ranges gets them under the ETag with which it began.
fn open(call: &Call, bucket: &str, key: &str) -> Result<Opened> {
    let mut opened = Opened::of(call, bucket, key)?;
    let tag = call.header("if-match").map(|tag| tag.trim().trim_matches('"'));
    if let Some(tag) = tag
        && call.header("range").is_some()
        && let Some(version) = opened.object.version_in(tag)
        && opened.has_only_grown(version)?
    {
        opened.object.label.etag = tag.into();
    }
    Ok(opened)
}

/// HTTP has a server ignore a range that it does not understand, and allows that for a list of ranges.
fn parse_range(header: &str) -> Option<dto::Range> {
    dto::Range::parse(&header.replace([' ', '\t'], "").to_ascii_lowercase()).ok()
}

/// Returns the range of a part. An object that was not made by a multipart upload has a single part.
fn part_range(call: &mut Call, object: &Object, number: i32) -> Result<Range<u64>> {
    require!(call.header("range").is_none(), InvalidRequest, "A request has a range or a part number.");
    let mut parts = object.parts();
    if parts.is_empty() {
        parts.push(0..object.length());
    } else {
        call.reply("x-amz-mp-parts-count", parts.len().to_string().as_bytes());
    }
    let index = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
    let index = index.ok_or_else(|| s3_error!(InvalidArgument, "Part numbers begin with 1."))?;
    let missing =
        || custom("InvalidPartNumber", StatusCode::RANGE_NOT_SATISFIABLE, "The object has fewer parts.");
    Ok(parts.get(index).cloned().ok_or_else(missing)?)
}

/// Returns the range that a request selects, unless that is the whole object.
fn selection(call: &mut Call, object: &Object, part: Option<i32>) -> Result<Option<Range<u64>>> {
    let range = match part {
        Some(number) => Some(part_range(call, object, number)?),
        None => match call.header("range").and_then(parse_range) {
            Some(range) if conditions::allows_range(call, object) => {
                Some(range.check(object.length()).map_err(S3Error::from)?)
            }
            _ => None,
        },
    };
    // The empty range of an empty object is the whole object.
    Ok(range.filter(|range| !range.is_empty() || object.length() > 0))
}

/// Sets the headers of the response, and returns the range to send.
fn describe(call: &mut Call, object: &Object, part: Option<i32>) -> Result<Range<u64>> {
    conditions::check_read(call, "", object)?;
    let range = selection(call, object, part)?;
    match (&range, &object.label.checksum) {
        (Some(range), _) if range.is_empty() => {}
        (Some(range), _) => {
            call.reply(
                "content-range",
                format!("bytes {}-{}/{}", range.start, range.end - 1, object.length()).as_bytes(),
            );
        }
        (None, Some(checksum)) if call.header("x-amz-checksum-mode").is_some() => checksum.reply(call),
        (None, _) => {}
    }
    if let Some(checksum) = &object.label.checksum
        && part.is_some()
    {
        call.reply("x-amz-checksum-type", checksum.kind().as_bytes());
    }
    let range = range.unwrap_or(0..object.length());
    let mut headers = object.label.headers.clone();
    headers.entry("content-type".into()).or_insert_with(|| "application/octet-stream".into());
    let asked = screen::query(&call.uri).filter_map(|(name, value)| {
        Some((name.strip_prefix("response-")?.to_owned(), value.as_bytes().into()))
    });
    headers.extend(asked.filter(|(name, _)| label::is_stored(name)));
    for (name, value) in &headers {
        call.reply(name, value);
    }
    if !object.label.tags.is_empty() {
        call.reply("x-amz-tagging-count", object.label.tags.len().to_string().as_bytes());
    }
    call.reply("accept-ranges", b"bytes");
    call.reply("content-length", (range.end - range.start).to_string().as_bytes());
    call.reply("etag", format!(r#""{}""#, object.etag().value()).as_bytes());
    call.reply("last-modified", httpdate::fmt_http_date(object.modified()).as_bytes());
    Ok(range)
}

pub(crate) fn head(call: &mut Call, input: dto::HeadObjectInput) -> Result<dto::HeadObjectOutput> {
    let opened = Opened::of(call, &input.bucket, &input.key)?;
    describe(call, &opened.object, input.part_number).map(|_| Default::default())
}

pub(crate) fn get(call: &mut Call, input: dto::GetObjectInput) -> Result<dto::GetObjectOutput> {
    // Only an error in the first piece can still become the status. A later one breaks the connection.
    let mut begin = || {
        call.reply.clear();
        let opened = open(call, &input.bucket, &input.key)?;
        let rest = describe(call, &opened.object, input.part_number)?;
        let mut download = Download {
            shared: Arc::clone(&call.shared),
            view: call.fs.clone(),
            opened,
            rest,
            _turn: Arc::clone(&call.turn),
        };
        Ok((download.next_piece()?, download))
    };
    // `SlowDown` means that a program has changed the file during the read. There are up to `TRIES` attempts, and the
    // result of the last counts in any case.
    let is_final = |result: &Result<_>| !matches!(result, Err(Error::S3(error)) if *error.code() == S3ErrorCode::SlowDown);
    let (first, download) = (1..TRIES).map(|_| begin()).find(is_final).unwrap_or_else(begin)?;
    let body = match download.rest.is_empty() {
        true => Body::from(first).into(),
        false => dto::StreamingBlob::wrap(stream::iter([Ok(first)]).chain(download.into_stream())),
    };
    Ok(dto::GetObjectOutput { body: Some(body), ..Default::default() })
}

/// The content that a response has yet to send. It outlives the call, and counts as an operation.
struct Download {
    shared: Arc<Shared>,
    view: FileSystem,
    opened: Opened,
    rest: Range<u64>,
    _turn: Arc<OwnedSemaphorePermit>,
}

impl Download {
    fn next_piece(&mut self) -> Result<Bytes> {
        // Under a rate limit, the downloads take turns. With large pieces, their clients would time out in between.
        let allowed = self.view.read_rate().map_or(PIECE_SIZE, |rate| (rate / LIMITED_PIECES_PER_S) as u64);
        // A piece is either whole, or at most `SMALL_PIECE_SIZE`.
        let piece_size = if allowed >= PIECE_SIZE { PIECE_SIZE } else { allowed.clamp(1, SMALL_PIECE_SIZE) };
        let wanted = (self.rest.end - self.rest.start).min(piece_size);
        // What the client library returns may be a slice that keeps a whole piece in memory. It is therefore passed on
        // only with a lease on that much memory. Without a lease, a small piece is copied out of it.
        let lease = (wanted > SMALL_PIECE_SIZE)
            .then(|| self.shared.download_memory.try_take(PIECE_SIZE as u32))
            .flatten();
        let piece = match lease {
            _ if wanted == 0 => Bytes::new(),
            Some(lease) => lease.attach(self.opened.piece(&self.rest, PIECE_SIZE)?),
            None => Bytes::copy_from_slice(&self.opened.piece(&self.rest, piece_size.min(SMALL_PIECE_SIZE))?),
        };
        self.rest.start += piece.len() as u64;
        self.shared.metrics.read.add(piece.len() as u64);
        Ok(piece)
    }

    /// Reads a piece only when the connection takes it, so that a stalled client holds no thread.
    fn into_stream(self) -> impl Stream<Item = S3Result<Bytes>> + Send + Sync {
        let next = |mut download: CloseOnDrop| async move {
            if download.0.as_ref().is_none_or(|download| download.rest.is_empty()) {
                return Ok(None);
            }
            // If the connection drops this future, `waiting` cancels the read on the blocking thread.
            let waiting = CancelOnDrop::default();
            let cancellation = waiting.0.clone();
            let read = move || (cancellation.run(|| download.0.as_mut().map(Download::next_piece)), download);
            let (piece, download) =
                tokio::task::spawn_blocking(read).await.map_err(|_| s3_error!(InternalError))?;
            Ok(piece.transpose()?.map(|piece| (piece, download)))
        };
        stream::try_unfold(CloseOnDrop(Some(self)), next)
    }
}

/// Closes the file on a thread that may block.
struct CloseOnDrop(Option<Download>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        let download = self.0.take();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn_blocking(move || drop(download));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_valid_range_counts() {
        let range = |header| parse_range(header).map(|range| range.check(10).ok());
        assert_eq!([range("bytes=2-3"), range("Bytes= 2 - 3")], [Some(Some(2..4)), Some(Some(2..4))]);
        assert_eq!(range("bytes=10-"), Some(None));
        for ignored in ["bytes=0-1,4-5", "bytes=5-2", "items=0-1", "bytes=", "0-1"] {
            assert_eq!(range(ignored), None, "{ignored}");
        }
    }
}
