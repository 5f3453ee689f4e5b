//! Takes a request from its arrival to the end of its response.

mod record;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use hyper::body::{Body as _, Incoming};
use hyper::header::{ACCEPT_RANGES, CONNECTION, CONTENT_RANGE, EXPECT, HeaderValue, ORIGIN, VARY};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use s3s::{HttpResponse, S3Result, StdError};

use self::record::{Record, Recorded};
use crate::call::{Authenticated, Progress, Shared};
use crate::connections::Serving;
use crate::hosts::Target;
use crate::route::Router;
use crate::signature::{self, Claim};
use crate::{body, cors, form, screen, xml};

#[derive(Clone)]
pub(crate) struct Front {
    router: Router,
    pub(crate) shared: Arc<Shared>,
}

impl Front {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self { router: Router::new(shared), shared: Arc::clone(shared) }
    }

    pub(crate) async fn answer(
        self,
        request: Request<Incoming>,
        peer: IpAddr,
        serving: Serving,
    ) -> Result<Response<Recorded>, StdError> {
        let (head, body) = request.into_parts();
        let target = self.shared.domains.target(&head);
        let has_body = !body.is_end_stream();
        let record = Record::begin(&self.shared, &head, &target, peer, serving);
        let progress = Arc::clone(&record.progress);
        let mut response =
            self.respond(&head, body, &target, &progress).await.or_else(s3s::S3Error::to_http_response)?;
        complete(&mut response, &progress.id);
        if head.method != Method::OPTIONS && head.headers.contains_key(ORIGIN) {
            response
                .headers_mut()
                .extend(cors::headers(&self.shared, &head, &target, progress.key.get()).await);
        }
        let may_have_unread_body = has_body && !response.status().is_success();
        // After a request with `Expect` but without a body, botocore misreads the next response on the connection.
        let expects_in_vain = head.headers.contains_key(EXPECT) && !has_body;
        if may_have_unread_body || expects_in_vain || !self.shared.connections.has_room() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(record.attach(response))
    }

    async fn respond(
        &self,
        head: &Parts,
        body: Incoming,
        target: &Target,
        progress: &Arc<Progress>,
    ) -> S3Result<HttpResponse> {
        screen::check(head)?;
        if head.method == Method::OPTIONS {
            return cors::preflight(&self.shared, head, target).await;
        }
        if let Some(boundary) = form::boundary(head) {
            return form::upload(&self.shared, head, target, (body::raw(body), boundary), progress).await;
        }
        let claim = Claim::of(head, SystemTime::now())?;
        let key = self.shared.keys.find(claim.access_key()).await?;
        let payload = claim.verify(head, target.is_in_host.then_some(&target.bucket[..]), key.secret())?;
        let mut request = Authenticated::new(head, key, progress);
        request.headers = signature::effective_headers(head)?;
        request.body = body::decoded(body::raw(body), payload, Arc::clone(&request.trailers));
        self.router.route(request, target).await
    }
}

/// Adds what every response has, and gives a response with a range the status 206.
fn complete(response: &mut HttpResponse, id: &str) {
    // Any body but the content of an object is XML, and only responses with an object have `Accept-Ranges`.
    let xml = response
        .body()
        .bytes()
        .filter(|xml| !xml.is_empty() && !response.headers().contains_key(ACCEPT_RANGES));
    if let Some(xml) = xml {
        *response.body_mut() = xml::completed(&xml, id).into();
    }
    if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    let headers = response.headers_mut();
    headers.extend(HeaderValue::from_str(id).map(|id| (s3s::header::X_AMZ_REQUEST_ID, id)));
    // A browser must not reuse a response without the headers of CORS for a request that needs them.
    headers.entry(VARY).or_insert(HeaderValue::from_static("Origin"));
}
