//! Decodes a request's body, and verifies it against its signature.
//!
//! Data is passed on before it is verified, so no chunk is held in memory. Nothing is published before the body has ended.
//!
//! A *chunk* here is one of S3's `aws-chunked` encoding: a header line `HEX_LENGTH;chunk-signature=…`, and then the
//! data. A chunk of length 0 ends the data, and trailers may follow it. Unsigned chunks have only the length.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, StatusCode};
use ring::digest::{Context, SHA256};
use s3s::{S3Error, S3Result, s3_error};
use tokio::time::timeout;

use crate::error::{custom, require};
use crate::signature::{Payload, hex};

/// How long a client may take for its headers, or pause in a body.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(60);
/// The longest header of a chunk, and the size of all trailers.
const LINES_MAX: usize = 1024;
const TRAILER_SIGNATURE: &str = "x-amz-trailer-signature";

/// The bytes of a body, as they arrive.
pub(crate) type Pieces = BoxStream<'static, S3Result<Bytes>>;
/// The headers that follow a body. They are set when it has ended.
pub(crate) type Trailers = Arc<OnceLock<HeaderMap>>;

/// Returns the bytes as they arrive, with a limit on the pauses.
pub(crate) fn raw(body: Incoming) -> Pieces {
    let next = |mut body: http_body_util::BodyDataStream<Incoming>| async move {
        let paused = |_| s3_error!(RequestTimeout, "The body has paused for too long.");
        let piece = timeout(IDLE_MAX, body.next()).await.map_err(paused)?.transpose();
        Ok(piece.map_err(|error| s3_error!(IncompleteBody, "{error}"))?.map(|piece| (piece, body)))
    };
    stream::try_unfold(body.into_data_stream(), next).boxed()
}

/// Returns the content of a body. It ends with an error unless it is the signed one.
pub(crate) fn decoded(raw: Pieces, payload: Payload, trailers: Trailers) -> Pieces {
    let next = |(mut raw, mut decoder, trailers): (Pieces, Decoder, Trailers)| async move {
        let Some(input) = raw.try_next().await? else {
            trailers.set(decoder.finish()?).ok();
            return Ok::<_, S3Error>(None);
        };
        Ok(Some((stream::iter(decoder.feed(input)?).map(Ok), (raw, decoder, trailers))))
    };
    stream::try_unfold((raw, Decoder::new(payload), trailers), next).try_flatten().boxed()
}

enum Stage {
    Header,
    /// The number of bytes that the chunk still lacks, and its signature.
    Data(usize, String),
    Trailers,
}

/// Extracts a body's content, and verifies its hash or the signatures of its chunks. Pure.
struct Decoder {
    payload: Payload,
    stage: Stage,
    /// The SHA-256 of the body, or of the present chunk.
    hash: Context,
    /// What has arrived of the present chunk's header, or of the trailers.
    lines: Vec<u8>,
}

fn malformed() -> S3Error {
    s3_error!(IncompleteBody, "The body is not a complete series of chunks.")
}

impl Decoder {
    fn new(payload: Payload) -> Self {
        Self { payload, stage: Stage::Header, hash: Context::new(&SHA256), lines: Vec::new() }
    }

    fn take_hash(&mut self) -> String {
        hex(std::mem::replace(&mut self.hash, Context::new(&SHA256)).finish().as_ref())
    }

    /// Takes the next bytes of the body, and returns the content in them.
    fn feed(&mut self, mut input: Bytes) -> S3Result<Vec<Bytes>> {
        match self.payload {
            Payload::Unsigned => return Ok(vec![input]),
            Payload::Whole(_) => {
                self.hash.update(&input);
                return Ok(vec![input]);
            }
            Payload::Chunked(_) => {}
        }
        let mut output = Vec::new();
        while !input.is_empty() {
            if let Stage::Data(left, signature) = &mut self.stage {
                let data = input.split_to(input.len().min(*left));
                *left -= data.len();
                // Only signed chunks need a hash.
                if matches!(self.payload, Payload::Chunked(Some(_))) {
                    self.hash.update(&data);
                }
                output.push(data);
                if *left == 0 {
                    let signature = std::mem::take(signature);
                    self.end_chunk(&signature, Stage::Header)?;
                }
                continue;
            }
            let end = input.iter().position(|byte| *byte == b'\n').map_or(input.len(), |at| at + 1);
            require!(
                self.lines.len() + end <= LINES_MAX,
                IncompleteBody,
                "A chunk's header or the trailers are too long."
            );
            self.lines.extend(input.split_to(end));
            if matches!(self.stage, Stage::Header) && self.lines.ends_with(b"\n") {
                self.begin_chunk()?;
            }
        }
        Ok(output)
    }

    fn begin_chunk(&mut self) -> S3Result<()> {
        let line = std::mem::take(&mut self.lines);
        let line = str::from_utf8(&line).map_err(|_| malformed())?.trim();
        // This is the line break behind the previous chunk's data.
        if line.is_empty() {
            return Ok(());
        }
        let (digits, signature) = line.split_once(";chunk-signature=").unwrap_or((line, ""));
        match usize::from_str_radix(digits, 16).map_err(|_| malformed())? {
            0 => return self.end_chunk(signature, Stage::Trailers),
            length => self.stage = Stage::Data(length, signature.into()),
        }
        Ok(())
    }

    fn end_chunk(&mut self, signature: &str, next: Stage) -> S3Result<()> {
        let hash = self.take_hash();
        self.stage = next;
        if let Payload::Chunked(Some(chain)) = &mut self.payload {
            chain.verify_chunk(&hash, signature)
        } else {
            Ok(())
        }
    }

    /// Checks that the body is complete and is the signed one, and returns its trailers.
    fn finish(mut self) -> S3Result<HeaderMap> {
        let hash = self.take_hash();
        let chain = match (self.payload, self.stage) {
            (Payload::Whole(stated), _) if stated != hash => {
                return Err(custom(
                    "XAmzContentSHA256Mismatch",
                    StatusCode::BAD_REQUEST,
                    "The content is not the signed one.",
                ));
            }
            (Payload::Unsigned | Payload::Whole(_), _) => None,
            (Payload::Chunked(chain), Stage::Trailers) => chain,
            (Payload::Chunked(_), Stage::Header | Stage::Data(..)) => return Err(malformed()),
        };
        let mut trailers = HeaderMap::new();
        let mut signed = String::new();
        let mut signature = "";
        for line in str::from_utf8(&self.lines)
            .map_err(|_| malformed())?
            .lines()
            .filter(|line| !line.trim().is_empty())
        {
            let (name, value) =
                line.split_once(':').map(|(name, value)| (name, value.trim())).ok_or_else(malformed)?;
            if name.eq_ignore_ascii_case(TRAILER_SIGNATURE) {
                signature = value;
                continue;
            }
            let name = HeaderName::try_from(name).map_err(|_| malformed())?;
            signed += &format!("{name}:{value}\n");
            trailers.insert(name, HeaderValue::from_bytes(value.as_bytes()).map_err(|_| malformed())?);
        }
        if let Some(mut chain) = chain
            && !trailers.is_empty()
        {
            chain.verify_trailers(signed.as_bytes(), signature)?;
        }
        Ok(trailers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signature::tests::{chunked_payload, sha256};

    fn decode(payload: Payload, body: &str, step: usize) -> S3Result<(Vec<u8>, HeaderMap)> {
        let mut decoder = Decoder::new(payload);
        let mut content = Vec::new();
        for piece in body.as_bytes().chunks(step) {
            content.extend(decoder.feed(Bytes::copy_from_slice(piece))?.concat());
        }
        Ok((content, decoder.finish()?))
    }

    #[test]
    fn signed_chunks_cannot_be_changed_or_cut() {
        let chunk = |length, signature| {
            format!("{length:x};chunk-signature={signature}\r\n{}\r\n", "a".repeat(length))
        };
        let chunks = [
            chunk(65536, "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648"),
            chunk(1024, "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497"),
            chunk(0, "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9"),
        ];
        let body = chunks.concat();
        for step in [1, 7, 4096, body.len()] {
            assert_eq!(decode(chunked_payload(), &body, step).unwrap().0, [b'a'; 66560]);
        }
        let wrong = [
            body.replacen("aaaa", "aaab", 1),
            chunks[..2].concat(),
            chunks[1..].concat(),
            body + "x:unsigned\r\n",
        ];
        assert!(wrong.iter().all(|body| decode(chunked_payload(), body, 999).is_err()));
    }

    #[test]
    fn unsigned_chunks_yield_their_trailers() {
        for step in 1..20 {
            let (content, trailers) =
                decode(Payload::Chunked(None), "2\r\na\n\r\n1\r\nb\r\n0\r\nX:y\r\n\r\n", step).unwrap();
            assert_eq!((&content[..], trailers["x"].as_bytes()), (&b"a\nb"[..], &b"y"[..]));
        }
        for body in ["2\r\na", "x\r\n", &"0".repeat(2000)] {
            assert!(decode(Payload::Chunked(None), body, 5).is_err(), "{body}");
        }
    }

    #[test]
    fn whole_body_must_have_its_hash() {
        assert!(decode(Payload::Whole(sha256(b"abc")), "abc", 2).is_ok());
        assert!(["abd", ""].iter().all(|body| decode(Payload::Whole(sha256(b"abc")), body, 2).is_err()));
    }
}
