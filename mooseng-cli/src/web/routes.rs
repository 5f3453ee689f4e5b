//! The routes of the web view: the embedded page, and its data as JSON. None changes anything.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use mooseng_admin::Credentials;
use mooseng_env::{Clock as _, SystemClock};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};

use super::access::{Access, Viewer};
use super::cache::{Cache, Lookup};
use super::query::Query;
use super::tabs::{self, Tab};
use super::withhold;
use crate::monitor::view::View;
use crate::monitor::{DAY, FileAtRisk, HISTORY_POINTS_MAX, Monitor, Point, Status};
use crate::overview::Backup;

/// The time between samples.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);

const SCRIPT: &str = "text/javascript; charset=utf-8";
/// The path, type and content of each file of the page.
const FILES: [(&str, &str, &str); 14] = [
    ("/", "text/html; charset=utf-8", include_str!("../../web/index.html")),
    ("/icon.svg", "image/svg+xml", include_str!("../../web/icon.svg")),
    ("/style.css", "text/css; charset=utf-8", include_str!("../../web/style.css")),
    ("/chart.js", SCRIPT, include_str!("../../web/chart.js")),
    ("/dom.js", SCRIPT, include_str!("../../web/dom.js")),
    ("/format.js", SCRIPT, include_str!("../../web/format.js")),
    ("/main.js", SCRIPT, include_str!("../../web/main.js")),
    ("/nodes.js", SCRIPT, include_str!("../../web/nodes.js")),
    ("/overview.js", SCRIPT, include_str!("../../web/overview.js")),
    ("/services.js", SCRIPT, include_str!("../../web/services.js")),
    ("/storage.js", SCRIPT, include_str!("../../web/storage.js")),
    ("/tabs.js", SCRIPT, include_str!("../../web/tabs.js")),
    ("/token.js", SCRIPT, include_str!("../../web/token.js")),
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
    /// For listing directories.
    clients: Vec<Credentials>,
    tabs: Mutex<Cache>,
    clock: SystemClock,
}

#[derive(Serialize)]
struct Reply {
    schema: u32,
    #[serde(flatten)]
    view: View,
    files_at_risk: Vec<FileAtRisk>,
    backup: Option<Backup>,
    paths_withheld: bool,
    interval_ms: u64,
    history_points_max: usize,
    history: Vec<Point>,
}

pub(super) fn router(monitor: Monitor, access: Access, clients: Vec<Credentials>) -> Router {
    let site =
        Arc::new(Site { monitor, access, clients, tabs: Mutex::default(), clock: SystemClock::default() });
    let mut router = Router::new()
        .route("/api/view", get(view))
        .route("/api/peaks", get(peaks))
        .route("/api/{tab}", get(tab));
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

/// A request that gets no data.
#[derive(Debug)]
enum Refusal {
    NeedsToken,
    Malformed(&'static str),
    NoSuchTab,
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        match self {
            Self::NeedsToken => {
                let advice = "send the token of `mooseng web` as `Authorization: Bearer TOKEN`\n";
                (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], advice).into_response()
            }
            Self::Malformed(advice) => (StatusCode::BAD_REQUEST, format!("{advice}\n")).into_response(),
            Self::NoSuchTab => StatusCode::NOT_FOUND.into_response(),
        }
    }
}

/// Serializes the data, and withholds its paths from a guest, which is a local user without the token. All data
/// leaves through this function.
fn reply(viewer: Viewer, data: &impl Serialize) -> Response {
    let json = match viewer {
        Viewer::Administrator => serde_json::to_string(data),
        Viewer::Guest => serde_json::to_value(data).map(|mut data| {
            withhold::paths(&mut data);
            data.to_string()
        }),
    };
    match json {
        Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// `?after=UNIX_MS` leaves out the samples that the page already has.
async fn view(State(site): State<Arc<Site>>, headers: HeaderMap, uri: Uri) -> Result<Response, Refusal> {
    let viewer = site.access.viewer(&headers).ok_or(Refusal::NeedsToken)?;
    let after = Query::of(&uri).number("after", 0);
    let after = after.ok_or(Refusal::Malformed("`after` must be a Unix time in milliseconds"))?;
    let files_at_risk = site.monitor.visit();
    let (view, history) = site.monitor.view(after);
    let data = Reply {
        schema: 1,
        view,
        files_at_risk,
        backup: site.monitor.status().and_then(|status| status.ok()?.overview.backup.clone()),
        paths_withheld: viewer == Viewer::Guest,
        interval_ms: INTERVAL.as_millis() as u64,
        history_points_max: HISTORY_POINTS_MAX,
        history,
    };
    Ok(reply(viewer, &data))
}

/// `?range_s=SECONDS` selects the period.
async fn peaks(State(site): State<Arc<Site>>, headers: HeaderMap, uri: Uri) -> Result<Response, Refusal> {
    let viewer = site.access.viewer(&headers).ok_or(Refusal::NeedsToken)?;
    let range = Query::of(&uri)
        .number("range_s", DAY.as_secs())
        .filter(|seconds| (1..=DAY.as_secs()).contains(seconds));
    let range = range.ok_or(Refusal::Malformed("`range_s` must be a number of seconds from 1 to 86400"))?;
    Ok(reply(viewer, &site.monitor.peaks(Duration::from_secs(range))))
}

/// Replies with 202 while the tab is being fetched, so that no request waits for the cluster.
async fn tab(
    State(site): State<Arc<Site>>,
    Path(name): Path<String>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Refusal> {
    let viewer = site.access.viewer(&headers).ok_or(Refusal::NeedsToken)?;
    let tab = Tab::parse(&name, Query::of(&uri)).map_err(Refusal::Malformed)?.ok_or(Refusal::NoSuchTab)?;
    if viewer == Viewer::Guest && !tab.is_for_guests() {
        return Err(Refusal::NeedsToken);
    }
    site.monitor.visit();
    let content = match site.monitor.status() {
        None => None,
        Some(Err(error)) => Some(Arc::new(tabs::failure(&error))),
        Some(Ok(status)) => site.content(tab, status),
    };
    Ok(match content {
        Some(content) => reply(viewer, &*content),
        None => {
            let pending = reply(viewer, &json!({ "schema": 1, "pending": true }));
            (StatusCode::ACCEPTED, [(header::RETRY_AFTER, "1")], pending).into_response()
        }
    })
}

impl Site {
    /// Returns a tab's content if it is current, and otherwise has it fetched.
    fn content(self: &Arc<Self>, tab: Tab, status: Arc<Status>) -> Option<Arc<Value>> {
        let mut tabs = self.tabs.lock();
        match tabs.look_up(&tab, self.clock.monotonic()) {
            Lookup::Current(content) => return Some(content),
            Lookup::Wait => return None,
            Lookup::Fetch => {}
        }
        let site = Arc::clone(self);
        let fetched = tab.clone();
        let fetch = move || {
            let content = fetched.fetch(&status, &site.clients);
            site.tabs.lock().store(fetched, content, site.clock.monotonic());
        };
        // The thread is not joined: it changes nothing in the cluster, and the timeouts of its calls end it.
        if let Err(error) = std::thread::Builder::new().name("web-tab".into()).spawn(fetch) {
            tabs.store(
                tab,
                tabs::failure(&format!("cannot start a thread: {error}")),
                self.clock.monotonic(),
            );
        }
        None
    }
}
