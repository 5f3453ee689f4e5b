//! Finds and verifies a request's signature. Pure.
//!
//! Versions 2 and 4 are those of AWS's signature scheme. Version 2 is accepted only in a presigned URL or a form.

mod version_2;
mod version_4;

use std::borrow::Cow;
use std::time::SystemTime;

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use s3s::{S3Result, s3_error};

pub(crate) use self::version_2::verify_text as verify_version_2;
pub(crate) use self::version_4::{ALGORITHM, Chain, Scope};
use crate::error::require;
use crate::screen;

const EXPIRY_MAX_S: u64 = 7 * 86_400;
const CLOCK_SKEW_S: u64 = 900;

/// What a signature says about the body.
pub(crate) enum Payload {
    Unsigned,
    /// Its SHA-256, in hexadecimal.
    Whole(String),
    /// It is `aws-chunked`, with a signature for each chunk if there is a chain.
    Chunked(Option<Chain>),
}

/// A signature that has yet to be verified.
pub(crate) enum Claim {
    Version2(version_2::Claim),
    Version4(version_4::Claim),
}

fn parameter<'a>(head: &'a Parts, name: &str) -> Option<Cow<'a, str>> {
    screen::query(&head.uri).find(|(key, _)| key == name).map(|(_, value)| value)
}

/// Returns a request's headers, and the parameters that stand for headers in a presigned URL. A header takes precedence.
pub(crate) fn effective_headers(head: &Parts) -> S3Result<HeaderMap> {
    let is_version_2 = parameter(head, "Signature").is_some();
    let mut headers = head.headers.clone();
    for (name, value) in screen::query(&head.uri) {
        let name = name.to_ascii_lowercase();
        // In a URL of version 4, not every `x-amz-` parameter stands for a header: it also has the signature's own
        // parameters, and may have the checksum of an empty body.
        let is_header = if is_version_2 {
            name.starts_with("x-amz-")
        } else {
            name.starts_with("x-amz-meta-") || name == "x-amz-tagging"
        };
        if !is_header {
            continue;
        }
        let invalid = || s3_error!(InvalidArgument, "The parameter {name:?} cannot be a header.");
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid())?;
        headers.entry(HeaderName::try_from(&name).map_err(|_| invalid())?).or_insert(value);
    }
    Ok(headers)
}

pub(crate) fn hex(digest: &[u8]) -> String {
    hex_simd::encode_to_string(digest, hex_simd::AsciiCase::Lower)
}

fn mismatch() -> s3s::S3Error {
    s3_error!(SignatureDoesNotMatch, "The signature is wrong: check the secret key.")
}

impl Claim {
    /// Finds the request's signature, and makes all checks that need no secret.
    pub(crate) fn of(head: &Parts, now: SystemTime) -> S3Result<Self> {
        if parameter(head, "Signature").is_some() {
            return version_2::Claim::in_url(head, now).map(Self::Version2);
        }
        if parameter(head, "X-Amz-Signature").is_some() {
            return version_4::Claim::in_url(head, now).map(Self::Version4);
        }
        require!(head.headers.contains_key("authorization"), AccessDenied, "The request has no signature.");
        version_4::Claim::in_headers(head, now).map(Self::Version4)
    }

    pub(crate) fn access_key(&self) -> &str {
        match self {
            Self::Version2(claim) => &claim.access_key,
            Self::Version4(claim) => &claim.scope.access_key,
        }
    }

    /// Verifies the signature, and returns what it states about the body. `host_bucket` is the bucket that the host
    /// names.
    pub(crate) fn verify(self, head: &Parts, host_bucket: Option<&str>, secret: &str) -> S3Result<Payload> {
        match self {
            Self::Version2(claim) => claim.verify(head, host_bucket, secret).map(|()| Payload::Unsigned),
            Self::Version4(claim) => claim.verify(head, secret),
        }
    }
}

/// The examples are those of the S3 API reference.
#[cfg(test)]
pub(crate) mod tests {
    pub(crate) use super::version_4::sha256;
    use super::*;

    const SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
    const SCOPE: &str = "AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request";
    const SIGNED_AT: &str = "Fri, 24 May 2013 00:00:00 GMT";

    pub(crate) fn head(method: &str, uri: &str, headers: &[(&str, &str)]) -> Parts {
        let builder = hyper::Request::builder().method(method).uri(uri);
        headers
            .iter()
            .fold(builder, |request, (name, value)| request.header(*name, value.as_bytes()))
            .body(())
            .unwrap()
            .into_parts()
            .0
    }

    fn check(head: &Parts, now: &str) -> S3Result<Payload> {
        Claim::of(head, httpdate::parse_http_date(now).unwrap())?.verify(head, None, SECRET)
    }

    fn refusal(head: &Parts, now: &str) -> String {
        check(head, now).err().map(|error| error.code().as_str().into()).unwrap_or_default()
    }

    /// Returns the payload of the reference's upload in signed chunks.
    pub(crate) fn chunked_payload() -> Payload {
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={SCOPE},SignedHeaders=content-encoding;content-length;host;x-amz-content-sha256;\
             x-amz-date;x-amz-decoded-content-length;x-amz-storage-class,\
             Signature=4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9"
        );
        let headers = [
            ("authorization", &authorization[..]),
            ("content-encoding", "aws-chunked"),
            ("content-length", "66824"),
            ("host", "s3.amazonaws.com"),
            ("x-amz-content-sha256", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"),
            ("x-amz-date", "20130524T000000Z"),
            ("x-amz-decoded-content-length", "66560"),
            ("x-amz-storage-class", "REDUCED_REDUNDANCY"),
        ];
        check(&head("PUT", "/examplebucket/chunkObject.txt", &headers), SIGNED_AT).unwrap()
    }

    #[test]
    fn header_signature_covers_the_request_and_its_time() {
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={SCOPE}, SignedHeaders=host;range;x-amz-content-sha256;x-amz-date, \
             Signature=f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"
        );
        let empty = sha256(b"");
        let signed = [
            ("authorization", &authorization[..]),
            ("host", "examplebucket.s3.amazonaws.com"),
            ("range", "bytes=0-9"),
            ("x-amz-content-sha256", &empty),
            ("x-amz-date", "20130524T000000Z"),
        ];
        assert_eq!(refusal(&head("GET", "/test.txt", &signed), SIGNED_AT), "");
        assert_eq!(
            refusal(&head("GET", "/test.txt", &signed), "Fri, 24 May 2013 00:16:00 GMT"),
            "RequestTimeTooSkewed"
        );
        for (method, uri) in [("PUT", "/test.txt"), ("GET", "/test.txt?tagging"), ("GET", "/other")] {
            assert_eq!(
                refusal(&head(method, uri, &signed), SIGNED_AT),
                "SignatureDoesNotMatch",
                "{method} {uri}"
            );
        }
        let with_copy = [&signed[..], &[("x-amz-copy-source", "a/b")]].concat();
        assert_eq!(refusal(&head("GET", "/test.txt", &with_copy), SIGNED_AT), "AccessDenied");
        assert_eq!(refusal(&head("GET", "/test.txt", &signed[1..]), SIGNED_AT), "AccessDenied");
    }

    #[test]
    fn presigned_url_expires() {
        let url = format!(
            "/test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={}&X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400\
             &X-Amz-SignedHeaders=host&X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404",
            SCOPE.replace('/', "%2F")
        );
        let get = |url: &str| head("GET", url, &[("host", "examplebucket.s3.amazonaws.com")]);
        assert_eq!(refusal(&get(&url), "Fri, 24 May 2013 23:59:59 GMT"), "");
        assert_eq!(refusal(&get(&url), "Sat, 25 May 2013 00:00:01 GMT"), "AccessDenied");
        assert_eq!(refusal(&get(&url.replace("86400", "86401")), SIGNED_AT), "SignatureDoesNotMatch");
    }

    /// Returns a URL of version 2 that signs these lines of headers.
    fn url_of_version_2(headers: &str) -> String {
        let path = "/awsexamplebucket1/photos/puppy.jpg";
        let text = format!("GET\n\n\n1175139620\n{headers}{path}");
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, SECRET.as_bytes());
        let signature = base64_simd::STANDARD.encode_to_string(ring::hmac::sign(&key, text.as_bytes()));
        format!("{path}?AWSAccessKeyId=A&Expires=1175139620&Signature={}", urlencoding::encode(&signature))
    }

    #[test]
    fn url_of_version_2_signs_the_headers_in_its_query() {
        let now = "Thu, 29 Mar 2007 03:00:00 GMT";
        let url = url_of_version_2("x-amz-acl:private\nx-amz-meta-a:b c\n");
        let get = |query: &str, headers| head("GET", &format!("{url}&x-amz-acl=private&{query}"), headers);
        assert_eq!(refusal(&get("x-amz-meta-a=b%20c", &[]), now), "");
        for changed in ["", "x-amz-meta-a=d", "x-amz-meta-a=b%20c&X-Amz-Tagging=e"] {
            assert_eq!(refusal(&get(changed, &[]), now), "SignatureDoesNotMatch", "{changed}");
        }
        assert_eq!(refusal(&get("x-amz-meta-a=b%0Ac", &[]), now), "InvalidArgument");
        // Only the value that the signature covers takes effect.
        let both = get("x-amz-meta-a=d", &[("x-amz-meta-a", "b c")]);
        assert_eq!(refusal(&both, now), "");
        assert_eq!(effective_headers(&both).unwrap()["x-amz-meta-a"], "b c");
    }

    #[test]
    fn url_of_version_2_cannot_select_another_operation() {
        let now = "Thu, 29 Mar 2007 03:00:00 GMT";
        let url = url_of_version_2("");
        assert_eq!(refusal(&head("GET", &url, &[]), now), "");
        assert_eq!(refusal(&head("GET", &format!("{url}&tagging"), &[]), now), "SignatureDoesNotMatch");
        assert_eq!(refusal(&head("GET", &url, &[("x-amz-meta-a", "b")]), now), "SignatureDoesNotMatch");
        assert_eq!(refusal(&head("GET", &url, &[]), SIGNED_AT), "AccessDenied");
    }
}
