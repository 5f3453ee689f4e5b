//! The routes of the web view: the embedded page, and the view as JSON. None changes anything.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use serde::Serialize;

use super::access::Access;
use crate::monitor::view::View;
use crate::monitor::{FileAtRisk, HISTORY_POINTS_MAX, Monitor, Point};

/// The time between samples.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);

const SCRIPT: &str = "text/javascript; charset=utf-8";
/// The path, type and content of each file of the page.
const FILES: [(&str, &str, &str); 10] = [
    ("/", "text/html; charset=utf-8", include_str!("../../web/index.html")),
    ("/icon.svg", "image/svg+xml", include_str!("../../web/icon.svg")),
    ("/style.css", "text/css; charset=utf-8", include_str!("../../web/style.css")),
    ("/chart.js", SCRIPT, include_str!("../../web/chart.js")),
    ("/dom.js", SCRIPT, include_str!("../../web/dom.js")),
    ("/format.js", SCRIPT, include_str!("../../web/format.js")),
    ("/main.js", SCRIPT, include_str!("../../web/main.js")),
    ("/nodes.js", SCRIPT, include_str!("../../web/nodes.js")),
    ("/overview.js", SCRIPT, include_str!("../../web/overview.js")),
    ("/widgets.js", SCRIPT, include_str!("../../web/widgets.js")),
];

/// The page runs only these files, reaches only this server, and cannot turn a string into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";
/// The headers of every response.
const HEADERS: [(&str, &str); 5] = [
    ("content-security-policy", POLICY),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

#[derive(Debug)]
struct Site {
    monitor: Monitor,
    access: Access,
}

#[derive(Serialize)]
struct Reply {
    schema: u32,
    #[serde(flatten)]
    view: View,
    files_at_risk: Vec<FileAtRisk>,
    interval_ms: u64,
    history_points_max: usize,
    history: Vec<Point>,
}

pub(super) fn router(monitor: Monitor, access: Access) -> Router {
    let site = Arc::new(Site { monitor, access });
    let mut router = Router::new().route("/api/view", get(view));
    for (path, kind, content) in FILES {
        router =
            router.route(path, get(move || std::future::ready(([(header::CONTENT_TYPE, kind)], content))));
    }
    router.layer(middleware::from_fn_with_state(Arc::clone(&site), guard)).with_state(site)
}

async fn guard(State(site): State<Arc<Site>>, request: Request, next: Next) -> Response {
    let mut response = if site.access.allows_host(request.headers()) {
        next.run(request).await
    } else {
        let advice = "without a token, this server answers only as localhost: see `mooseng web --help`\n";
        (StatusCode::FORBIDDEN, advice).into_response()
    };
    for (name, value) in HEADERS {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

/// `?after=UNIX_MS` leaves out the samples that the page already has.
async fn view(State(site): State<Arc<Site>>, headers: HeaderMap, uri: Uri) -> Response {
    if !site.access.allows_data(&headers) {
        let advice = "send the token of `mooseng web` as `Authorization: Bearer TOKEN`\n";
        return (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], advice).into_response();
    }
    let after = uri.query().and_then(|query| query.split('&').find_map(|pair| pair.strip_prefix("after=")));
    let Ok(after) = after.map_or(Ok(0), str::parse) else {
        return (StatusCode::BAD_REQUEST, "`after` must be a Unix time in milliseconds\n").into_response();
    };
    let files_at_risk = site.monitor.visit();
    let (view, history) = site.monitor.view(after);
    let (interval_ms, history_points_max) = (INTERVAL.as_millis() as u64, HISTORY_POINTS_MAX);
    match serde_json::to_string(&Reply {
        schema: 1,
        view,
        files_at_risk,
        interval_ms,
        history_points_max,
        history,
    }) {
        Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
