//! Traces requests: a span for each at the debug level, and a warning if one waits long for a disk or a server.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{Clock, WarningLimit};
use mooseng_protocol::frame::Header;
use mooseng_protocol::rpc;
use parking_lot::Mutex;
use tracing::Span;

/// A wait of this length is slow, even for a hard disk or another region.
const SLOW: Duration = Duration::from_secs(1);

/// What a request waits for.
#[derive(Clone, Copy)]
pub(super) enum Awaited<'a> {
    /// The disk with this directory, including its queue.
    Disk(&'a Path),
    /// The rest of the write chain, which begins at the server with this id.
    NextServer(u32),
    /// The sources and targets of a server-side copy.
    Copy,
}

impl fmt::Display for Awaited<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk(root) => write!(f, "disk {}", root.display()),
            Self::NextServer(server) => write!(f, "next server {server}"),
            Self::Copy => f.write_str("server-side copy"),
        }
    }
}

/// The sender of a connection's requests, and what their warnings need.
struct Source {
    peer: String,
    clock: Arc<dyn Clock>,
    limit: Arc<Mutex<WarningLimit>>,
}

/// The trace of the request that a connection is handling.
#[derive(Clone)]
pub(super) struct Trace {
    source: Arc<Source>,
    header: Header,
    span: Span,
}

impl Trace {
    pub(super) fn new(peer: String, clock: Arc<dyn Clock>, limit: Arc<Mutex<WarningLimit>>) -> Self {
        Self {
            source: Arc::new(Source { peer, clock, limit }),
            header: Header::default(),
            span: Span::none(),
        }
    }

    /// Moves on to the connection's next request, and returns its span.
    pub(super) fn begin(&mut self, header: Header) -> Span {
        self.header = header;
        self.span = tracing::debug_span!(
            "request",
            id = header.request,
            kind = rpc::name(header.kind),
            peer = self.source.peer
        );
        self.span.clone()
    }

    /// Begins a wait of the current request.
    pub(super) fn wait(&self) -> Wait {
        Wait { trace: self.clone(), begun: self.source.clock.monotonic() }
    }
}

/// A wait of a request, which may end on another thread.
pub(super) struct Wait {
    trace: Trace,
    begun: Duration,
}

impl Wait {
    /// Does the awaited work within the request's span, and ends the wait.
    pub(super) fn run<T>(self, awaited: Awaited<'_>, work: impl FnOnce() -> T) -> T {
        let result = self.trace.span.in_scope(work);
        self.end(awaited);
        result
    }

    pub(super) fn end(self, awaited: Awaited<'_>) {
        let Trace { source, header, span } = self.trace;
        let now = source.clock.monotonic();
        let waited = now.saturating_sub(self.begun);
        tracing::debug!(parent: &span, waited_for = %awaited, ?waited, "wait ended");
        // Warnings are rate-limited. If this one may be logged, `admit` returns how many were suppressed before it.
        let due = if waited >= SLOW { source.limit.lock().admit(now) } else { None };
        if let Some(suppressed) = due {
            // The span is usually disabled, so the warning repeats its fields.
            let id = header.request;
            let kind = rpc::name(header.kind);
            let waited_ms = waited.as_millis() as u64;
            tracing::warn!(id, kind, peer = source.peer, waited_for = %awaited, waited_ms, suppressed, "slow request");
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::pb;
    use mooseng_protocol::rpc::Rpc as _;
    use mooseng_types::TimeNs;
    use tracing::Level;

    use super::*;

    #[derive(Debug, Default)]
    struct ManualClock(Mutex<Duration>);

    impl Clock for ManualClock {
        fn monotonic(&self) -> Duration {
            *self.0.lock()
        }

        fn wall(&self) -> TimeNs {
            TimeNs::default()
        }

        fn sleep(&self, time: Duration) {
            *self.0.lock() += time;
        }
    }

    /// Returns the log of requests, numbered from 1, that each wait this long.
    fn log_of(level: Level, waits: &[(Awaited<'_>, Duration)]) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let clock = Arc::new(ManualClock::default());
        let log = tracing_subscriber::fmt().with_max_level(level).with_ansi(false);
        let _guard = tracing::subscriber::set_default(log.with_writer(file.reopen().unwrap()).finish());
        let mut trace = Trace::new("mount:1".into(), clock.clone(), Arc::default());
        for (request, (awaited, time)) in (1..).zip(waits) {
            let span = trace.begin(Header { request, kind: pb::SyncChunkRequest::KIND, ..Header::default() });
            assert_eq!(span.is_disabled(), level < Level::DEBUG);
            trace.wait().run(*awaited, || {
                tracing::debug!("working");
                clock.sleep(*time);
            });
        }
        std::fs::read_to_string(file.path()).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn slow_waits_are_named_at_a_limited_rate() {
        let disk = Awaited::Disk(Path::new("/d"));
        let next = Awaited::NextServer(7);
        let log = log_of(
            Level::INFO,
            &[(disk, SLOW / 2), (disk, SLOW), (disk, SLOW), (next, WarningLimit::INTERVAL)],
        );
        let [first, second] = &log[..] else { panic!("{log:?}") };
        assert!(first.contains("id=2 ") && first.ends_with("disk /d waited_ms=1000 suppressed=0"), "{first}");
        assert!(
            second.contains("mount:1") && second.ends_with("server 7 waited_ms=10000 suppressed=1"),
            "{second}"
        );
    }

    #[test]
    fn work_runs_in_the_span_of_its_request() {
        let log = log_of(Level::DEBUG, &[(Awaited::Copy, Duration::ZERO)]);
        assert_eq!(log.len(), 2, "{log:?}");
        assert!(log.iter().all(|line| line.contains("request{id=1 ") && line.contains("mount:1")), "{log:?}");
    }
}
