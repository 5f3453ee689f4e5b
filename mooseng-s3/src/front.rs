//! Passes a request to `s3s`, and completes its response.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::header::{ACCEPT_RANGES, CONNECTION, CONTENT_RANGE, EXPECT, HeaderValue};
use hyper::{Method, Request, StatusCode};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpResponse, StdError};
use tokio::time::timeout;

use crate::call::Shared;
use crate::framing::Framing;
use crate::operations::Operations;
use crate::screen;

/// How long a client may take for its headers, or pause in a body.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(60);
const XML_BYTES_MAX: usize = 4 << 20;
/// The interval of the blanks that keep a client from timing out.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
const DECLARATION: &[u8] = br#"<?xml version="1.0" encoding="UTF-8"?>"#;

type Answer = Result<HttpResponse, StdError>;

#[derive(Clone)]
pub(crate) struct Front {
    service: S3Service,
    shared: Arc<Shared>,
}

impl Front {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        let mut service = S3ServiceBuilder::new(Operations(Arc::clone(shared)));
        let mut config = S3Config::default();
        config.xml_max_body_size = XML_BYTES_MAX;
        service.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        service.set_host(shared.domains.clone());
        service.set_auth(shared.keys.clone());
        Self { service: service.build(), shared: Arc::clone(shared) }
    }

    pub(crate) async fn answer(self, request: Request<Incoming>, peer: IpAddr) -> Answer {
        let (mut head, body) = request.into_parts();
        head.extensions.insert(peer);
        let (has_body, expects) = (!body.is_end_stream(), head.headers.contains_key(EXPECT));
        let copies = (head.method == Method::PUT && head.headers.contains_key("x-amz-copy-source"))
            || (head.method == Method::POST && screen::query(&head.uri).any(|(name, _)| name == "uploadId"));
        let mut response = match screen::check(&head, SystemTime::now()) {
            Err(error) => error.to_http_response()?,
            Ok(()) => {
                let body = if has_body { bounded(body, Framing::of(&head.headers)) } else { Body::empty() };
                let answer: BoxFuture<'static, Answer> = Box::pin(async move {
                    Ok(escaped(self.service.call(Request::from_parts(head, body)).await?))
                });
                if copies { kept_alive(answer).await? } else { answer.await? }
            }
        };
        if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        let may_have_unread_body = has_body && !response.status().is_success();
        // botocore then misreads the next response on the connection.
        let expects_in_vain = expects && !has_body;
        if may_have_unread_body || expects_in_vain {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        self.shared.metrics.responded(response.status());
        Ok(response)
    }
}

/// Escapes carriage returns in XML, which a parser would turn into newlines. Only objects have `Accept-Ranges`.
fn escaped(mut response: HttpResponse) -> HttpResponse {
    let xml = response.body().bytes().filter(|_| !response.headers().contains_key(ACCEPT_RANGES));
    if let Some(xml) = xml.filter(|xml| xml.contains(&b'\r')) {
        *response.body_mut() = String::from_utf8_lossy(&xml).replace('\r', "&#13;").into();
    }
    response
}

fn body_of(pieces: impl Stream<Item = Result<Bytes, StdError>> + Send + 'static) -> Body {
    Body::http_body_unsync(StreamBody::new(pieces.map_ok(Frame::data)))
}

/// Limits the pauses in a body, and the size of its chunks.
fn bounded(body: Incoming, framing: Framing) -> Body {
    let pieces = stream::try_unfold((body.into_data_stream(), framing), |(mut body, mut framing)| async {
        let Some(data) = timeout(IDLE_MAX, body.next()).await? else { return Ok(None) };
        Ok::<_, StdError>(Some((stream::iter(framing.feed(data?)?).map(Ok), (body, framing))))
    });
    body_of(pieces.try_flatten())
}

/// Like AWS, answers a slow copy with 200, blanks, and at last its result or error.
async fn kept_alive(mut answer: BoxFuture<'static, Answer>) -> Answer {
    if let Ok(response) = timeout(KEEP_ALIVE, &mut answer).await {
        return response;
    }
    let rest = stream::try_unfold(Some(answer), |answer| async {
        let Some(mut answer) = answer else { return Ok(None) };
        let Ok(response) = timeout(KEEP_ALIVE, &mut answer).await else {
            return Ok(Some((" ".into(), Some(answer))));
        };
        let xml = response?.body().bytes().unwrap_or_default();
        Ok(Some((xml.slice_ref(xml.strip_prefix(DECLARATION).unwrap_or(&xml)), None)))
    });
    Ok(HttpResponse::new(body_of(stream::iter([Ok(DECLARATION.into())]).chain(rest))))
}
