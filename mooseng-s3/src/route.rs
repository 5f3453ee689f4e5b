//! Has `s3s` select the operation of an authenticated request.
//!
//! `s3s` refuses any header that it cannot parse, also where HTTP says to ignore it. It therefore sees only those that
//! select or shape an operation. The operations read the others from the original request.

use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use hyper::header::{CONTENT_LENGTH, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, Request, Uri};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpResponse, S3Result, s3_error};

use crate::call::{Authenticated, Original, Shared};
use crate::error::require;
use crate::hosts::Target;
use crate::keep_alive::{self, Sdk};
use crate::memory::Lease;
use crate::operations::{Operations, PARAMETERS};
use crate::{screen, xml};

const XML_BYTES_MAX: u32 = 4 << 20;
/// A body up to this size counts as part of its connection's memory. A larger one needs a lease on the memory for XML.
const SMALL_BYTES: u32 = 64 << 10;
const COPY_SOURCE: &str = "x-amz-copy-source";
const SHOWN_HEADERS: [&str; 9] = [
    "host",
    "x-amz-checksum-algorithm",
    "x-amz-checksum-type",
    COPY_SOURCE,
    "x-amz-copy-source-range",
    "x-amz-max-parts",
    "x-amz-metadata-directive",
    "x-amz-object-attributes",
    "x-amz-part-number-marker",
];

#[derive(Clone)]
pub(crate) struct Router {
    service: S3Service,
    shared: Arc<Shared>,
}

impl Router {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        let mut service = S3ServiceBuilder::new(Operations(Arc::clone(shared)));
        service.set_host(shared.domains.clone());
        let mut config = S3Config::default();
        // Otherwise `x-id=PutObject` would turn a copy into an upload of no bytes, which empties the object.
        config.operation_id_routing = false;
        service.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        Self { service: service.build(), shared: Arc::clone(shared) }
    }

    pub(crate) async fn route(&self, mut request: Authenticated, target: &Target) -> S3Result<HttpResponse> {
        screen::check_selectors(PARAMETERS, &request.uri)?;
        let has_parameter = |wanted| screen::query(&request.uri).any(|(name, _)| name == wanted);
        // A copy, or the completion of a multipart upload, can outlast a client's timeout. `keep_alive` prevents that
        // for the AWS SDKs.
        let is_slow = (request.method == Method::PUT && request.headers.contains_key(COPY_SOURCE))
            || (request.method == Method::POST && has_parameter("uploadId"));
        // The body of an object or a part is streamed by its operation. Any other body is XML, which `s3s` parses.
        let has_content =
            request.method == Method::PUT && !target.key.is_empty() && !has_parameter("tagging");
        let (xml, lease) =
            if has_content { (Bytes::new(), None) } else { self.read_xml(&mut request).await? };
        // `shown` is the reduced request that `s3s` sees. The original travels in its extensions.
        let mut shown = Request::new(Body::from(xml.clone()));
        *shown.method_mut() = request.method.clone();
        *shown.uri_mut() = shown_uri(&request.uri)?;
        *shown.headers_mut() = shown_headers(&request.headers);
        shown.headers_mut().insert(CONTENT_LENGTH, xml.len().into());
        let service = self.service.clone();
        let progress = Arc::clone(&request.progress);
        let sdk = Sdk::of(&request.headers);
        shown.extensions_mut().insert(Original::new(request));
        let answer = async move {
            let _lease = lease;
            service.call(shown).await.map_err(|error| s3_error!(InternalError, "{error:?}"))
        };
        match sdk {
            Some(sdk) if is_slow => keep_alive::respond(answer.boxed(), sdk, progress).await,
            _ => answer.await,
        }
    }

    async fn read_xml(&self, request: &mut Authenticated) -> S3Result<(Bytes, Option<Lease>)> {
        let mut xml = Vec::new();
        let mut lease = None;
        while let Some(piece) = request.body.try_next().await? {
            let length = xml.len() + piece.len();
            require!(
                length <= XML_BYTES_MAX as usize,
                MaxMessageLengthExceeded,
                "A request has at most 4 MiB of XML."
            );
            if length > SMALL_BYTES as usize && lease.is_none() {
                let stated =
                    request.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
                lease = Some(
                    self.shared.xml_memory.take(stated.unwrap_or(XML_BYTES_MAX).min(XML_BYTES_MAX)).await,
                );
            }
            xml.extend(piece);
        }
        request.body = stream::empty().boxed();
        Ok((xml::plain(&xml)?.into(), lease))
    }
}

/// Removes the parameters that would make `s3s` check a signature, or set headers.
fn shown_uri(uri: &Uri) -> S3Result<Uri> {
    let is_hidden =
        |name: &str| ["Signature", "X-Amz-Signature"].contains(&name) || name.starts_with("response-");
    let is_shown = |pair: &&str| form_urlencoded::parse(pair.as_bytes()).all(|(name, _)| !is_hidden(&name));
    let pairs: Vec<_> = uri.query().unwrap_or_default().split('&').filter(is_shown).collect();
    format!("{}?{}", uri.path(), pairs.join("&")).parse().map_err(|_| s3_error!(InvalidURI))
}

fn shown_headers(all: &HeaderMap) -> HeaderMap {
    let shown = all.iter().filter(|(name, _)| SHOWN_HEADERS.contains(&name.as_str()));
    shown.filter_map(|(name, value)| Some((name.clone(), shown_value(name, value)?))).collect()
}

/// Encodes a header's value as `s3s` expects it.
fn shown_value(name: &HeaderName, value: &HeaderValue) -> Option<HeaderValue> {
    let escape = |byte: &u8| match byte {
        // AWS reads a space here, and s5cmd sends one this way. `s3s` would copy the key with a plus sign.
        b'+' if name == COPY_SOURCE => "%20".to_owned(),
        _ if byte.is_ascii() => char::from(*byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    HeaderValue::try_from(value.as_bytes().iter().map(escape).collect::<String>()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signature::tests::head;

    #[test]
    fn router_sees_only_what_it_needs() {
        let headers = [("expires", "0"), ("range", "bytes=0-1,4-5"), (COPY_SOURCE, "b/é%20+%2B")];
        let head = head("GET", "/b/k?%53ignature=a&partNumber=2&response-expires=0", &headers);
        assert_eq!(shown_uri(&head.uri).unwrap(), "/b/k?partNumber=2");
        let shown = shown_headers(&head.headers);
        assert!(shown.len() == 1 && shown[COPY_SOURCE] == "b/%C3%A9%20%20%2B");
    }
}
