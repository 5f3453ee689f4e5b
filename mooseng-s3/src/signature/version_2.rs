//! Signatures of version 2, which boto3 gives to URLs and forms by default.

use std::collections::BTreeMap;
use std::time::SystemTime;

use hyper::http::request::Parts;
use ring::hmac;
use s3s::{S3Result, s3_error};

use super::{CLOCK_SKEW_S, EXPIRY_MAX_S, effective_headers, mismatch, parameter};
use crate::error::require;
use crate::screen;

/// The signed parameters, beside those that begin with `response-`. They include all that select a change.
const SUBRESOURCES: &str = "acl cors delete lifecycle location logging notification partNumber policy requestPayment \
                            tagging uploadId uploads versionId versioning versions website";

pub(crate) struct Claim {
    pub(super) access_key: String,
    expires: u64,
    signature: String,
}

/// Verifies the signature of a text.
pub(crate) fn verify_text(text: &[u8], signature: &str, secret: &str) -> S3Result<()> {
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
    let tag = base64_simd::STANDARD.decode_to_vec(signature).map_err(|_| mismatch())?;
    hmac::verify(&key, text, &tag).map_err(|_| mismatch())
}

impl Claim {
    pub(super) fn in_url(head: &Parts, now: SystemTime) -> S3Result<Self> {
        let get =
            |name| parameter(head, name).ok_or_else(|| s3_error!(AccessDenied, "The URL lacks {name}."));
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let expires = get("Expires")?.parse().unwrap_or(0);
        require!(now <= expires, AccessDenied, "The URL has expired.");
        require!(
            expires <= now + EXPIRY_MAX_S + CLOCK_SKEW_S,
            AccessDenied,
            "A presigned URL must expire within seven days."
        );
        Ok(Self { access_key: get("AWSAccessKeyId")?.into(), expires, signature: get("Signature")?.into() })
    }

    pub(super) fn verify(&self, head: &Parts, host_bucket: Option<&str>, secret: &str) -> S3Result<()> {
        let header = |name| head.headers.get(name).map_or(&[][..], |value| value.as_bytes());
        let method = head.method.as_str();
        let expires = self.expires.to_string();
        let mut lines = vec![
            method.into(),
            header("content-md5").to_vec(),
            header("content-type").to_vec(),
            expires.into(),
        ];
        let headers = effective_headers(head)?;
        let own = headers.iter().filter(|(name, _)| name.as_str().starts_with("x-amz-"));
        let sorted: BTreeMap<_, _> =
            own.map(|(name, value)| (name.as_str(), value.as_bytes().trim_ascii())).collect();
        lines.extend(sorted.iter().map(|(name, value)| [name.as_bytes(), b":", value].concat()));
        let lines = lines.join(&b'\n');
        let query = subresources(head);
        let path = host_bucket.map(|bucket| format!("/{bucket}")).unwrap_or_default() + head.uri.path();
        let verify = |path: &str| {
            verify_text(
                &[&lines, &b"\n"[..], path.as_bytes(), query.as_bytes()].concat(),
                &self.signature,
                secret,
            )
        };
        // boto3 signs a bucket with a final slash, and sends it without.
        let is_bucket = path.matches('/').count() == 1;
        verify(&path).or_else(|error| if is_bucket { verify(&format!("{path}/")) } else { Err(error) })
    }
}

fn subresources(head: &Parts) -> String {
    let is_signed =
        |name: &str| name.starts_with("response-") || SUBRESOURCES.split(' ').any(|known| known == name);
    let mut signed: Vec<_> = screen::query(&head.uri).filter(|(name, _)| is_signed(name)).collect();
    signed.sort();
    let written = signed
        .iter()
        .map(|(name, value)| if value.is_empty() { name.to_string() } else { format!("{name}={value}") });
    if signed.is_empty() { String::new() } else { format!("?{}", written.collect::<Vec<_>>().join("&")) }
}
