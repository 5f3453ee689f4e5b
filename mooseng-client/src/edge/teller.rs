//! What this client has changed by itself, until the masters know of it ([`OwnChanges`] behind a lock), and who waits for that.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mooseng_env::{Clock, Signal};
use mooseng_types::{Attr, FileName, InodeId, NewObject, SetAttr};

use super::beliefs::Beliefs;
use super::incidents::Incidents;
use crate::fs::NewNode;
use crate::session::{Asked, Done, MetaCache, OwnAnswer, OwnChange, OwnChanges, RefusedChange, What, When};
use crate::{Loss, Result, interrupt, lock};

/// A longer target of a symbolic link is told at once: many together have to fit into one entry of the masters' log.
const TARGET_MAX: usize = 1024;
/// What could not be told is tried again after so long.
const PAUSE: Duration = Duration::from_secs(1);

/// Says something to the masters.
type Confirm = Box<dyn FnOnce() + Send>;

struct State {
    changes: OwnChanges<Confirm>,
    /// Nothing is told by itself until then.
    paused_until: Duration,
    closed: bool,
}

/// The changes, shared by all threads.
pub(crate) struct Teller {
    state: Mutex<State>,
    /// For the thread that waits until something is due.
    due: Signal,
    /// For whoever waits while something is on its way.
    told: Signal,
    beliefs: Arc<Beliefs>,
    clock: Arc<dyn Clock>,
    /// Dropped operations, and lost data of closed files.
    pub(crate) incidents: Incidents,
}

/// What the thread that tells has to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Task {
    /// Have numbers reserved.
    Reserve,
    /// Tell what waits.
    Tell,
}

impl std::fmt::Debug for Teller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Teller").finish_non_exhaustive()
    }
}

impl Teller {
    /// What is changed waits for others for at most `delay`.
    pub(crate) fn new(delay: Duration, beliefs: Arc<Beliefs>, clock: Arc<dyn Clock>) -> Arc<Self> {
        let changes = OwnChanges::new(delay);
        let state = Mutex::new(State { changes, paused_until: Duration::ZERO, closed: false });
        Arc::new(Self {
            state,
            due: Signal::default(),
            told: Signal::default(),
            beliefs,
            clock,
            incidents: Incidents::default(),
        })
    }

    /// Whether this client wants to change names by itself.
    pub(crate) fn is_on(&self) -> bool {
        lock(&self.state).changes.is_on()
    }

    /// The masters have left a directory to this client.
    pub(crate) fn permitted(&self) {
        if lock(&self.state).changes.permitted() {
            self.due.notify_all();
        }
    }

    /// Makes an object without a word to the masters, if they have left the directory to this client. `open`: the number under which it is open from then
    /// on.
    pub(crate) fn make(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        open: Option<u64>,
    ) -> Option<Attr> {
        if node.target.len() > TARGET_MAX {
            return None;
        }
        let new = NewObject {
            kind: node.kind,
            mode: node.mode,
            uid: node.caller.uid,
            gid: node.caller.gid,
            rdev: node.rdev,
            target_bytes: node.target.len() as u64,
        };
        self.change(|cache, changes, when| {
            let inode = changes.next_inode(when.asked.at)?;
            let attr = cache.make((parent, name), &new, inode, when)?;
            let what = What::Make { place: (parent, name.clone()), node: node.clone(), open };
            Some((OwnChange { inode, made: attr.ctime, what }, attr))
        })
    }

    /// The same for removing a name: that of an empty directory, or of anything else.
    pub(crate) fn remove(&self, parent: InodeId, name: &FileName, is_directory: bool) -> Option<()> {
        self.change(|cache, _, when| {
            let Done { inode, made, .. } = cache.remove_name((parent, name), is_directory, when)?;
            let what = What::Remove { place: (parent, name.clone()), is_directory };
            Some((OwnChange { inode, made, what }, ()))
        })
    }

    /// The same for moving one.
    pub(crate) fn rename(
        &self,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        may_replace: bool,
    ) -> Option<()> {
        self.change(|cache, _, when| {
            let Done { inode, replaced, made } = cache.move_name(from, to, may_replace, when)?;
            let what = What::Move { from: (from.0, from.1.clone()), to: (to.0, to.1.clone()), replaced };
            Some((OwnChange { inode, made, what }, ()))
        })
    }

    /// The same for attributes of a directory or file; what they are then, and when that was, by the client's count.
    pub(crate) fn set(&self, inode: InodeId, change: SetAttr) -> Option<(Attr, u64)> {
        self.change(|cache, _, when| {
            let (attr, takes_rights_away) = cache.set_attributes(inode, &change, when)?;
            let own = OwnChange { inode, made: attr.ctime, what: What::Set { change, takes_rights_away } };
            Some((own, (attr, when.asked.stamp)))
        })
    }

    fn change<T>(
        &self,
        change: impl FnOnce(&mut MetaCache, &OwnChanges<Confirm>, When) -> Option<(OwnChange, T)>,
    ) -> Option<T> {
        // Under both locks: whoever takes the directory back finds what was changed in it.
        let mut cache = self.beliefs.enter();
        let when = When { asked: self.beliefs.ask(), wall: self.clock.wall() };
        let mut state = lock(&self.state);
        if state.closed || !state.changes.may_change(when.asked.at) {
            return None;
        }
        let (change, result) = change(&mut cache, &state.changes, when)?;
        let is_sooner = state.changes.changed(change, when.asked.at);
        drop((state, cache));
        if is_sooner {
            self.due.notify_all();
        }
        Some(result)
    }

    /// Whether the masters should be asked to leave this file or directory to this client.
    pub(crate) fn wants_to_own(&self, object: InodeId, now: Duration) -> bool {
        let mut cache = self.beliefs.enter();
        lock(&self.state).changes.want_to_own(&mut cache, object, now)
    }

    /// How many changes were made so far, if the masters do not know of all.
    pub(crate) fn untold(&self) -> Option<u64> {
        let state = lock(&self.state);
        let count = state.changes.count();
        (!state.changes.is_told(count)).then_some(count)
    }

    /// What is to be told next; `None` once the masters know of the first `count` changes. Waits while somebody else tells them.
    pub(crate) fn begin(&self, count: u64) -> Result<Option<(Vec<OwnChange>, Asked)>> {
        let mut state = lock(&self.state);
        while !state.changes.is_told(count) {
            if let Some(changes) = state.changes.begin() {
                return Ok(Some((changes, self.beliefs.ask())));
            }
            interrupt::check()?;
            state = self
                .told
                .wait_timeout(state, interrupt::POLL_INTERVAL)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
        Ok(None)
    }

    /// Fails once if the masters have rejected a delegated operation that concerned the inode, or with `None` any inode.
    pub(crate) fn check_rejections(&self, inode: Option<InodeId>) -> Result<()> {
        let changes = &mut lock(&self.state).changes;
        let is_rejected = match inode {
            Some(inode) => changes.take_rejection(inode),
            None => changes.take_any_rejection(),
        };
        if is_rejected { Err(Loss::Conflict.into()) } else { Ok(()) }
    }

    /// Numbers are reserved.
    pub(crate) fn reserved(&self, first: InodeId, count: u32) {
        lock(&self.state).changes.reserved_at(first, count, self.beliefs.now());
    }

    /// The masters have answered, up to the first change that they refuse.
    pub(crate) fn answered(&self, answers: &[OwnAnswer], begun: Asked) {
        let refused = {
            let mut cache = self.beliefs.enter();
            let now = self.beliefs.ask();
            lock(&self.state).changes.answered(&mut cache, answers, begun, now)
        };
        if let Some(RefusedChange { change, error, is_lost }) = refused {
            if is_lost {
                self.incidents.add(self.clock.monotonic());
                tracing::error!(?change, %error, "the masters rejected a delegated operation; it is dropped and the next fsync fails");
            } else {
                tracing::error!(?change, %error, "the masters rejected a delegated operation; the file gets another name, in /lost+found if possible");
            }
        }
        self.go_on();
    }

    /// The masters have not answered.
    pub(crate) fn failed(&self) {
        lock(&self.state).changes.failed(self.beliefs.now());
        self.go_on();
    }

    /// Lets those go on who wait for what the masters know now.
    fn go_on(&self) {
        self.told.notify_all();
        let confirmed = lock(&self.state).changes.take_confirmed();
        confirmed.into_iter().for_each(|say| say());
    }

    /// Says it when the masters know of everything that was changed until now.
    pub(crate) fn confirm(&self, say: Confirm) {
        lock(&self.state).changes.confirm(say);
        self.due.notify_all();
        self.go_on();
    }

    /// The directories in which the masters lack changes.
    pub(crate) fn directories(&self) -> Vec<InodeId> {
        lock(&self.state).changes.directories().into_iter().collect()
    }

    /// Waits until there is something to do; `None` at the end, or when nobody is there any more.
    pub(crate) fn next_task(&self, is_there: impl Fn() -> bool) -> Option<Task> {
        let mut state = lock(&self.state);
        loop {
            if state.closed || !is_there() {
                return None;
            }
            let now = self.beliefs.now();
            state.changes.expire_numbers(now);
            let due = match state.changes.due() {
                _ if state.changes.wants_numbers() => Some((Duration::ZERO, Task::Reserve)),
                due => due.map(|due| (due, Task::Tell)),
            };
            let due = due.map(|(due, task)| (due.max(state.paused_until), task));
            let wait = match due {
                Some((due, task)) if due <= now => return Some(task),
                // A bound for the sake of clocks that do not run.
                Some((due, _)) => due.saturating_sub(now).min(PAUSE),
                None => PAUSE,
            };
            state = self.due.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// The masters could not be reached.
    pub(crate) fn pause(&self) {
        let until = self.beliefs.now() + PAUSE;
        lock(&self.state).paused_until = until;
    }

    /// Nothing is changed here any more, and the thread ends.
    pub(crate) fn close(&self) {
        lock(&self.state).closed = true;
        self.due.notify_all();
    }
}
