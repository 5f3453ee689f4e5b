//! Reads objects.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use mooseng_client::filesystem::File;

use s3s::{Body, S3Error, dto, s3_error};

use crate::call::Call;
use crate::error::{Result, require};
use crate::label::{Object, XATTR};
use crate::tree::Place;
use crate::{conditions, screen};

/// The most that the client reads at once.
pub(crate) const PIECE_SIZE: u64 = 1 << 20;
/// The cache of labels counts entries, so their size must be bounded.
const CACHED_BYTES_MAX: usize = 1024;

/// An object that stays readable when its key is replaced or deleted.
pub(crate) struct Opened {
    pub(crate) object: Object,
    /// `None` for a directory.
    pub(crate) file: Option<File>,
}

impl Opened {
    pub(crate) fn at(call: &Call, place: &Place<'_>) -> Result<Self> {
        let missing = || io::Error::from(ErrorKind::NotFound);
        if place.has_slash {
            return Ok(Self {
                object: place.occupant()?.filter(|object| object.suits(true)).ok_or_else(missing)?,
                file: None,
            });
        }
        let parent = place.parent()?.ok_or_else(missing)?;
        let is_other = |error: &io::Error| {
            error.kind() != ErrorKind::NotFound
                && parent.metadata(place.name).is_ok_and(|stat| !stat.is_file())
        };
        let file =
            parent.open(place.name).map_err(|error| if is_other(&error) { missing() } else { error })?;
        let (stat, labels) = (file.metadata()?, &call.shared.labels);
        let key = (stat.inode, stat.ctime.raw(), stat.content_version);
        let value = labels.get(&key).map_or_else(
            || parent.xattr(&file, XATTR).map(|value| Bytes::from(value.unwrap_or_default())),
            Ok,
        )?;
        if value.len() <= CACHED_BYTES_MAX {
            labels.insert(key, value.clone());
        }
        Ok(Self { object: Object::new((stat, value)), file: Some(file) })
    }

    /// A key that is no path names no object.
    fn of(call: &Call, bucket: &str, key: &str) -> Result<Self> {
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

    pub(crate) fn check_unchanged(&self) -> Result<()> {
        let now = self.file.as_ref().map(File::metadata).transpose()?;
        let is_same = now.is_none_or(|stat| stat.content_version == self.object.stat.content_version);
        require!(is_same, SlowDown, "A program is changing the file: try again, or read it from a snapshot.");
        Ok(())
    }

    /// Reads the beginning of a range. The last piece fails if the file has changed.
    pub(crate) fn piece(&self, range: &Range<u64>) -> Result<Bytes> {
        let length = (range.end - range.start).min(PIECE_SIZE - range.start % PIECE_SIZE);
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
            let piece = (!range.is_empty()).then(|| self.piece(&range))?;
            range.start = piece.as_ref().map_or(range.end, |data| range.start + data.len() as u64);
            Some(piece)
        })
    }
}

/// Sets the headers of a GET or HEAD, and returns the range to send.
fn describe(
    call: &mut Call,
    object: &Object,
    range: Option<dto::Range>,
    part: Option<i32>,
) -> Result<Range<u64>> {
    require!(
        part.is_none_or(|number| number == 1),
        NotImplemented,
        "An object has one part: ask for a range."
    );
    conditions::check_read(call, "", object)?;
    let range = range.filter(|_| conditions::allows_range(call, object));
    let range = range
        .map(|range| range.check(object.length()))
        .transpose()
        .map_err(S3Error::from)?
        .filter(|range| !range.is_empty());
    match (&range, &object.label.checksum) {
        (Some(range), _) => call.reply(
            "content-range",
            format!("bytes {}-{}/{}", range.start, range.end - 1, object.length()).as_bytes(),
        ),
        (None, Some(checksum)) if call.header("x-amz-checksum-mode").is_some() => checksum.reply(call),
        (None, _) => {}
    }
    let (range, mut headers) = (range.unwrap_or(0..object.length()), object.label.headers.clone());
    headers.entry("content-type".into()).or_insert_with(|| "application/octet-stream".into());
    // `s3s` sets these from the URL.
    headers.retain(|name, _| {
        screen::query(&call.uri).all(|(parameter, _)| parameter.strip_prefix("response-") != Some(name))
    });
    headers.iter().for_each(|(name, value)| call.reply(name, value));
    call.reply("accept-ranges", b"bytes");
    call.reply("content-length", (range.end - range.start).to_string().as_bytes());
    call.reply("etag", format!(r#""{}""#, object.etag().value()).as_bytes());
    call.reply("last-modified", httpdate::fmt_http_date(object.modified()).as_bytes());
    Ok(range)
}

pub(crate) fn head(call: &mut Call, input: dto::HeadObjectInput) -> Result<dto::HeadObjectOutput> {
    let opened = Opened::of(call, &input.bucket, &input.key)?;
    describe(call, &opened.object, input.range, input.part_number).map(|_| Default::default())
}

pub(crate) fn get(call: &mut Call, input: dto::GetObjectInput) -> Result<dto::GetObjectOutput> {
    let opened = Opened::of(call, &input.bucket, &input.key)?;
    let mut range = describe(call, &opened.object, input.range, input.part_number)?;
    // Only an error in the first piece can still become the status. A later one breaks the connection.
    let first = opened.pieces(range.clone()).next().transpose()?.unwrap_or_default();
    range.start += first.len() as u64;
    call.shared.metrics.read.add(first.len() as u64);
    if range.is_empty() {
        return Ok(dto::GetObjectOutput { body: Some(Body::from(first).into()), ..Default::default() });
    }
    let (sender, mut rest) = tokio::sync::mpsc::channel(1);
    let (shared, turn) = (Arc::clone(&call.shared), Arc::clone(&call.turn));
    tokio::task::spawn_blocking(move || {
        // The reader outlives the call, and counts as an operation.
        let _turn = turn;
        let count = |piece: &Bytes| shared.metrics.read.add(piece.len() as u64);
        opened
            .pieces(range)
            .all(|piece| sender.blocking_send(piece.inspect(count).map_err(S3Error::from)).is_ok())
    });
    let pieces = stream::iter([Ok(first)]).chain(stream::poll_fn(move |context| rest.poll_recv(context)));
    Ok(dto::GetObjectOutput { body: Some(dto::StreamingBlob::wrap(pieces)), ..Default::default() })
}

/// No object has tags. The AWS CLI asks before it copies a large one.
pub(crate) fn tags(
    call: &mut Call,
    input: dto::GetObjectTaggingInput,
) -> Result<dto::GetObjectTaggingOutput> {
    Opened::of(call, &input.bucket, &input.key).map(|_| Default::default())
}
