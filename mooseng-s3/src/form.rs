//! Uploads from a browser's form. The file is streamed.

mod policy;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use hyper::header::{CONTENT_TYPE, ETAG, HeaderName, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use multer::{Field, Multipart};
use quick_xml::escape::escape;
use s3s::{Body, HttpResponse, S3Error, S3Result, s3_error};

use self::policy::Fields;
use crate::body::Pieces;
use crate::call::{Authenticated, Progress, Shared};
use crate::content::Length;
use crate::error::require;
use crate::hosts::{self, Target};
use crate::{label, screen, tag_set, write};

/// The size of the fields before the file.
const FIELD_BYTES_MAX: usize = 20 << 10;
/// The most that is read before the signature is known. It allows for the connection's buffer.
const UNSIGNED_BYTES_MAX: usize = 512 << 10;

/// Returns the boundary of a form.
pub(crate) fn boundary(head: &Parts) -> Option<String> {
    if head.method != Method::POST {
        return None;
    }
    multer::parse_boundary(head.headers.get(CONTENT_TYPE)?.to_str().ok()?).ok()
}

/// Converts the parser's error. One that the body's stream has raised, such as that of `paced`, stays as it is.
fn malformed(error: multer::Error) -> S3Error {
    match error {
        multer::Error::StreamReadFailed(source) => match source.downcast() {
            Ok(own) => *own,
            Err(_) => s3_error!(IncompleteBody),
        },
        error => s3_error!(MalformedPOSTRequest, "{error}"),
    }
}

/// Passes on at most `allowance` bytes, and one piece at a time: the parser buffers all that is ready.
fn paced(body: Pieces, allowance: Arc<AtomicUsize>) -> Pieces {
    let pass = move |piece: bytes::Bytes| {
        let is_allowed = allowance
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(piece.len()))
            .is_ok();
        async move {
            tokio::task::yield_now().await;
            require!(is_allowed, MaxPostPreDataLengthExceededError, "Too much precedes the form's file.");
            Ok(piece)
        }
    };
    // The parser misses the first boundary if the end of the stream is ready together with it. `pause` has no items,
    // and only delays the end by one poll.
    let pause = stream::once(tokio::task::yield_now()).flat_map(|()| stream::empty());
    body.and_then(pass).chain(pause).boxed()
}

/// Returns the fields before the file, and the file.
async fn read_fields(form: &mut Multipart<'static>) -> S3Result<(Fields, Field<'static>)> {
    let mut fields = Fields::new();
    let mut bytes = 0;
    while let Some(field) = form.next_field().await.map_err(malformed)? {
        let name = field.name().unwrap_or_default().to_ascii_lowercase();
        if name == "file" {
            let file_name =
                field.file_name().and_then(|path| path.rsplit(['/', '\\']).next()).unwrap_or_default();
            fields.entry("key".into()).and_modify(|key| *key = key.replace("${filename}", file_name));
            return Ok((fields, field));
        }
        let value = String::from_utf8(field.bytes().await.map_err(malformed)?.into());
        let value = value.map_err(|_| s3_error!(InvalidArgument, "A field of the form is not UTF-8."))?;
        bytes += name.len() + value.len();
        require!(
            bytes <= FIELD_BYTES_MAX,
            MaxPostPreDataLengthExceededError,
            "A form has at most 20 KiB of fields."
        );
        let is_new = fields.insert(name, value).is_none();
        require!(is_new, InvalidArgument, "A field of the form is repeated.");
    }
    Err(s3_error!(InvalidArgument, "The form has no field named file."))
}

/// Returns the headers of the equivalent PUT.
fn as_headers(fields: &Fields) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        screen::check_option(if name == "acl" { "x-amz-acl" } else { name }, value.as_bytes())?;
        let (name, value) = match &name[..] {
            "tagging" => tag_set::as_header(value)?,
            name if label::is_stored(name)
                || name.starts_with("x-amz-checksum-")
                || name == "content-md5" =>
            {
                (name, value.clone())
            }
            _ => continue,
        };
        let header = HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        let (name, value) =
            header.ok_or_else(|| s3_error!(InvalidArgument, "The field {name:?} cannot be a header."))?;
        headers.insert(name, value);
    }
    Ok(headers)
}

pub(crate) async fn upload(
    shared: &Arc<Shared>,
    head: &Parts,
    target: &Target,
    (body, boundary): (Pieces, String),
    progress: &Arc<Progress>,
) -> S3Result<HttpResponse> {
    require!(
        !target.bucket.is_empty() && target.key.is_empty(),
        MethodNotAllowed,
        "A form is posted to its bucket."
    );
    screen::check_parameters("post_object", &[], &head.method, &head.uri)?;
    let allowance = Arc::new(AtomicUsize::new(UNSIGNED_BYTES_MAX));
    let (fields, file) =
        read_fields(&mut Multipart::new(paced(body, Arc::clone(&allowance)), boundary)).await?;
    let name = fields.get("key").filter(|key| !key.is_empty()).cloned();
    let name =
        name.ok_or_else(|| s3_error!(InvalidArgument, "The form needs a field named key before its file."))?;
    let signed = policy::Signed::of(&fields)?;
    let key = shared.keys.find(signed.access_key()).await?;
    let policy = signed.verify(key.secret())?;
    let mut request = Authenticated::new(head, key, progress);
    progress.form_key.set(name.clone()).ok();
    let lengths = policy::check(&policy, &fields, &target.bucket, SystemTime::now())?;
    // The form is authenticated, so the limit on unsigned bytes no longer applies.
    allowance.store(usize::MAX, Ordering::Relaxed);
    // The form's policy covers neither the request's headers nor its query, so the operation sees only the signed
    // fields, and the host.
    request.headers = as_headers(&fields)?;
    request.uri = Default::default();
    request.headers.extend(head.headers.get("host").map(|host| (hyper::header::HOST, host.clone())));
    request.body = file.map_err(malformed).boxed();
    let bucket = target.bucket.clone();
    let object = name.clone();
    let (etag, _) = shared
        .run("post_object", request, move |call| {
            write::store(call, &bucket, &object, &Length::Within(lengths))
        })
        .await?;
    let path = format!(
        "{}/{}",
        head.uri.path().trim_end_matches('/'),
        urlencoding::encode(&name).replace("%2F", "/")
    );
    let location = hosts::absolute_url(&shared.url, &head.headers, &path);
    Ok(Stored { bucket: &target.bucket, key: &name, etag: format!("\"{}\"", etag.value()), location }
        .response(&fields))
}

struct Stored<'a> {
    bucket: &'a str,
    key: &'a str,
    etag: String,
    location: String,
}

impl Stored<'_> {
    /// Returns the response that the form has asked for.
    fn response(self, fields: &Fields) -> HttpResponse {
        let Self { bucket, key, etag, location } = self;
        let redirect = ["success_action_redirect", "redirect"]
            .iter()
            .find_map(|name| fields.get(*name))
            .filter(|url| !url.is_empty());
        let (status, location, body) = match (
            redirect,
            fields.get("success_action_status").map(String::as_str),
        ) {
            (Some(url), _) => {
                let [key, etag] = [key, &etag].map(urlencoding::encode);
                let separator = if url.contains('?') { '&' } else { '?' };
                (
                    StatusCode::SEE_OTHER,
                    format!("{url}{separator}bucket={bucket}&key={key}&etag={etag}"),
                    Body::empty(),
                )
            }
            (None, Some("201")) => {
                let [url, key, etag] = [&location, key, &etag].map(escape);
                let elements = format!(
                    "<Location>{url}</Location><Bucket>{bucket}</Bucket><Key>{key}</Key><ETag>{etag}</ETag>"
                );
                let body = format!(
                    r#"<?xml version="1.0" encoding="UTF-8"?><PostResponse>{elements}</PostResponse>"#
                );
                (StatusCode::CREATED, location, body.into())
            }
            (None, Some("200")) => (StatusCode::OK, location, Body::empty()),
            (None, _) => (StatusCode::NO_CONTENT, location, Body::empty()),
        };
        let mut response = HttpResponse::new(body);
        *response.status_mut() = status;
        let headers = [(ETAG, etag), (LOCATION, location), (CONTENT_TYPE, "application/xml".into())];
        for (name, text) in headers {
            // A conversion from a string would refuse all but ASCII.
            if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
                response.headers_mut().insert(name, value);
            }
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_may_have_any_characters() {
        let stored = Stored { bucket: "b", key: "k", etag: "e".into(), location: String::new() };
        let fields = Fields::from([("success_action_redirect".into(), "https://example.com/é".into())]);
        let response = stored.response(&fields);
        let expected = "https://example.com/é?bucket=b&key=k&etag=e";
        assert_eq!(response.headers()[LOCATION], expected.as_bytes());
    }
}
