//! Starts a job of the masters, and follows it to its end (docs/design/tree-jobs.md).

use std::cell::Cell;
use std::io;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use mooseng_admin::{Masters, escape, until_taken};
use mooseng_client::{FileRequest, FileRequestError};
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use mooseng_protocol::pb;
use mooseng_protocol::schema::tree_job_request::Task;
use mooseng_protocol::schema::{self, TreeJobAction, TreeJobState};
use rustix::io::Errno;

use crate::directory::Directory;
use crate::error::{Interrupted, NeedsMount};
use crate::observer::Observer;

/// The bounds of the pause between two requests for the job's status.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// How often a request is left with a mount. The mount forgets it if its daemon is replaced before it is executed.
const OFFERS_MAX: usize = 4;

/// The way to the leader, and the directory that changes.
#[derive(Clone, Copy)]
pub(crate) enum Route<'a> {
    /// The caller's permissions and the mount's export apply.
    Mount { source: &'a Directory, directory: &'a Directory },
    /// The job acts as root.
    Masters { masters: &'a Masters, directory: u64 },
}

pub(crate) struct Job<'a> {
    route: Route<'a>,
    pub(crate) task: Task,
    /// The random number that identifies the job in each request.
    token: Cell<u64>,
}

impl<'a> Job<'a> {
    pub(crate) fn new(route: Route<'a>, task: Task) -> Self {
        Self::with_token(route, task, SystemEntropy.next_u64())
    }

    pub(crate) fn with_token(route: Route<'a>, task: Task, token: u64) -> Self {
        Self { route, task, token: token.into() }
    }

    /// Sends one request. If the same job is running already, the reply has that job's token, which later requests use.
    pub(crate) fn ask(&self, action: TreeJobAction) -> Result<schema::TreeJobReply> {
        let token = self.token.get();
        let task = Some(self.task.clone());
        let request = schema::TreeJobRequest { token, action: action.into(), task, ..Default::default() };
        let reply = match self.route {
            Route::Masters { masters, directory } => {
                masters.call_leader(&schema::TreeJobRequest { directory, ..request })?
            }
            Route::Mount { source, directory } => match through_mount(source, directory, &request) {
                // The caller falls back to ordinary calls on the mount, which either work or name the cause.
                Err(
                    FileRequestError::Unsupported
                    | FileRequestError::MastersTooOld
                    | FileRequestError::Confined
                    | FileRequestError::NotOwner,
                ) if action == TreeJobAction::Start => bail!(NeedsMount),
                reply => reply?,
            },
        };
        self.token.set(reply.token);
        Ok(reply)
    }

    /// Runs the job, and returns its last status if it has visited the whole tree.
    pub(crate) fn run(&self, observer: &dyn Observer) -> Result<schema::TreeJobReply> {
        let mut status = self.start(observer)?;
        let clock = SystemClock::default();
        let mut action = TreeJobAction::Poll;
        while status.state() == TreeJobState::Running {
            observer.progress(status.objects, Some(status.total).filter(|total| *total > 0));
            if action == TreeJobAction::Poll && observer.should_stop() {
                if matches!(self.task, Task::Restore(_)) {
                    return Err(anyhow!(Interrupted).context("the masters go on with the restore"));
                }
                action = TreeJobAction::Cancel;
            }
            // The pause is a sixteenth of the time that has passed, so the end of a short job is noticed soon.
            clock.sleep((clock.monotonic() / 16).clamp(PAUSE_MIN, PAUSE_MAX));
            status =
                self.ask(action).context("the masters go on; repeat the command to wait for the result")?;
        }
        require_success(status)
    }

    /// Starts the job, and returns its first status. A clone of a live tree first needs a snapshot, so the request is
    /// repeated while the job is `Waiting` for that.
    fn start(&self, observer: &dyn Observer) -> Result<schema::TreeJobReply> {
        let last = Cell::new(schema::TreeJobReply::default());
        let is_first = Cell::new(true);
        let ask = || {
            // A snapshot that is about to be taken would stay without its job. The caller may therefore stop only
            // before the first request, or while a writer blocks the snapshot.
            let may_stop = is_first.get() || last.take().blocking_session != 0;
            is_first.set(false);
            ensure!(!(observer.should_stop() && may_stop), Interrupted);
            let status = self.ask(TreeJobAction::Start)?;
            let is_taken = status.state() != TreeJobState::Waiting;
            let blocking_session = status.blocking_session;
            last.set(status);
            anyhow::Ok(pb::CreateSnapshotReply { is_taken, blocking_session, junctions: Vec::new() })
        };
        until_taken(ask, |message| observer.notice(message))?;
        Ok(last.into_inner())
    }
}

/// Has a mount send the request: `offer` leaves it with the mount, and `ask` executes it. `Unsupported` from that last
/// step may mean that the mount has forgotten the request, so it is offered again.
fn through_mount(
    source: &Directory,
    directory: &Directory,
    request: &schema::TreeJobRequest,
) -> Result<schema::TreeJobReply, FileRequestError> {
    let job = FileRequest::Job(request.token);
    let path = directory.entry(".");
    for _ in 0..OFFERS_MAX {
        if request.action() == TreeJobAction::Start {
            FileRequest::JobSource(request.token).ask::<pb::Empty>(&source.entry("."))?;
        }
        job.offer(&path, request)?;
        match job.ask(&path) {
            Err(FileRequestError::Unsupported) => {}
            reply => return reply,
        }
    }
    Err(FileRequestError::Unsupported)
}

/// Converts the status of a job that has failed or was cancelled to an error.
pub(crate) fn require_success(status: schema::TreeJobReply) -> Result<schema::TreeJobReply> {
    match status.state() {
        TreeJobState::Cancelled => bail!(Interrupted),
        TreeJobState::Failed if status.errno.cast_signed() == Errno::OPNOTSUPP.raw_os_error() => {
            bail!(NeedsMount)
        }
        TreeJobState::Failed => Err(problem(&status)),
        TreeJobState::Waiting | TreeJobState::Running | TreeJobState::Done => Ok(status),
    }
}

/// Returns why a job has failed, or why it had to leave an object as it is. Only the first such object counts.
pub(crate) fn problem(status: &schema::TreeJobReply) -> anyhow::Error {
    let error = anyhow!(io::Error::from_raw_os_error(status.errno.cast_signed()));
    if status.path.is_empty() { error } else { error.context(escape::raw_name(&status.path)) }
}

/// Returns the number of objects that a job has removed. Fails if any object had to stay.
pub(crate) fn require_all(status: &schema::TreeJobReply) -> Result<u64> {
    match status.left {
        0 => Ok(status.objects),
        left => Err(problem(status)
            .context(format!("{} objects were removed, and {left} or more stay", status.objects))),
    }
}

pub(crate) fn removal(name: &[u8], scope: schema::RemoveScope) -> Task {
    Task::Remove(schema::RemoveTask { name: name.to_vec().into(), scope: scope.into() })
}
