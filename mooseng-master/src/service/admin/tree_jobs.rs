//! The requests that start and follow *tree jobs*: clones, restores and removals of whole trees, which take many log
//! entries. [`crate::service::snapshots`] advances them.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_meta::MetaState;
use mooseng_meta::command::TreeCommand;
use mooseng_meta::history::Author;
use mooseng_meta::tree_job::{Existing, Job, NewJob, Outcome, RUNNING_MAX, Scope, Style, Task, User};
use mooseng_meta::tree_snapshot::Origin;
use mooseng_meta::usage::clamped;
use mooseng_protocol::audit;
use mooseng_protocol::convert::{BadMessage, mode};
use mooseng_protocol::principal::Principal;
use mooseng_protocol::schema::tree_job_request::Task as WireTask;
use mooseng_protocol::schema::{self, TreeJobAction, TreeJobState};
use mooseng_protocol::status::CallError;
use mooseng_types::quota::Account;
use mooseng_types::{
    Attributes, FileKind, FileName, FsError, InodeFlags, InodeId, SYMLINK_MAX, TimeNs, snapshot,
};

use super::snapshots::{self, Mode, propose, request_snapshot};
use crate::group::{Group, Now};
use crate::lease::Access;
use crate::registry::sessions::{display_name, stored_client_of};
use crate::service::action::{Action, Envelope, respond};
use crate::service::cells::CellState;
use crate::service::decoding::{at_most, inode, rejected};

/// Linux's limit on the groups of a process.
const GROUPS_MAX: usize = 1 << 16;

/// A job as it was asked for. The source of a clone may be a live directory.
struct RequestedJob {
    job: NewJob,
    /// The directory whose snapshot a clone needs first.
    to_freeze: Option<InodeId>,
}

pub(crate) fn serve(
    cell: &mut CellState,
    group: &Group,
    Envelope { from, now, .. }: Envelope<'_>,
    request: &schema::TreeJobRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now.mono)?;
    let state = group.state();
    let user = user(request, client_name(group.state(), from))?;

    // The token identifies the job, so a repeated request follows it instead of starting another.
    let result = match (state.trees().job(request.token), request.action()) {
        (Some(job), action) => follow(cell, state, now, job, (inode(request.directory), &user), action),
        (None, TreeJobAction::Check | TreeJobAction::Start) => begin(cell, group, now, request, user),
        (None, TreeJobAction::Poll | TreeJobAction::Cancel) => {
            rejected("the masters no longer know the result: look at the directory".into())
        }
    };
    match result {
        Err(CallError::Refused(error)) => respond(&schema::TreeJobReply {
            errno: error.errno().cast_unsigned(),
            ..reply(request.token, TreeJobState::Failed)
        }),
        other => other,
    }
}

fn reply(token: u64, state: TreeJobState) -> schema::TreeJobReply {
    schema::TreeJobReply { token, state: state.into(), ..Default::default() }
}

/// Returns the name of the sender's session, or else its credential and address.
fn client_name(state: &MetaState, from: &Principal) -> Arc<str> {
    let session = stored_client_of(from).and_then(|client| state.session_table().session_of(&client));
    let name = session
        .and_then(|session| state.session_table().session_name(session))
        .unwrap_or_else(|| audit::actor(from));
    Author::new(display_name(&name), None).client
}

/// Returns the user for whom the job runs. A request that names none acts as root.
fn user(request: &schema::TreeJobRequest, client: Arc<str>) -> Result<User, BadMessage> {
    let root = schema::TreeJobUser { is_privileged: true, ..Default::default() };
    let schema::TreeJobUser { uid, gid, mut groups, is_privileged } = request.user.clone().unwrap_or(root);
    at_most(groups.len(), GROUPS_MAX, "groups")?;
    groups.push(gid);
    groups.sort_unstable();
    groups.dedup();
    Ok(User { uid, gid, groups, is_privileged, client })
}

/// Replies with the status of a known job, and cancels it if asked to.
fn follow(
    cell: &CellState,
    state: &MetaState,
    now: Now,
    job: &Job,
    (directory, user): (InodeId, &User),
    action: TreeJobAction,
) -> Result<Action, CallError> {
    let NewJob { token, task, .. } = &job.wanted;
    if job.wanted.directory != directory || !(user.is_privileged || user.uid == job.wanted.user.uid) {
        return Err(FsError::NotPermitted.into());
    }
    if job.outcome().is_some() {
        // Without this wait, another client could still show the old tree after the command has returned.
        if let Some(waits) = cell.snapshots.jobs.awaited(&cell.leases, *token, now.mono) {
            return Ok(Action::Await(state.cell(), waits));
        }
    } else if action == TreeJobAction::Cancel && !matches!(task, Task::Restore { .. }) {
        return propose(state, TreeCommand::StopJob(*token, None), &status(state, job));
    }
    respond(&status(state, job))
}

fn status(state: &MetaState, job: &Job) -> schema::TreeJobReply {
    let objects_of = |top: Option<InodeId>| {
        let usage = top.and_then(|top| state.accounts().usage(top).ok()).unwrap_or_default();
        // The 1 is the top object itself.
        clamped(usage.files + usage.directories + usage.others) + 1
    };
    // `safety` is the snapshot that keeps the tree as it was before a restore.
    let (total, safety) = match &job.wanted.task {
        Task::Clone { source, .. } => (objects_of(Some(*source)), None),
        Task::Remove { .. } => (job.objects + objects_of(state.trees().job_root(&job.wanted)), None),
        Task::Restore { safety, .. } => (0, state.trees().tree_snapshots().get(safety)),
    };
    let phase = match job.outcome() {
        None => TreeJobState::Running,
        Some(Outcome::Done) => TreeJobState::Done,
        Some(Outcome::Failed) => TreeJobState::Failed,
        Some(Outcome::Cancelled) => TreeJobState::Cancelled,
    };
    schema::TreeJobReply {
        objects: job.objects,
        total,
        left: job.left,
        errno: job.problem.as_ref().map_or(0, |problem| problem.error.errno().cast_unsigned()),
        path: job.problem.as_ref().map(|problem| problem.path.clone().into()).unwrap_or_default(),
        safety: safety
            .map(|safety| Bytes::copy_from_slice(safety.wanted.name.as_bytes()))
            .unwrap_or_default(),
        ..reply(job.wanted.token, phase)
    }
}

/// Checks a new job and proposes it. A clone of a live directory first waits for a temporary snapshot.
fn begin(
    cell: &mut CellState,
    group: &Group,
    now: Now,
    request: &schema::TreeJobRequest,
    user: User,
) -> Result<Action, CallError> {
    let state = group.state();
    let mut access = Access::new(&mut cell.leases, state, None, now);
    let parsed = parse(state, &mut access, request, user);
    // The wait comes before an error, since a missing name may only be buffered by another client.
    if access.must_wait() {
        return Ok(access.wait());
    }
    let RequestedJob { mut job, to_freeze } = parsed?;

    // Without this, a command that is run again would start the same work twice.
    if let Some(running) = running_duplicate(state, &job)? {
        return respond(&status(state, running));
    }
    check(state, &job, group.steady_time(now))?;
    if group.storage().refuses_growth() && job.task.source().is_some() {
        return Err(FsError::NoSpace.into());
    }

    // The clone reads a snapshot, so that it shows one instant although it takes many log entries.
    let is_dry_run = request.action() == TreeJobAction::Check;
    if let (Some(root), Task::Clone { source, .. }) = (to_freeze, &mut job.task) {
        let new = snapshots::temporary(root, request.token)?;
        let checked = request_snapshot(cell, state, now, new.clone(), Mode::DryRun)?;
        if *source == root
            && let Some(junction) = checked.junctions.first()
        {
            return rejected(format!(
                "its subdirectory {} is another cell: use cp",
                junction.path.escape_ascii()
            ));
        }

        let frozen = match state.trees().snapshot_named(root, &new.name) {
            Some((_, frozen)) if checked.is_taken => frozen,
            _ => {
                let blocking_session =
                    request_snapshot(cell, state, now, new, Mode::of(is_dry_run))?.blocking_session;
                let waiting = reply(request.token, TreeJobState::Waiting);
                return respond(&schema::TreeJobReply { blocking_session, ..waiting });
            }
        };
        // `top` is the directory as the snapshot shows it. A source other than that directory is an entry of it.
        let top = frozen.shown(root).ok_or(FsError::NotFound)?;
        // Look the entry up again in the snapshot, because its name may belong to another file in the live tree.
        *source = if *source == root {
            top
        } else {
            state.namespace().attributes_at(top, &last_name(request)?)?.inode
        };
    }

    if is_dry_run {
        return respond(&reply(request.token, TreeJobState::Waiting));
    }
    propose(state, TreeCommand::StartJob(job), &reply(request.token, TreeJobState::Running))
}

fn parse(
    state: &MetaState,
    access: &mut Access<'_>,
    request: &schema::TreeJobRequest,
    user: User,
) -> Result<RequestedJob, CallError> {
    match state.trees().check_runs_jobs() {
        Err(FsError::InUse) => {
            return rejected(format!(
                "{RUNNING_MAX} clones, restores and removals are running: wait for some to end"
            ));
        }
        other => other?,
    }
    let directory = inode(request.directory);
    let mut to_freeze = None;
    access.entries(directory);
    state.trees().check_search(&user, directory)?;
    let task = match request.task.as_ref().ok_or(BadMessage { field: "task" })? {
        WireTask::Clone(clone) => {
            let (parent, source) = find_source(state, access, &user, clone)?;
            to_freeze = directory_to_freeze(state, &user, parent, &source)?;
            let existing = match clone.existing() {
                schema::CloneExisting::Refuse => Existing::Refuse,
                schema::CloneExisting::Merge => Existing::Merge,
                schema::CloneExisting::Overwrite => Existing::Overwrite,
            };
            let umask = clone.umask.map(mode).transpose()?;
            let style = Style { splits_links: clone.splits_links, marks: clone.marks, umask };
            Task::Clone { source: source.inode, name: FileName::parse(&clone.name)?, existing, style }
        }
        WireTask::Restore(_) if !user.is_privileged => return Err(FsError::NotPermitted.into()),
        WireTask::Restore(restore) => restore_task(state, directory, restore, request.action())?,
        WireTask::Remove(remove) => {
            let scope = match remove.scope() {
                schema::RemoveScope::All => Scope::All,
                schema::RemoveScope::Marked => Scope::Marked,
                schema::RemoveScope::MarkedPart => Scope::MarkedPart,
            };
            Task::Remove { name: FileName::parse(&remove.name)?, scope }
        }
    };
    Ok(RequestedJob { job: NewJob { token: request.token, directory, user, task }, to_freeze })
}

/// Returns the source of a clone, and the last directory on the way to it.
fn find_source(
    state: &MetaState,
    access: &mut Access<'_>,
    user: &User,
    task: &schema::CloneTask,
) -> Result<(InodeId, Attributes), CallError> {
    at_most(task.source_path.len(), SYMLINK_MAX, "source_path")?;
    let mut parent = inode(task.source_directory);
    let mut found = state.namespace().attributes(parent)?;
    for name in task.source_path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        parent = found.inode;
        access.entries(parent);
        state.trees().check_search(user, parent)?;
        found = match state.namespace().attributes_at(parent, &FileName::parse(name)?) {
            Err(FsError::NotFound) if name == snapshot::DIRECTORY.as_bytes() => {
                state.trees().snapshot_directory(parent, false)?
            }
            other => other?,
        };
        if found.flags().has(InodeFlags::JUNCTION) {
            return Err(FsError::CrossDevice.into());
        }
    }
    Ok((parent, found))
}

/// Returns the name of a clone's source in its directory.
fn last_name(request: &schema::TreeJobRequest) -> Result<FileName, FsError> {
    let Some(WireTask::Clone(clone)) = &request.task else { return Err(FsError::Invalid) };
    FileName::parse(
        clone.source_path.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty()).unwrap_or_default(),
    )
}

/// Returns the directory whose snapshot a clone needs: the source, or its parent if the source is no directory.
///
/// A snapshot makes the directory's writers pause, so only its owner or a privileged user may take one. Returns `None`
/// if the source is in a snapshot already, or is a file in another user's directory.
fn directory_to_freeze(
    state: &MetaState,
    user: &User,
    parent: InodeId,
    source: &Attributes,
) -> Result<Option<InodeId>, CallError> {
    if state.trees().is_in_snapshot(source.inode) {
        let is_snapshots_directory = state.trees().original(source.inode).is_none();
        return if is_snapshots_directory { Err(FsError::NotSupported.into()) } else { Ok(None) };
    }
    let is_dir = source.kind == FileKind::Directory;
    let root = if is_dir { *source } else { state.namespace().attributes(parent)? };
    if user.is_privileged || user.uid == root.uid {
        Ok(Some(root.inode))
    } else if is_dir {
        rejected("it belongs to another user: clone one of its snapshots, or use cp".into())
    } else {
        Ok(None)
    }
}

fn restore_task(
    state: &MetaState,
    directory: InodeId,
    task: &schema::RestoreTask,
    action: TreeJobAction,
) -> Result<Task, CallError> {
    let name = FileName::parse(&task.snapshot)?;
    let Some(source) = state.trees().directory_in_snapshot(directory, &name) else {
        return rejected(format!(
            "the directory has no snapshot {}: see mooseng snapshot list",
            task.snapshot.escape_ascii()
        ));
    };
    let safety = match action {
        // A dry run starts no job, so it needs no snapshot of the current tree.
        TreeJobAction::Check => 0,
        _ => {
            let safety_name = FileName::parse(&task.safety)?;
            let (number, _) =
                state.trees().snapshot_named(directory, &safety_name).ok_or(FsError::NotFound)?;
            number
        }
    };
    Ok(Task::Restore { source, safety })
}

/// Returns the running job that a repeated command has started before. Refuses a restore whose tree overlaps that of
/// another running restore.
fn running_duplicate<'a>(state: &'a MetaState, new: &NewJob) -> Result<Option<&'a Job>, CallError> {
    // This removes what differs between two runs of one command: a clone's temporary snapshot, and a restore's safety
    // snapshot.
    let as_asked = |task: &Task| {
        let mut task = task.clone();
        match &mut task {
            Task::Clone { source, .. } => {
                let is_temporary = |(number, _): &(u64, _)| {
                    state.trees().tree_snapshots()[number].wanted.origin == Origin::Temporary
                };
                *source = state
                    .trees()
                    .original(*source)
                    .filter(is_temporary)
                    .map_or(*source, |(_, original)| original);
            }
            Task::Restore { safety, .. } => *safety = 0,
            Task::Remove { .. } => {}
        }
        task
    };
    for job in state.trees().running_jobs().values() {
        let NewJob { directory, user, task, .. } = &job.wanted;
        if (*directory, user.uid) == (new.directory, new.user.uid)
            && job.is_working()
            && as_asked(task) == as_asked(&new.task)
        {
            return Ok(Some(job));
        }
        let are_restores = matches!((task, &new.task), (Task::Restore { .. }, Task::Restore { .. }));
        if are_restores
            && (state.trees().within(*directory)(new.directory)
                || state.trees().within(new.directory)(*directory))
        {
            return rejected("another restore of this tree is running: wait for it to end".into());
        }
    }
    Ok(None)
}

/// Finds the common causes of a failure before a snapshot is taken.
fn check(state: &MetaState, job: &NewJob, now: TimeNs) -> Result<(), CallError> {
    if state.trees().is_in_snapshot(job.directory) {
        return Err(FsError::ReadOnly.into());
    }
    match &job.task {
        Task::Clone { name, existing: Existing::Refuse, .. }
            if state.namespace().attributes_at(job.directory, name).is_ok() =>
        {
            Err(FsError::Exists.into())
        }
        Task::Clone { .. } => Ok(()),
        Task::Remove { name, .. } => Ok(state.namespace().attributes_at(job.directory, name).map(drop)?),
        Task::Restore { source, .. } => {
            let full = state.trees().quota_in_way_of_restore(*source, now);
            let Some(status) =
                full.and_then(|directory| state.accounts().quota(Account::Directory(directory), now))
            else {
                return Ok(());
            };
            let path = status.quota.path.escape_ascii();
            rejected(format!(
                "disk quota exceeded: the snapshot does not fit the quota that was set on {path}; raise it"
            ))
        }
    }
}
