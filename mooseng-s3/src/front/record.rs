//! Accounts for a request once its response has been sent, or its client has left.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Instant, SystemTime};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::{HttpResponse, StdError};

use crate::access_log::Entry;
use crate::call::{Progress, Shared};
use crate::connections::Serving;
use crate::hosts::Target;

pub(super) struct Record {
    pub(super) progress: Arc<Progress>,
    shared: Arc<Shared>,
    method: Method,
    target: Target,
    began_wall: SystemTime,
    began: Instant,
    status: Option<StatusCode>,
    sent_bytes: u64,
    _serving: Serving,
}

impl Record {
    pub(super) fn begin(
        shared: &Arc<Shared>,
        head: &Parts,
        target: &Target,
        peer: IpAddr,
        serving: Serving,
    ) -> Self {
        Self {
            progress: Arc::new(Progress::new(shared.next_request_id(), peer)),
            shared: Arc::clone(shared),
            method: head.method.clone(),
            target: target.clone(),
            began_wall: SystemTime::now(),
            began: Instant::now(),
            status: None,
            sent_bytes: 0,
            _serving: serving,
        }
    }

    pub(super) fn attach(mut self, response: HttpResponse) -> Response<Recorded> {
        self.shared.metrics.responded(response.status());
        self.status = Some(response.status());
        response.map(|body| Recorded { body: Box::pin(body), record: self })
    }

    fn entry(&self) -> Entry {
        let mut time = Vec::new();
        let progress = &self.progress;
        Timestamp::from(self.began_wall).format(TimestampFormat::DateTime, &mut time).ok();
        Entry {
            time: String::from_utf8_lossy(&time).into(),
            request_id: progress.id.clone(),
            client: progress.peer,
            access_key: progress.key.get().map(|key| key.name.clone()),
            method: self.method.to_string(),
            operation: progress.operation.get().copied(),
            bucket: self.target.bucket.clone(),
            key: progress.form_key.get().unwrap_or(&self.target.key).clone(),
            status: progress.late_status.get().copied().or(self.status).map(Into::into),
            sent_bytes: self.sent_bytes,
            duration_ms: self.began.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
        }
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let Some(log) = &self.shared.access_log else { return };
        let is_logged = log.add(self.entry());
        if !is_logged {
            self.shared.metrics.unlogged.add(1);
        }
    }
}

/// The body of a response, with the record of its request.
pub(crate) struct Recorded {
    body: Pin<Box<s3s::Body>>,
    record: Record,
}

impl Body for Recorded {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let frame = ready!(self.body.as_mut().poll_frame(context));
        if let Some(Ok(sent)) = &frame
            && let Some(data) = sent.data_ref()
        {
            self.record.sent_bytes += data.len() as u64;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        Body::size_hint(&self.body)
    }
}
