//! Signatures of version 4, for any spelling of a region.

use std::time::{Duration, SystemTime};

use hyper::StatusCode;
use hyper::http::request::Parts;
use ring::{digest, hmac};
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};

use super::{CLOCK_SKEW_S, EXPIRY_MAX_S, Payload, hex, mismatch, parameter};
use crate::error::{custom, require};
use crate::screen;

pub(crate) const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const UNSIGNED: &str = "UNSIGNED-PAYLOAD";
const PAYLOAD_HEADER: &str = "x-amz-content-sha256";
const SKEW: Duration = Duration::from_secs(CLOCK_SKEW_S);

pub(crate) fn sha256(data: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, data).as_ref())
}

/// Who has signed, and for which day and region.
pub(crate) struct Scope {
    pub(crate) access_key: String,
    /// `DAY/REGION/s3/aws4_request`.
    text: String,
}

impl Scope {
    pub(crate) fn parse(credential: &str) -> S3Result<Self> {
        let parts = credential.split_once('/').filter(|(_, text)| text.ends_with("/s3/aws4_request"));
        let (access_key, text) =
            parts.ok_or_else(|| malformed("The credential must be KEY/DAY/REGION/s3/aws4_request."))?;
        Ok(Self { access_key: access_key.into(), text: text.into() })
    }

    fn key(&self, secret: &str) -> hmac::Key {
        let (day, region) =
            self.text.trim_end_matches("/s3/aws4_request").split_once('/').unwrap_or_default();
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let derive = |parent: hmac::Key, step: &str| key(hmac::sign(&parent, step.as_bytes()).as_ref());
        [day, region, "s3", "aws4_request"].into_iter().fold(key(format!("AWS4{secret}").as_bytes()), derive)
    }

    /// Verifies the signature of a text.
    pub(crate) fn verify(&self, text: &str, signature: &str, secret: &str) -> S3Result<()> {
        verify(&self.key(secret), text, signature)
    }
}

fn verify(key: &hmac::Key, text: &str, signature: &str) -> S3Result<()> {
    let tag = hex_simd::decode_to_vec(signature).map_err(|_| mismatch())?;
    hmac::verify(key, text.as_bytes(), &tag).map_err(|_| mismatch())
}

fn malformed(message: &'static str) -> s3s::S3Error {
    custom("AuthorizationHeaderMalformed", StatusCode::BAD_REQUEST, message)
}

/// The signatures of a body's chunks, each of which covers the one before.
pub(crate) struct Chain {
    key: hmac::Key,
    /// The time and the scope.
    context: String,
    previous: String,
}

impl Chain {
    pub(crate) fn verify_chunk(&mut self, hash: &str, signature: &str) -> S3Result<()> {
        self.verify("PAYLOAD", &format!("{}\n{hash}", sha256(b"")), signature)
    }

    pub(crate) fn verify_trailers(&mut self, lines: &[u8], signature: &str) -> S3Result<()> {
        self.verify("TRAILER", &sha256(lines), signature)
    }

    fn verify(&mut self, kind: &str, hashes: &str, signature: &str) -> S3Result<()> {
        let previous = std::mem::replace(&mut self.previous, signature.into());
        verify(&self.key, &format!("{ALGORITHM}-{kind}\n{}\n{previous}\n{hashes}", self.context), signature)
    }
}

pub(crate) struct Claim {
    pub(super) scope: Scope,
    /// As in `20130524T000000Z`.
    time: String,
    signed_headers: String,
    /// What stands for the body in the signed text.
    payload: String,
    signature: String,
}

fn parse_time(text: &str) -> S3Result<Timestamp> {
    let parse = || {
        // `20130524T000000Z` becomes `2013-05-24T00:00:00Z`, which `s3s` can parse.
        let part = |from, to| text.get(from..to);
        let full =
            format!("{}-{}-{}:{}:{}", part(0, 4)?, part(4, 6)?, part(6, 11)?, part(11, 13)?, text.get(13..)?);
        Timestamp::parse(TimestampFormat::DateTime, &full).ok()
    };
    parse()
        .ok_or_else(|| s3_error!(AccessDenied, "The request needs an x-amz-date such as 20130524T000000Z."))
}

fn header<'a>(head: &'a Parts, name: &str) -> Option<&'a str> {
    str::from_utf8(head.headers.get(name)?.as_bytes()).ok()
}

impl Claim {
    pub(super) fn in_headers(head: &Parts, now: SystemTime) -> S3Result<Self> {
        let fields = header(head, "authorization").and_then(|value| value.strip_prefix(ALGORITHM));
        let fields = fields.ok_or_else(|| s3_error!(InvalidRequest, "Please use AWS4-HMAC-SHA256."))?;
        let field = |name: &str| {
            let value = fields.split(',').find_map(|field| field.trim().strip_prefix(name));
            value.ok_or_else(|| {
                malformed("The authorization needs a credential, signed headers and a signature.")
            })
        };
        let time = header(head, "x-amz-date").unwrap_or_default();
        let is_timely =
            (Timestamp::from(now - SKEW)..=Timestamp::from(now + SKEW)).contains(&parse_time(time)?);
        require!(
            is_timely,
            RequestTimeTooSkewed,
            "The request's time is over 15 minutes from the gateway's."
        );
        Self {
            scope: Scope::parse(field("Credential=")?)?,
            time: time.into(),
            signed_headers: field("SignedHeaders=")?.into(),
            // curl omits the header.
            payload: header(head, PAYLOAD_HEADER).map_or_else(|| sha256(b""), Into::into),
            signature: field("Signature=")?.into(),
        }
        .checked(head)
    }

    pub(super) fn in_url(head: &Parts, now: SystemTime) -> S3Result<Self> {
        let get =
            |name| parameter(head, name).ok_or_else(|| s3_error!(AccessDenied, "The URL lacks {name}."));
        require!(get("X-Amz-Algorithm")? == ALGORITHM, InvalidRequest, "Please use AWS4-HMAC-SHA256.");
        let seconds = get("X-Amz-Expires")?.parse().ok().filter(|seconds| *seconds <= EXPIRY_MAX_S);
        let seconds = seconds
            .ok_or_else(|| s3_error!(AccessDenied, "A presigned URL must expire within seven days."))?;
        let time = get("X-Amz-Date")?;
        let signed = parse_time(&time)?;
        require!(signed <= Timestamp::from(now + SKEW), RequestTimeTooSkewed, "The URL is not valid yet.");
        require!(
            signed >= Timestamp::from(now - Duration::from_secs(seconds)),
            AccessDenied,
            "The URL has expired."
        );
        Self {
            scope: Scope::parse(&get("X-Amz-Credential")?)?,
            time: time.into(),
            signed_headers: get("X-Amz-SignedHeaders")?.into(),
            payload: UNSIGNED.into(),
            signature: get("X-Amz-Signature")?.into(),
        }
        .checked(head)
    }

    /// Checks that the signature covers the host and the `x-amz-` headers, and that the credential is for the day of
    /// the request. An unsigned header could turn an upload into a copy.
    fn checked(self, head: &Parts) -> S3Result<Self> {
        let is_covered = |name: &str| {
            name == PAYLOAD_HEADER || self.signed_headers.split(';').any(|signed| signed == name)
        };
        for name in head.headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("x-amz-")) {
            require!(is_covered(name), AccessDenied, "The header {name} is not signed.");
        }
        require!(is_covered("host"), AccessDenied, "The header host is not signed.");
        let is_same_day = self.scope.text.split('/').next() == self.time.get(..8);
        require!(is_same_day, SignatureDoesNotMatch, "The credential is for another day than x-amz-date.");
        Ok(self)
    }

    pub(super) fn verify(self, head: &Parts, secret: &str) -> S3Result<Payload> {
        let key = self.scope.key(secret);
        let context = format!("{}\n{}", self.time, self.scope.text);
        let method = head.method.as_str();
        let query = canonical_query(head);
        let is_signed = |path: &str, headers: &[u8]| {
            let parts = [
                method.as_bytes(),
                path.as_bytes(),
                query.as_bytes(),
                headers,
                self.signed_headers.as_bytes(),
                self.payload.as_bytes(),
            ];
            verify(&key, &format!("{ALGORITHM}\n{context}\n{}", sha256(&parts.join(&b'\n'))), &self.signature)
                .is_ok()
        };
        let sent = canonical_headers(head, &self.signed_headers);
        // Browsers and Node.js sign a header as UTF-8, and send it as Latin-1.
        let as_latin_1 = || sent.iter().copied().map(char::from).collect::<String>();
        let decoded = urlencoding::decode_binary(head.uri.path().as_bytes());
        // Some clients sign the path as they send it.
        let paths = [&urlencoding::encode_binary(&decoded).replace("%2F", "/"), head.uri.path()];
        if !paths.iter().any(|path| is_signed(path, &sent) || is_signed(path, as_latin_1().as_bytes())) {
            return Err(mismatch());
        }
        let stated = header(head, PAYLOAD_HEADER).unwrap_or(&self.payload);
        Ok(match stated {
            UNSIGNED => Payload::Unsigned,
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => Payload::Chunked(None),
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => {
                Payload::Chunked(Some(Chain { key, context, previous: self.signature }))
            }
            // This is the body's SHA-256, in hexadecimal digits.
            hash if hash.len() == 64 => Payload::Whole(hash.to_ascii_lowercase()),
            _ => return Err(s3_error!(InvalidArgument, "The gateway does not know this {PAYLOAD_HEADER}.")),
        })
    }
}

fn canonical_query(head: &Parts) -> String {
    let signed = screen::query(&head.uri).filter(|(name, _)| name != "X-Amz-Signature");
    let mut pairs: Vec<_> = signed
        .map(|(name, value)| [name, value].map(|text| urlencoding::encode(&text).into_owned()))
        .collect();
    pairs.sort();
    pairs.iter().map(|pair| pair.join("=")).collect::<Vec<_>>().join("&")
}

fn canonical_headers(head: &Parts, names: &str) -> Vec<u8> {
    let folded = |value: &hyper::header::HeaderValue| {
        let words = value.as_bytes().split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        words.collect::<Vec<_>>().join(&b' ')
    };
    let line = |name: &str| {
        let values: Vec<_> = head.headers.get_all(name).iter().map(folded).collect();
        [name.as_bytes(), b":", &values.join(&b','), b"\n"].concat()
    };
    names.split(';').flat_map(line).collect()
}
