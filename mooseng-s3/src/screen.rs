//! Refuses the requests that `s3s` would misunderstand, and the options that the gateway would ignore. Pure.

use hyper::http::request::Parts;
use hyper::{Method, Uri};
use s3s::{S3Error, S3Result, s3_error};

use crate::error::require;

const HEAD_BYTES_MAX: usize = 16 << 10;

/// The options that the gateway does not support: the beginning of the name, and the values that are accepted anyway
/// because they ask for nothing special.
const UNSUPPORTED: [(&str, &[&str]); 12] = [
    ("x-amz-acl", &["private", "bucket-owner-full-control"]),
    ("x-amz-bucket-object-lock-", &["false"]),
    ("x-amz-copy-source-server-side-encryption", &[]),
    ("x-amz-grant-", &[]),
    ("x-amz-if-match-", &[]),
    ("x-amz-object-lock-", &[]),
    ("x-amz-rename-", &[]),
    ("x-amz-server-side-encryption", &[]),
    ("x-amz-storage-class", &["standard"]),
    ("x-amz-website-", &[]),
    ("x-amz-write-offset-bytes", &[]),
    ("versionid", &["null"]),
];

/// The parameters that any operation may have, in lower case. A URL of signature version 2 repeats its signed headers.
const COMMON: [&str; 6] =
    ["awsaccesskeyid", "content-md5", "content-type", "expires", "signature", "versionid"];

pub(crate) fn query(uri: &Uri) -> form_urlencoded::Parse<'_> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
}

pub(crate) fn check(head: &Parts) -> S3Result<()> {
    let bytes: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    let target = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
    require!(
        bytes + target <= HEAD_BYTES_MAX,
        InvalidRequest,
        "The URL and the headers have at most 16 KiB."
    );
    for name in head
        .headers
        .keys()
        .filter(|name| name.as_str().starts_with("x-amz-") && *name != "x-amz-object-attributes")
    {
        require!(
            head.headers.get_all(name).iter().count() == 1,
            InvalidArgument,
            "The header {name} is repeated."
        );
    }
    if head.method == Method::OPTIONS {
        return Ok(());
    }
    for (name, value) in &head.headers {
        check_option(name.as_str(), value.as_bytes())?;
    }
    query(&head.uri).try_for_each(|(name, value)| check_option(&name.to_ascii_lowercase(), value.as_bytes()))
}

/// Refuses a request that selects an operation which the gateway lacks. `s3s` would first parse its input, and call it
/// invalid for the headers and the body that it is not shown.
pub(crate) fn check_selectors(known: &[&[&str]], uri: &Uri) -> S3Result<()> {
    for (name, value) in query(uri) {
        let is_known = known.iter().any(|parameters| parameters.contains(&&*name));
        let lower_case = name.to_ascii_lowercase();
        let is_general = is_common(&lower_case) || lower_case.starts_with("x-amz-");
        if may_select(&name, &value) && !is_known && !is_general {
            return Err(no_such_operation(&name));
        }
    }
    Ok(())
}

/// Refuses a request with a parameter that may select another operation. `s3s` takes any that it does not know for the
/// plain operation on the same path.
pub(crate) fn check_parameters(operation: &str, known: &[&str], method: &Method, uri: &Uri) -> S3Result<()> {
    for (name, value) in query(uri) {
        let is_understood = match name.to_ascii_lowercase().as_str() {
            // A request that changes nothing may also have any parameter that does not look like a selector.
            _ if known.contains(&&*name) || (method.is_safe() && !may_select(&name, &value)) => true,
            // `x-id` names the operation, as in `PutObject`, and must agree with the one that was selected.
            "x-id" => value.eq_ignore_ascii_case(&operation.replace('_', "")),
            name if name.starts_with("x-amz-") => {
                operation.contains("copy") || !name.starts_with("x-amz-copy-source")
            }
            name => is_common(name),
        };
        if !is_understood {
            return Err(no_such_operation(&name));
        }
    }
    Ok(())
}

fn is_common(name: &str) -> bool {
    COMMON.contains(&name) || name.starts_with("response-")
}

fn no_such_operation(parameter: &str) -> S3Error {
    s3_error!(
        NotImplemented,
        "The gateway has no such operation with the parameter {}.",
        parameter.escape_debug()
    )
}

/// Whether a parameter looks like those that select operations: a word without a value. Browsers add others to defeat caches.
fn may_select(name: &str, value: &str) -> bool {
    value.is_empty()
        && name.len() >= "acl".len()
        && name.starts_with(|first: char| first.is_ascii_alphabetic())
}

pub(crate) fn check_option(name: &str, value: &[u8]) -> S3Result<()> {
    let Some((_, harmless)) = UNSUPPORTED.iter().find(|(prefix, _)| name.starts_with(prefix)) else {
        return Ok(());
    };
    let is_harmless =
        value.is_empty() || harmless.iter().any(|known| value.eq_ignore_ascii_case(known.as_bytes()));
    require!(is_harmless, NotImplemented, "The gateway cannot honour {}: omit it.", name.escape_debug());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_of_no_operation_is_refused_before_routing() {
        let passes = |query: &str| {
            let uri = format!("/bucket/key?{query}").parse().unwrap();
            check_selectors(crate::operations::PARAMETERS, &uri).is_ok()
        };
        for query in ["", "uploads", "prefix=", "cache=1&v=", "versionId=", "X-Amz-Security-Token="] {
            assert!(passes(query), "{query}");
        }
        for query in ["renameObject", "encryption", "policy", "annotation&annotationName=a"] {
            assert!(!passes(query), "{query}");
        }
    }

    #[test]
    fn parameter_of_another_operation_is_refused() {
        let passes = |method, query: &str| {
            let uri = format!("/bucket/key?{query}").parse().unwrap();
            check_parameters("put_object", &["known"], &method, &uri).is_ok()
        };
        for query in ["", "known", "x-id=PutObject", "X-Amz-Expires=1&Signature=a", "versionId=null"] {
            assert!(passes(Method::PUT, query), "{query}");
        }
        for query in ["renameObject", "uploadId=1", "x-id=CopyObject", "x-amz-copy-source=a/b", "KNOWN"] {
            assert!(!passes(Method::PUT, query), "{query}");
        }
        assert!(
            passes(Method::GET, "cache=1&v=&1699999999")
                && !passes(Method::GET, "annotation&annotationName=a")
        );
    }
}
