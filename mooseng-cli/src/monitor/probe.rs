//! Fetches what the live views show: the cluster's status from the masters, and counters from every chunkserver.

use std::time::Duration;

use mooseng_env::Clock;
use mooseng_protocol::schema;
use mooseng_protocol::status::CallError;
use mooseng_types::FormatVersion;

use crate::admin::rate_limits::{self, RateLimits};
use crate::admin::{self, Cells, Masters, Session};
use crate::overview::{self, Overview};

/// What the masters report.
#[derive(Debug)]
pub(crate) struct Status {
    /// When they were asked.
    pub(super) at: Duration,
    pub(crate) overview: Overview,
    /// `None` without a leader that replies.
    pub(super) sessions: Option<Result<Vec<Session>, String>>,
    pub(crate) limits: RateLimits,
    /// All masters, the leader first.
    pub(crate) masters: Masters,
}

/// A chunkserver's reply.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) at: Duration,
    pub(super) reply: Result<schema::ListDisksReply, CallError>,
}

/// Asks the `known` masters for the status. Its list of masters consists of the `given` ones, which are always kept,
/// and those that the cluster reports.
pub(super) fn status(given: &Masters, known: &Masters, clock: &impl Clock) -> anyhow::Result<Status> {
    let at = clock.monotonic();
    let overview = overview::gather(known)?;
    let masters = admin::with_discovered(given.clone(), &overview.cluster);
    let cells = Cells::new(&masters, overview.map.clone());
    let sessions = || mounts(&cells).map_err(|error| format!("{error:#}"));
    let is_led = overview.leader.is_some() && overview.incomplete.is_none();
    // Masters of an earlier release refuse the request, and have no limits.
    let has_limits = is_led && overview.cluster.level >= u32::from(FormatVersion::SITES.raw());
    let limits =
        if has_limits { rate_limits::list(&masters).unwrap_or_default() } else { RateLimits::default() };
    Ok(Status { at, sessions: is_led.then(sessions), limits, overview, masters })
}

/// Returns one session for each mount. Each of a mount's sessions reports its whole traffic, but only its own open files
/// and operations.
fn mounts(cells: &Cells) -> anyhow::Result<Vec<Session>> {
    let mut all = admin::sessions(&cells.chosen())?;
    let silent = cells.silent();
    for cell in cells.covered().into_iter().skip(1).filter(|cell| !silent.contains(cell)) {
        // An error is ignored, because the health findings report a cell that has stopped answering.
        for session in admin::sessions(&cells.masters(cell)).unwrap_or_default() {
            match all.iter_mut().find(|known| known.cell != session.cell && known.name == session.name) {
                Some(known) => add_session(known, &session),
                None => all.push(session),
            }
        }
    }
    Ok(all)
}

fn add_session(sum: &mut Session, other: &Session) {
    sum.open_files = sum.open_files.into_iter().chain(other.open_files).reduce(u64::saturating_add);
    sum.operations_per_s =
        sum.operations_per_s.into_iter().chain(other.operations_per_s).reduce(|a, b| a + b);
}

/// Asks these chunkservers, given by id and address.
pub(super) fn servers(
    masters: &Masters,
    servers: &[(u32, String)],
    clock: &impl Clock,
) -> Vec<(u32, Report)> {
    admin::in_parallel(servers, |(id, address)| {
        let reply = admin::probe_server(masters, address);
        (*id, Report { at: clock.monotonic(), reply })
    })
}
