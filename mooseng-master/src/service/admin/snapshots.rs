//! The requests about snapshots of trees and their schedules.

use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use mooseng_meta::MetaState;
use mooseng_meta::command::TreeCommand;
use mooseng_meta::tree_job::{NewJob, Task};
use mooseng_meta::tree_snapshot::{
    NewSnapshot, Origin, PER_DIRECTORY_MAX, Retention, SCHEDULES_MAX, SNAPSHOTS_MAX, Schedule, TEMPORARY_MAX,
    TEMPORARY_S, TreeSnapshot,
};
use mooseng_meta::usage::clamped;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{FileName, FsError, InodeId, SessionId, TimeNs, snapshot};
use prost::Message;

use super::quotas::{directory_at, is_at};
use super::totals::{junctions_below, require_totals};
use crate::group::{Group, Now};
use crate::repair::Condition;
use crate::service::action::{Action, Context, respond};
use crate::service::cells::CellState;
use crate::service::decoding::{at_most, decode, inode, rejected};

/// The snapshots or schedules in a page, and the overdue schedules in the health report.
const PAGE: usize = 200;
const REPORTED_MAX: usize = 32;
const CURSOR_MAX: usize = 64;

pub(crate) fn dispatch(
    cell: &mut CellState,
    group: &Group,
    now: Now,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    group.must_serve_reads(now.mono)?;
    let state = group.state();
    match kind {
        pb::CreateSnapshotRequest::KIND => {
            let request: pb::CreateSnapshotRequest = decode(body)?;
            match directory_at(&mut cell.leases, state, now, state.cell().root(), &request.path)? {
                Ok(root) => create(cell, state, now, root, &request),
                Err(wait) => Ok(wait),
            }
        }
        pb::SetScheduleRequest::KIND => {
            let request: pb::SetScheduleRequest = decode(body)?;
            match directory_at(&mut cell.leases, state, now, state.cell().root(), &request.path)? {
                Ok(root) => set_schedule(state, now.wall, root, &request),
                Err(wait) => Ok(wait),
            }
        }
        pb::HoldSnapshotRequest::KIND => hold(cell, group, now, decode(body)?),
        pb::RemoveSnapshotRequest::KIND => match decode::<pb::RemoveSnapshotRequest>(body)?.number {
            number if state.trees().is_snapshot_in_use(number) => {
                rejected("a clone or a restore is reading the snapshot: wait for it to end".into())
            }
            number => propose(state, TreeCommand::Remove(number), &pb::Empty {}),
        },
        pb::ListSnapshotsRequest::KIND => list(state, decode(body)?),
        pb::ListSchedulesRequest::KIND => list_schedules(state, decode(body)?),
        pb::ListChangesRequest::KIND => {
            let request: pb::ListChangesRequest = decode(body)?;
            at_most(request.cursor.len(), CURSOR_MAX, "cursor")?;
            let (found, next) = state.trees().snapshot_changes(
                inode(request.inode),
                inode(request.other),
                &request.cursor,
            )?;
            respond(&pb::ListChangesReply {
                inodes: found.into_iter().map(InodeId::raw).collect(),
                next: next.into(),
            })
        }
        // The remaining request is `GetOriginalRequest`.
        _ => {
            let attr = state.namespace().attributes(inode(decode::<pb::GetOriginalRequest>(body)?.inode))?;
            let (mode, capabilities) =
                state.trees().hidden_privileges(attr.inode).unwrap_or((attr.mode, None));
            let inode = state.trees().original(attr.inode).map_or(0, |(_, original)| original.raw());
            let mut reply =
                schema::GetOriginalReply { mode: mode.into(), capabilities, inode, ..Default::default() };
            if let Some(class) = state.goals().class_for(attr.inode) {
                reply.class = class.name.to_string();
                reply.keep = class.keep.to_string();
                reply.trash_retention_s = class.trash_retention_s;
            }
            respond(&reply)
        }
    }
}

pub(super) fn propose(
    state: &MetaState,
    command: TreeCommand,
    reply: &impl Message,
) -> Result<Action, CallError> {
    Ok(Action::Propose {
        cell: state.cell(),
        request: None,
        command: Box::new(command.into()),
        context: Context::Prepared(reply.encode_to_vec()),
    })
}

fn require_snapshots(state: &MetaState) -> Result<(), CallError> {
    require_totals(state, "snapshots and clones")?;
    if state.is_shared() {
        return rejected("a shared directory cannot have snapshots or clones: its regions have no common instant; copy the files".into());
    }
    if state.cells().is_read_only() {
        return rejected(format!("{} is a mirror, or is being switched: use the primary", state.cell()));
    }
    Ok(())
}

pub(crate) fn create(
    cell: &mut CellState,
    state: &MetaState,
    now: Now,
    root: InodeId,
    request: &pb::CreateSnapshotRequest,
) -> Result<Action, CallError> {
    let name = FileName::parse(&request.name)
        .or_else(|_| rejected("a snapshot's name has 1 to 255 bytes, no slash, and is not . or ..".into()))?;
    let is_backup = request.backups_kept > 0;
    if is_backup && (state.cells().is_read_only() || state.is_shared()) {
        // A backup needs no snapshot here: the primary's snapshot keeps the files of a mirror, and the other members
        // keep those of a shared directory.
        return respond(&pb::CreateSnapshotReply { is_taken: true, ..Default::default() });
    }
    let origin = if is_backup { Origin::Backup(request.backups_kept) } else { Origin::Manual };
    let new =
        NewSnapshot { root, path: Bytes::copy_from_slice(&request.path), name, origin, token: request.token };
    if let Some(wait) = await_clients(cell, state, now, &new) {
        return Ok(wait);
    }
    if !is_backup {
        require_visible(state, &new)?;
    }
    respond(&request_snapshot(cell, state, now, new, Mode::of(request.dry_run))?)
}

/// Refuses a snapshot that no mount could show.
fn require_visible(state: &MetaState, new: &NewSnapshot) -> Result<(), CallError> {
    let is_hidden =
        state.namespace().attributes_at(new.root, &FileName::parse(snapshot::DIRECTORY.as_bytes())?).is_ok();
    if is_hidden && state.trees().snapshot_named(new.root, &new.name).is_none() {
        return rejected(
            "the directory has an entry called .snapshots, which would hide its snapshots: rename it".into(),
        );
    }
    Ok(())
}

/// Returns the temporary snapshot of a directory with this token.
pub(super) fn temporary(root: InodeId, token: u64) -> Result<NewSnapshot, FsError> {
    let name = FileName::parse(snapshot::temporary_name(token).as_bytes())?;
    Ok(NewSnapshot { root, path: Bytes::new(), name, origin: Origin::Temporary, token })
}

/// Defers the news that a snapshot is taken until every client sees it.
fn await_clients(cell: &CellState, state: &MetaState, now: Now, new: &NewSnapshot) -> Option<Action> {
    let (number, _) = state.trees().snapshot_named(new.root, &new.name)?;
    let waits = cell.snapshots.awaited(&cell.leases, number, now.mono)?;
    Some(Action::Await(state.cell(), waits))
}

/// Whether a request starts a snapshot, or only checks that it could.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    Take,
    DryRun,
}

impl Mode {
    pub(super) fn of(is_dry_run: bool) -> Self {
        if is_dry_run { Self::DryRun } else { Self::Take }
    }
}

/// Starts or continues taking a snapshot. The caller repeats this until the reply says that it is taken.
pub(super) fn request_snapshot(
    cell: &mut CellState,
    state: &MetaState,
    now: Now,
    new: NewSnapshot,
    mode: Mode,
) -> Result<pb::CreateSnapshotReply, CallError> {
    let is_taken =
        state.trees().snapshot_named(new.root, &new.name).is_some_and(|(_, snapshot)| snapshot.wanted == new);
    let mut reply = pb::CreateSnapshotReply {
        is_taken,
        blocking_session: 0,
        junctions: junctions_below(state, new.root),
    };
    // Without this, a repeated request would be refused because of its own snapshot.
    if is_taken {
        return Ok(reply);
    }

    require_snapshots(state)?;
    state.trees().check_snapshot(&new).or_else(|error| match error {
        FsError::Exists => rejected("the directory has a snapshot of that name: choose another".into()),
        FsError::NoSpace => rejected(format!(
            "a directory has at most {PER_DIRECTORY_MAX} snapshots, and a cell {SNAPSHOTS_MAX}, of which {TEMPORARY_MAX} for running clones: remove some"
        )),
        other => Err(other.into()),
    })?;

    // After a restore of the metadata, repair searches the chunkservers for the current chunks. A snapshot taken
    // meanwhile would keep the chunks that the search is about to replace.
    let ledger = &cell.ledger;
    let has_search_ended = || ledger.has_reports && ledger.is_complete() && ledger.sought.is_empty();
    let is_searching = ledger.holds_deletions && !has_search_ended();
    let has_missing = || ledger.by_condition(Condition::Missing, None).next().is_some();
    if ledger.holds_deletions && !is_searching && ledger.availabilities.away() > 0 && has_missing() {
        return rejected(
            "files are missing after the restore, and an absent chunkserver may have them: start it, or run `mooseng cluster confirm-restore`".into(),
        );
    }
    if mode == Mode::Take && !is_searching {
        reply.blocking_session = cell.parked.tree_cuts.request(new, now.mono).map_or(0, SessionId::raw);
    }
    Ok(reply)
}

/// Takes, renews or releases a temporary snapshot. Such a snapshot expires unless its holder keeps repeating the
/// request.
fn hold(
    cell: &mut CellState,
    group: &Group,
    now: Now,
    request: pb::HoldSnapshotRequest,
) -> Result<Action, CallError> {
    let state = group.state();
    let new = temporary(inode(request.inode), request.token)?;
    // A dry run sees no snapshot as taken, so it neither releases nor renews one.
    let taken = state
        .trees()
        .snapshot_named(new.root, &new.name)
        .filter(|(_, taken)| taken.wanted == new && !request.dry_run);
    if request.release {
        let reply = pb::CreateSnapshotReply::default();
        return match taken {
            Some((number, _)) => propose(state, TreeCommand::Remove(number), &reply),
            None => respond(&reply),
        };
    }
    if let Some(wait) = await_clients(cell, state, now, &new) {
        return Ok(wait);
    }
    require_visible(state, &new)?;
    let reply = request_snapshot(cell, state, now, new, Mode::of(request.dry_run))?;
    // A renewal costs a log entry, so it is proposed only once a twentieth of the snapshot's lifetime has passed.
    match taken
        .filter(|(_, snapshot)| group.steady_time(now).seconds_since(snapshot.renewed) > TEMPORARY_S / 20)
    {
        Some((number, _)) => propose(state, TreeCommand::Renew(number), &reply),
        None => respond(&reply),
    }
}

fn root(state: &MetaState, directory: InodeId, path: &[u8]) -> pb::SnapshotRoot {
    pb::SnapshotRoot {
        inode: directory.raw(),
        path: Bytes::copy_from_slice(path),
        has_moved: !is_at(state, directory, path),
    }
}

fn list(state: &MetaState, request: pb::ListSnapshotsRequest) -> Result<Action, CallError> {
    let status = |(number, snapshot): (&u64, &TreeSnapshot)| {
        let wanted = &snapshot.wanted;
        let usage = snapshot
            .shown(wanted.root)
            .and_then(|root| state.accounts().usage(root).ok())
            .unwrap_or_default();
        let origin = match wanted.origin {
            Origin::Manual => pb::SnapshotOrigin::Manual,
            Origin::Scheduled => pb::SnapshotOrigin::Schedule,
            Origin::Backup(_) => pb::SnapshotOrigin::Backup,
            Origin::Temporary => pb::SnapshotOrigin::Clone,
        };
        pb::SnapshotStatus {
            number: *number,
            root: Some(root(state, wanted.root, &wanted.path)),
            name: Bytes::copy_from_slice(wanted.name.as_bytes()),
            origin: origin.into(),
            created_ns: snapshot.created.raw(),
            files: clamped(usage.files),
            length_bytes: clamped(usage.length),
            held_bytes: state.shared_chunks().held_bytes(*number),
        }
    };
    let later = state.trees().tree_snapshots().range((Excluded(request.after), Unbounded));
    // Directory 0 stands for all directories.
    let wanted = later.filter(|(_, snapshot)| [0, snapshot.wanted.root.raw()].contains(&request.directory));
    respond(&pb::ListSnapshotsReply { snapshots: wanted.take(PAGE).map(status).collect() })
}

/// Sets a directory's schedule, or removes it if the request has none.
fn set_schedule(
    state: &MetaState,
    now: TimeNs,
    root: InodeId,
    request: &pb::SetScheduleRequest,
) -> Result<Action, CallError> {
    let schedules = state.trees().snapshot_schedules();
    let mut new = None;
    if let Some(pb::SnapshotSchedule {
        every_s,
        keep_last,
        keep_hourly,
        keep_daily,
        keep_weekly,
        keep_monthly,
        ..
    }) = request.schedule
    {
        require_snapshots(state)?;
        let counts = [keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly];
        let kept: usize = counts.iter().map(|count| *count as usize).sum();
        if every_s == 0 || !(1..PER_DIRECTORY_MAX).contains(&kept) {
            return rejected(format!(
                "a schedule needs an interval of at least 1 s, and keeps 1 to {} snapshots",
                PER_DIRECTORY_MAX - 1
            ));
        }
        if schedules.len() >= SCHEDULES_MAX && !schedules.contains_key(&root) {
            return rejected(format!(
                "a cell has at most {SCHEDULES_MAX} schedules: use one for a common parent"
            ));
        }
        new = Some(Schedule {
            path: request.path.to_vec(),
            every_s,
            retention: Retention(counts),
            since: now,
            has_run: false,
        });
    } else if !schedules.contains_key(&root) {
        return rejected("the directory has no schedule".into());
    }
    if request.dry_run {
        respond(&pb::Empty {})
    } else {
        propose(state, TreeCommand::Schedule(root, new), &pb::Empty {})
    }
}

fn list_schedules(state: &MetaState, request: pb::ListSchedulesRequest) -> Result<Action, CallError> {
    let status = |(directory, schedule): (&InodeId, &Schedule)| {
        let [keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly] = schedule.retention.0;
        pb::SnapshotSchedule {
            root: Some(root(state, *directory, &schedule.path)),
            every_s: schedule.every_s,
            keep_last,
            keep_hourly,
            keep_daily,
            keep_weekly,
            keep_monthly,
        }
    };
    let later = state.trees().snapshot_schedules().range((Excluded(inode(request.after)), Unbounded));
    respond(&pb::ListSchedulesReply { schedules: later.take(PAGE).map(status).collect() })
}

pub(super) fn overdue(state: &MetaState, now: TimeNs) -> Vec<pb::SnapshotRoot> {
    let is_live = |directory| state.namespace().attributes(directory).is_ok_and(|attr| attr.nlink > 0);
    let late = state
        .trees()
        .snapshot_schedules()
        .iter()
        .filter(|(directory, schedule)| schedule.is_overdue(now) && is_live(**directory));
    late.take(REPORTED_MAX).map(|(directory, schedule)| root(state, *directory, &schedule.path)).collect()
}

/// Returns the subject and the message of a command's event.
pub(crate) fn describe(state: &MetaState, command: &TreeCommand) -> Option<(String, String)> {
    let message = match command {
        TreeCommand::StartJob(job) => return Some(describe_job(job)),
        TreeCommand::Remove(number) => {
            let wanted = &state.trees().tree_snapshots().get(number)?.wanted;
            format!(
                "snapshot {} of {} was removed",
                wanted.name.as_bytes().escape_ascii(),
                wanted.path.escape_ascii()
            )
        }
        TreeCommand::Schedule(_, Some(schedule)) => {
            format!(
                "snapshots of {} were scheduled every {} s",
                schedule.path.escape_ascii(),
                schedule.every_s
            )
        }
        TreeCommand::Schedule(root, None) => format!(
            "the schedule of {} was removed",
            state.trees().snapshot_schedules().get(root)?.path.escape_ascii()
        ),
        _ => return None,
    };
    Some(("snapshot".into(), message))
}

/// Returns the subject and the message of a job's event.
fn describe_job(job: &NewJob) -> (String, String) {
    let directory = job.directory;
    let uid = job.user.uid;
    let message = match &job.task {
        Task::Clone { name, .. } => {
            format!("user {uid} started the clone {} in {directory}", name.as_bytes().escape_ascii())
        }
        Task::Restore { .. } => format!("a restore of {directory} was started"),
        Task::Remove { name, .. } => {
            format!("user {uid} started to remove {} from {directory}", name.as_bytes().escape_ascii())
        }
    };
    ("snapshot".into(), message)
}
