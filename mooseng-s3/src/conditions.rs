//! The conditional headers (RFC 9110).

use s3s::{S3Error, S3ErrorCode};

use crate::call::Call;
use crate::error::{Result, require};
use crate::label::Object;

/// Whether a comma-separated list of ETags has that of the object, or `*`.
pub(crate) fn matches(tags: &str, object: &Object) -> bool {
    let own = object.etag();
    tags.split(',')
        .map(|tag| tag.trim().trim_start_matches("W/").trim_matches('"'))
        .any(|tag| tag == "*" || tag == own.value())
}

/// Checks the conditions of a read, whose names begin with `prefix` for the source of a copy.
pub(crate) fn check_read(call: &Call, prefix: &str, object: &Object) -> Result<()> {
    // Takes the names of two headers, of which the one with ETags has precedence over the one with a date. Returns
    // whether the object is as the header states, or `None` if the request has no such condition.
    let is_same = |tags: &str, date: &str| {
        let by_date = || {
            let since = httpdate::parse_http_date(call.header(&[prefix, date].concat())?).ok()?;
            Some(object.modified() <= since)
        };
        call.header(&[prefix, tags].concat()).map(|tags| matches(tags, object)).or_else(by_date)
    };
    require!(
        is_same("if-match", "if-unmodified-since") != Some(false),
        PreconditionFailed,
        "The object has changed."
    );
    if is_same("if-none-match", "if-modified-since") != Some(true) {
        return Ok(());
    }
    // For the source of a copy, this is a failed precondition. Only a plain read gets `304 Not Modified`.
    require!(prefix.is_empty(), PreconditionFailed, "The object has not changed.");
    let mut error = S3Error::new(S3ErrorCode::NotModified);
    error.set_headers(
        object.etag().to_http_header().map(|value| (hyper::header::ETAG, value)).into_iter().collect(),
    );
    Err(error.into())
}

/// Whether the client still has the content to which its range refers.
pub(crate) fn allows_range(call: &Call, object: &Object) -> bool {
    call.header("if-range").is_none_or(|validator| {
        matches(validator, object) || httpdate::parse_http_date(validator).ok() == Some(object.modified())
    })
}

/// Whether a write has conditions.
pub(crate) fn guard_write(call: &Call) -> bool {
    call.header("if-match").or(call.header("if-none-match")).is_some()
}

/// Checks the conditions of a write against `old`, the object that has the key, if any.
pub(crate) fn check_write(call: &Call, old: Option<&Object>) -> Result<()> {
    require!(old.is_some() || call.header("if-match").is_none(), NoSuchKey, "The key does not exist.");
    // Returns whether the header lists the object's ETag; `None` without the header, or without an object.
    let is_same = |name| Some(matches(call.header(name)?, old?));
    require!(is_same("if-match") != Some(false), PreconditionFailed, "The object has changed.");
    require!(is_same("if-none-match") != Some(true), PreconditionFailed, "The object exists.");
    Ok(())
}
