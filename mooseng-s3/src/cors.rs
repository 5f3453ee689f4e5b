//! Cross-origin requests of browsers, which each bucket allows by its rules.

mod rules;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use hyper::header::{ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN};
use hyper::http::request::Parts;
use hyper::{HeaderMap, StatusCode};
use s3s::{Body, HttpResponse, S3Result, dto, s3_error};

use self::rules::CorsRequest;
use crate::call::{Call, Shared};
use crate::error::{Result, custom};
use crate::hosts::Target;
use crate::keys::Key;
use crate::signature::Claim;
use crate::{buckets, xml};

const XATTR: &str = "user.mooseng.s3.cors";
/// How long a response waits for a bucket's rules.
const WAIT_MAX: Duration = Duration::from_secs(20);

pub(crate) fn get(call: &mut Call, input: dto::GetBucketCorsInput) -> Result<dto::GetBucketCorsOutput> {
    let stored = call.bucket(&input.bucket)?.xattr("/", XATTR)?.and_then(|value| parse(&value));
    let none = || custom("NoSuchCORSConfiguration", StatusCode::NOT_FOUND, "The bucket has no CORS rules.");
    Ok(dto::GetBucketCorsOutput { cors_rules: Some(stored.ok_or_else(none)?) })
}

pub(crate) fn put(call: &mut Call, input: dto::PutBucketCorsInput) -> Result<dto::PutBucketCorsOutput> {
    rules::check(&input.cors_configuration.cors_rules)?;
    buckets::set_document(call, &input.bucket, XATTR, Some(xml::write(&input.cors_configuration)?))
        .map(|()| Default::default())
}

pub(crate) fn delete(
    call: &mut Call,
    input: dto::DeleteBucketCorsInput,
) -> Result<dto::DeleteBucketCorsOutput> {
    buckets::set_document(call, &input.bucket, XATTR, None).map(|()| Default::default())
}

fn parse(value: &[u8]) -> Option<Vec<dto::CORSRule>> {
    xml::parse::<dto::CORSConfiguration>(value).ok().map(|configuration| configuration.cors_rules)
}

/// Returns the keys in whose exports the bucket may be: the key that the request names, or else one for each export. A
/// preflight names its key only in a presigned URL.
async fn candidates(shared: &Shared, head: &Parts, signer: Option<&Arc<Key>>) -> Vec<Arc<Key>> {
    if let Some(key) = signer {
        return vec![Arc::clone(key)];
    }
    if let Ok(claim) = Claim::of(head, SystemTime::now())
        && let Ok(key) = shared.keys.find(claim.access_key()).await
    {
        return vec![key];
    }
    let by_export: BTreeMap<_, _> =
        shared.keys.all().await.into_iter().map(|key| (key.export.name.clone(), key)).collect();
    by_export.into_values().collect()
}

/// Returns the rules of the bucket of this name in a key's export. A failure counts as no rules, and so allows nothing:
/// the bucket may well be in the export of another key.
fn stored_rules(key: &Key, bucket: &str, deadline: Instant) -> Option<Vec<dto::CORSRule>> {
    // The export may have been removed.
    let export = key.fs.unpaced().with_deadline(deadline).with_export(&key.export, 0, 0).ok()?;
    // It may have no such bucket.
    let bucket = crate::tree::as_root(&export).with_root(bucket).ok()?;
    match bucket.xattr("/", XATTR) {
        Ok(Some(document)) => parse(&document),
        // The bucket has no rules, or the masters have not answered in time.
        Ok(None) | Err(_) => None,
    }
}

/// Returns the headers of the first rule that allows a request.
async fn decide(
    shared: &Shared,
    keys: Vec<Arc<Key>>,
    bucket: String,
    request: CorsRequest,
) -> S3Result<Option<HeaderMap>> {
    let turn = Arc::clone(&shared.turns).try_acquire_owned().map_err(|_| s3_error!(SlowDown))?;
    let deadline = Instant::now() + WAIT_MAX;
    let find = move || {
        let _turn = turn;
        if !s3s::path::check_bucket_name(&bucket) {
            return None;
        }
        keys.iter().find_map(|key| request.granted_by(&stored_rules(key, &bucket, deadline)?))
    };
    tokio::task::spawn_blocking(find).await.map_err(|_| s3_error!(InternalError))
}

fn text(head: &Parts, name: hyper::header::HeaderName) -> Option<String> {
    Some(head.headers.get(name)?.to_str().ok()?.into())
}

pub(crate) async fn preflight(shared: &Shared, head: &Parts, target: &Target) -> S3Result<HttpResponse> {
    let (Some(origin), Some(method)) = (text(head, ORIGIN), text(head, ACCESS_CONTROL_REQUEST_METHOD)) else {
        return Err(s3_error!(InvalidRequest, "A preflight needs an origin and a method."));
    };
    let request = CorsRequest {
        origin,
        method,
        headers: text(head, ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default(),
    };
    let granted =
        decide(shared, candidates(shared, head, None).await, target.bucket.clone(), request).await?;
    let refused = || {
        custom(
            "AccessForbidden",
            StatusCode::FORBIDDEN,
            "No CORS rule of the bucket allows this origin, method and headers.",
        )
    };
    let mut response = HttpResponse::new(Body::empty());
    *response.headers_mut() = granted.ok_or_else(refused)?;
    Ok(response)
}

/// Returns the headers that let a page read the response to its request. There are none if no rule allows it, or if the
/// rules cannot be read.
pub(crate) async fn headers(
    shared: &Shared,
    head: &Parts,
    target: &Target,
    signer: Option<&Arc<Key>>,
) -> HeaderMap {
    let request = CorsRequest {
        origin: text(head, ORIGIN).unwrap_or_default(),
        method: head.method.to_string(),
        headers: String::new(),
    };
    decide(shared, candidates(shared, head, signer).await, target.bucket.clone(), request)
        .await
        .ok()
        .flatten()
        .unwrap_or_default()
}
