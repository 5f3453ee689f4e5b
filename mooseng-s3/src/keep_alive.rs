//! Keeps an AWS SDK from timing out during a slow copy or completion (docs/design/s3.md).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::HeaderMap;
use hyper::body::Frame;
use hyper::header::USER_AGENT;
use s3s::{Body, HttpResponse, S3Error, S3Result, StdError, s3_error};
use tokio::time::timeout;

use crate::call::Progress;
use crate::xml;

/// How long an operation may take before status 200 is sent, and then the time between two blanks.
const INTERVAL: Duration = Duration::from_secs(2);
const DECLARATION: &str = r#"<?xml version="1.0" encoding="UTF-8"?>"#;

/// The response of an operation in progress.
pub(crate) type Answer = BoxFuture<'static, S3Result<HttpResponse>>;

/// A client that looks for an error in the body of a response with status 200.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Sdk {
    /// boto3, s3fs and the AWS CLI, which report such an error with its code.
    Botocore,
    /// Another AWS SDK. In case its version overlooks the error, the connection breaks after it.
    Other,
}

impl Sdk {
    /// Recognizes an SDK by its user agent. Returns `None` for any other client, which must not get an early status: it
    /// may take 200 for success, and delete the source of a failed copy.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        let agent = headers.get(USER_AGENT)?.to_str().ok()?.to_ascii_lowercase();
        let names = |product: &str| agent.split(' ').any(|word| word.starts_with(product));
        if names("botocore/") || names("aws-cli/") {
            Some(Self::Botocore)
        } else if names("aws-sdk-") {
            Some(Self::Other)
        } else {
            None
        }
    }
}

/// What a body has yet to send.
enum UnsentBody {
    /// Blanks while the operation runs, and then its result or error.
    Outcome(Answer),
    /// The error has been sent, and the connection must break.
    Break,
    Nothing,
}

/// Like AWS, answers a slow operation with status 200, blanks, and at last its result or error.
pub(crate) async fn respond(mut answer: Answer, sdk: Sdk, progress: Arc<Progress>) -> S3Result<HttpResponse> {
    if let Ok(response) = timeout(INTERVAL, &mut answer).await {
        return response;
    }
    let rest =
        stream::try_unfold(UnsentBody::Outcome(answer), move |rest| next(rest, sdk, Arc::clone(&progress)));
    let pieces = stream::iter([Ok(DECLARATION.into())]).chain(rest);
    let frames = pieces.map_ok(Frame::data).map_err(StdError::from);
    Ok(HttpResponse::new(Body::http_body_unsync(StreamBody::new(frames))))
}

/// Returns the next piece of the body, and what follows it.
async fn next(rest: UnsentBody, sdk: Sdk, progress: Arc<Progress>) -> S3Result<Option<(Bytes, UnsentBody)>> {
    let mut answer = match rest {
        UnsentBody::Outcome(answer) => answer,
        UnsentBody::Break => {
            // Yielding lets the connection send the error document before it breaks. A proxy that speaks HTTP/1.0
            // cannot see the break, so its client has only that document.
            tokio::task::yield_now().await;
            return Err(s3_error!(InternalError));
        }
        UnsentBody::Nothing => return Ok(None),
    };
    let Ok(response) = timeout(INTERVAL, &mut answer).await else {
        return Ok(Some((" ".into(), UnsentBody::Outcome(answer))));
    };
    let response = response.or_else(S3Error::to_http_response)?;
    progress.late_status.set(response.status()).ok();
    let document = xml::completed(&response.body().bytes().unwrap_or_default(), &progress.id);
    // The body has already begun with the declaration.
    let document = document.trim_start_matches(DECLARATION).to_owned();
    if response.status().is_success() || sdk == Sdk::Botocore {
        return Ok(Some((document.into(), UnsentBody::Nothing)));
    }
    // The client will report only a broken connection.
    tracing::warn!(error = document, "a slow copy or completion has failed; closing its connection");
    Ok(Some((document.into(), UnsentBody::Break)))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::signature::tests::head;

    #[test]
    fn only_an_aws_sdk_gets_a_status_before_the_outcome() {
        for (agent, expected) in [
            ("Boto3/1.43.11 md/Botocore#1.43.11 ua/2.1 Botocore/1.43.11", Some(Sdk::Botocore)),
            ("aws-cli/2.36.47 md/awscrt#0.31.2 ua/2.1", Some(Sdk::Botocore)),
            ("aws-sdk-go/1.44.298 (go1.22.10; linux; amd64)", Some(Sdk::Other)),
            ("Hadoop 3.3.6, aws-sdk-java/1.12.367", Some(Sdk::Other)),
            ("object_store/0.12.4", None),
            ("MinIO (linux; amd64) minio-go/v7.0.95", None),
            ("not-botocore/1", None),
        ] {
            assert_eq!(Sdk::of(&head("PUT", "/", &[("user-agent", agent)]).headers), expected, "{agent}");
        }
        assert_eq!(Sdk::of(&HeaderMap::new()), None);
    }

    #[test]
    fn late_error_is_in_the_body_and_in_the_log() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        for (sdk, breaks) in [(Sdk::Botocore, false), (Sdk::Other, true)] {
            let progress = Arc::new(Progress::new("7".into(), [127, 0, 0, 1].into()));
            let step = |rest| runtime.block_on(next(rest, sdk, Arc::clone(&progress)));
            let refusal = async { Err(s3_error!(AccessDenied)) }.boxed();
            let (piece, rest) = step(UnsentBody::Outcome(refusal)).unwrap().unwrap();
            assert!(piece.starts_with(b"<Error><Code>AccessDenied</Code>"), "{piece:?}");
            assert_eq!(progress.late_status.get(), Some(&hyper::StatusCode::FORBIDDEN));
            assert_eq!(step(rest).is_err(), breaks);
        }
    }
}
