//! Queries the file locks.
//!
//! A client with a *delegation* for a file keeps its locks locally, so the leader must ask it for them in a *survey*.

use std::time::Duration;

use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_types::lock::LockRange;
use serde::Serialize;

use super::Masters;
use super::activity::call_recent;
use super::names::{File, find_names};

/// How long clients have to report the locks under their delegations.
const REPORT_WAIT: Duration = Duration::from_secs(2);
const REPORT_POLL: Duration = Duration::from_millis(50);

/// A lock that is held or waited for, or a delegation whose locks are unknown.
#[derive(Debug, Serialize)]
pub(crate) struct Lock {
    pub(crate) inode: u64,
    pub(crate) session: u64,
    /// The host and mount point.
    pub(crate) client: String,
    /// held, waiting, or unknown if the client has not reported its locks.
    pub(crate) state: &'static str,
    /// Whether the client keeps the file's locks.
    pub(crate) delegated: bool,
    /// Whether its session has timed out, so that the next conflicting request revokes the lock.
    pub(crate) lapsed: bool,
    #[serde(flatten)]
    pub(crate) details: Option<LockDetails>,
    #[serde(flatten)]
    pub(crate) names: Option<File>,
}

/// What is locked, and by whom.
#[derive(Debug, Serialize)]
pub(crate) struct LockDetails {
    /// flock, posix or ofd.
    pub(crate) kind: &'static str,
    /// read or write.
    pub(crate) mode: &'static str,
    pub(crate) first_byte: u64,
    /// `None` for the end of the file.
    pub(crate) last_byte: Option<u64>,
    pub(crate) pid: u32,
}

impl From<pb::Lock> for LockDetails {
    fn from(lock: pb::Lock) -> Self {
        let kind = match lock.kind() {
            pb::LockKind::Flock => "flock",
            pb::LockKind::Posix => "posix",
            pb::LockKind::OpenFile => "ofd",
        };
        let mode = if lock.exclusive { "write" } else { "read" };
        let last_byte = Some(lock.last).filter(|last| *last < LockRange::END);
        Self { kind, mode, first_byte: lock.first, last_byte, pid: lock.pid }
    }
}

/// Returns one page, once all connected clients have reported or the time for that is over.
fn page(masters: &Masters, request: &mut pb::ListLocksRequest) -> anyhow::Result<pb::ListLocksReply> {
    let clock = SystemClock::default();
    let until = clock.monotonic() + REPORT_WAIT;
    loop {
        let page = call_recent(masters, request)?;
        // The repeated request continues the survey that the first one has started.
        request.survey = page.survey;
        if page.unreported == 0 || clock.monotonic() >= until {
            return Ok(page);
        }
        clock.sleep(REPORT_POLL);
    }
}

/// Returns the locks by file, optionally only those of one file or session. Finding the paths takes a scan of all names.
pub(crate) fn locks(
    masters: &Masters,
    inode: Option<u64>,
    session: Option<u64>,
) -> anyhow::Result<Vec<Lock>> {
    let mut request = pb::ListLocksRequest {
        inode: inode.unwrap_or(0),
        session: session.unwrap_or(0),
        ..Default::default()
    };
    let mut all = Vec::new();
    loop {
        let page = page(masters, &mut request)?;
        // The next page begins after this page's last file. There is none after the final page, or one that did not
        // advance.
        let last = page.locks.last().map(|lock| lock.inode).filter(|last| !page.end && *last > request.after);
        all.extend(page.locks);
        let Some(last) = last else { break };
        request.after = last;
    }
    let names = find_names(masters, all.iter().map(|lock| lock.inode))?;
    let lock = |lock: pb::LockStatus| Lock {
        inode: lock.inode,
        session: lock.session,
        client: lock.client,
        state: match lock.lock {
            None => "unknown",
            Some(_) if lock.waiting => "waiting",
            Some(_) => "held",
        },
        delegated: lock.delegated,
        lapsed: lock.lapsed,
        details: lock.lock.map(Into::into),
        names: names.get(&lock.inode).cloned(),
    };
    Ok(all.into_iter().map(lock).collect())
}
