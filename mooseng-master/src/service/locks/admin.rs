//! Lists and breaks locks for an administrator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::{FileLocks, LockCommand};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::lock::{LOCKS_MAX, Lock};
use mooseng_types::{FormatVersion, InodeId, SessionId};

use super::{locks_of, state_for};
use crate::group::{Group, Groups, Now};
use crate::lock::Reported;
use crate::registry::sessions::display_name;
use crate::service::action::{Action, Context, respond};
use crate::service::audit;
use crate::service::decoding::{inode, rejected, require_version, session};
use crate::service::lock_handler::{LockHandler, client_name};
use crate::service::metadata::call::Call;
use crate::service::metadata::operation::Operation;
use crate::service::screen::{Screen, Screened};

/// The number of locks after which a reply takes no further file.
const LIST_MAX: usize = 4096;
/// The most locks and waiters that are kept of one report.
const REPORTED_MAX: usize = 2 * LOCKS_MAX;

/// Returns a file's locks and then its waiters, each with its session and whether it is waiting. If the locks are
/// delegated to a client that has not reported them in this survey, one entry without a lock stands for them.
fn entries(
    locks: &LockHandler<'_>,
    inode: InodeId,
    file: &FileLocks,
    survey: u64,
) -> Vec<(SessionId, Option<Lock>, bool)> {
    let entry = |lock: Lock, waiting| (lock.owner.session, Some(lock), waiting);
    let mut all: Vec<_> = file.table.iter().map(|lock| entry(lock, false)).collect();
    if let Some(delegate) = file.delegate {
        match locks.survey.report(delegate, survey) {
            Some(report) => all.extend(
                report.get(&inode).into_iter().flatten().map(|&(lock, waiting)| entry(lock, waiting)),
            ),
            None => all.push((delegate, None, false)),
        }
    }
    all.extend(locks.arbiter.waiters_of(inode).map(|waiter| entry(waiter.lock, true)));
    all
}

pub(crate) fn list(
    locks: &mut LockHandler<'_>,
    group: &Group,
    now: Now,
    request: &pb::ListLocksRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now.mono)?;
    require_version(group.state(), FormatVersion::POSIX, "cluster-wide locks")?;
    // Only its client knows the locks of a delegated file. The first request starts a survey that asks those clients,
    // and the caller repeats the request with its number to get their answers.
    let survey = if request.survey == 0 { locks.arbiter.ticket(now.wall) } else { request.survey };
    let mut reply = pb::ListLocksReply { survey, end: true, ..Default::default() };
    let mut asked = BTreeSet::new();
    let state = group.state();
    locks.survey.extend(now.mono);
    let names: BTreeMap<_, _> =
        state.session_table().sessions().into_iter().map(|row| (row.session, row.name)).collect();
    // An `inode` other than 0 selects one file, so the listing starts just before it and ends after it.
    let after = inode(request.after.max(request.inode.saturating_sub(1)));
    let files = state.session_table().locks().files_after(after);
    for (inode, file) in files.take_while(|(inode, _)| request.inode == 0 || inode.raw() == request.inode) {
        if reply.locks.len() >= LIST_MAX {
            reply.end = false;
            break;
        }
        let entries = entries(locks, inode, file, survey).into_iter();
        for (session, lock, waiting) in
            entries.filter(|(id, ..)| request.session == 0 || id.raw() == request.session)
        {
            let lapsed = !state.session_table().session_is_active(session);
            // An entry without a lock stands for a client that has yet to report. It is asked if it can answer.
            if lock.is_none() && !lapsed && locks.sessions.conn(session).is_some() {
                asked.insert(session);
                reply.unreported += 1;
            }
            reply.locks.push(pb::LockStatus {
                inode: inode.raw(),
                session: session.raw(),
                client: names.get(&session).map_or("", |name| display_name(name)).into(),
                lock: lock.map(Into::into),
                waiting,
                delegated: file.delegate == Some(session),
                lapsed,
            });
        }
    }
    for session in asked {
        locks.notify(session, pb::LockNotice { survey, ..Default::default() });
    }
    respond(&reply)
}

pub(crate) fn break_locks(
    groups: &Groups,
    now: Duration,
    request: &pb::BreakLocksRequest,
) -> Result<Action, CallError> {
    let holder = session(request.session);
    let file = inode(request.inode);
    let group = groups.of_session(holder)?;
    group.must_serve_reads(now)?;
    require_version(group.state(), FormatVersion::POSIX, "cluster-wide locks")?;
    let pb::BreakLocksRequest { inode, session } = *request;
    if !group.state().session_table().locks().holds(holder, file) {
        return rejected(format!("session {session} holds no lock on inode {inode}: see mooseng lock list"));
    }
    let name = client_name(group.state(), holder);
    let message = format!("the locks of session {session} of {name} on inode {inode} were broken");
    Ok(Action::Propose {
        cell: group.cell(),
        request: None,
        command: Box::new(LockCommand::Revoke { inode: file, session: holder, force: true }.into()),
        context: Context::Audited(Box::new((audit::event("session", &name, &message), Context::Empty))),
    })
}

impl Operation for pb::ReportLocksRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let session = session(self.session);
        let state = state_for(call, session)?;
        let mut handler = call.cells.state(state.cell()).locks(call.out);
        if let Some(probe) = self.probe {
            handler.probe_answered(session, probe);
            return respond(&pb::Empty {});
        }
        let mut reported = Reported::new();
        let mut room = REPORTED_MAX;
        for file in self
            .files
            .iter()
            .filter(|file| state.session_table().locks().delegate(inode(file.inode)) == Some(session))
        {
            let held = locks_of(&file.locks, session)?.into_iter().map(|lock| (lock, false));
            let waiting = locks_of(&file.waiting, session)?.into_iter().map(|lock| (lock, true));
            let locks: Vec<_> = held.chain(waiting).take(room).collect();
            room -= locks.len();
            reported.insert(inode(file.inode), locks);
        }
        handler.survey.record(session, self.survey, reported);
        respond(&pb::Empty {})
    }
}

impl Screened for pb::ReportLocksRequest {
    fn session(&self) -> u64 {
        self.session
    }

    /// It affects only what its session holds.
    fn screen(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
        Ok(())
    }
}
