//! Stops a mount: refuses changes, detaches the mount point, saves all accepted data, and ends the session.
//!
//! Each step may wait for servers, so the steps run on a thread of their own while the main thread keeps the deadline.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use mooseng_env::{Threads, daemon};
use mooseng_types::InodeId;

use super::channel::{Channel, Kind};
use super::control;
use super::place::Place;
use crate::fuse::{Calls, Phase, Scope, Unreported};
use crate::{Client, Namespace};

/// Events that may wait for the main thread.
pub(super) const EVENTS_MAX: usize = 16;
/// How long programs may keep reading and closing files after the mount point is detached.
const LINGER: Duration = Duration::from_secs(1);
/// Passes over the kernel's dirty pages. If the last one still finds some, a program is writing faster than they are
/// saved.
const WRITE_BACK_PASSES: usize = 4;
/// Signals this close together count as one: a supervisor often forwards a signal that the process group got too.
const SAME_SIGNAL: Duration = Duration::from_secs(1);
/// The remaining timeout after a second signal.
const LAST_CHANCE: Duration = Duration::from_secs(2);
/// How long to try to end the session once all data is safe. Otherwise it expires.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const NOT_SAVED: &str = "not everything that was written could be saved";

/// How long a mount goes on after a signal.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// How long it serves its bind mounts and open files as usual, before it stops.
    pub(super) delay: Duration,
    /// How long it then tries to save its data; `None` is unlimited.
    pub(super) timeout: Option<Duration>,
}

/// An event for the main thread.
pub(super) enum Event {
    Signal,
    /// The kernel has closed the connection.
    Unmounted(io::Result<()>),
    /// The final sync has ended.
    Saved(Result<()>),
    /// The session has ended.
    Closed(crate::Result<()>),
}

/// A mounted file system.
pub(super) struct Mount {
    pub(super) namespace: Arc<Namespace>,
    pub(super) calls: Arc<Calls>,
    pub(super) unreported: Arc<Unreported>,
    pub(super) place: Place,
    pub(super) supervisor: Option<Arc<Channel>>,
}

/// Unmounts lazily, so that open files leave no dead mount point behind.
pub(super) fn detach(place: &Place) {
    if place.is_replaced() {
        return tracing::info!("the mount point no longer leads to this file system; leaving it alone");
    }
    if let Err(error) = control::detach(&place.point) {
        tracing::warn!(%error, "failed to unmount; run fusermount3 -uz on the mount point");
    }
}

/// When the daemon exits whether or not the steps have ended. Pure.
#[derive(Debug, Default)]
struct Deadline {
    first_signal: Option<Duration>,
    at: Option<Duration>,
}

impl Deadline {
    /// Records a signal. The first one starts `timeout`; a later, separate one leaves at most `LAST_CHANCE`.
    fn signalled(&mut self, now: Duration, timeout: Option<Duration>) {
        let first = *self.first_signal.get_or_insert(now);
        let remaining = if now >= first + SAME_SIGNAL { Some(LAST_CHANCE) } else { timeout };
        if let Some(remaining) = remaining {
            self.limit(now + remaining);
        }
    }

    /// Brings the deadline forward to `at`, unless it is earlier already.
    fn limit(&mut self, at: Duration) {
        self.at = Some(self.at.map_or(at, |earlier| earlier.min(at)));
    }
}

impl Mount {
    /// Serves until a signal or an unmount, then stops. Only a signal starts the timeout.
    pub(super) fn wait_and_stop(
        self,
        threads: &Threads,
        events: SyncSender<Event>,
        received: &Receiver<Event>,
        limits: Limits,
    ) -> Result<()> {
        let mut pending = VecDeque::from([received.recv().context("wait for a signal")?]);
        if matches!(pending.front(), Some(Event::Signal)) && !limits.delay.is_zero() {
            pending.extend(self.await_last_user(threads, received, limits.delay)?);
        }
        let mount = Arc::new(self);
        let clock = mount.namespace.clock();
        let (disconnected, connection) = sync_channel(1);
        // The thread that runs the steps takes these two ends. It starts after the first event.
        let mut unstarted = Some((events, connection));
        let mut deadline = Deadline::default();
        let mut served = Ok(());
        let mut saved = None;
        loop {
            let remaining = deadline.at.map_or(Duration::MAX, |at| at.saturating_sub(clock.monotonic()));
            let event = match pending.pop_front() {
                Some(event) => Ok(event),
                None => received.recv_timeout(remaining),
            };
            match event {
                Ok(Event::Signal) => {
                    tracing::info!("received a signal; saving unwritten data before exiting");
                    deadline.signalled(clock.monotonic(), limits.timeout);
                }
                Ok(Event::Unmounted(outcome)) => {
                    disconnected.try_send(()).ok();
                    served = outcome.context("serve the kernel");
                }
                Ok(Event::Saved(outcome)) => {
                    saved = Some(outcome.context(NOT_SAVED));
                    deadline.limit(clock.monotonic() + CLOSE_TIMEOUT);
                }
                Ok(Event::Closed(closed)) => {
                    return saved.unwrap_or(Ok(())).and(closed.context(NOT_SAVED)).and(served);
                }
                // The deadline has passed.
                Err(_) => return saved.unwrap_or_else(|| mount.give_up()).and(served),
            }
            if let Some((events, connection)) = unstarted.take() {
                match &mount.supervisor {
                    Some(supervisor) => supervisor.send_text(Kind::Stopping, ""),
                    None => daemon::notify("STOPPING=1"),
                }
                mount.calls.enter(Phase::ReadOnly);
                let mount = Arc::clone(&mount);
                // Without a signal, the first event was the unmount.
                let is_mounted = deadline.first_signal.is_some();
                threads.spawn("stop", move || {
                    // The receiver is gone if the deadline has passed.
                    drop(events.send(Event::Saved(mount.save(is_mounted, &connection))));
                    drop(events.send(Event::Closed(mount.namespace.close())));
                })?;
            }
        }
    }

    /// Detaches the mount point, and serves until the kernel closes the connection. It does that when the last bind
    /// mount of any namespace and the last open file have gone. Returns that event, unless the delay or a second signal
    /// has ended the wait.
    fn await_last_user(
        &self,
        threads: &Threads,
        received: &Receiver<Event>,
        delay: Duration,
    ) -> Result<Option<Event>> {
        tracing::info!(?delay, "received a signal; serving until the file system is no longer in use");
        let place = self.place.clone();
        // The last unmount waits for the kernel's write-back, and so for the servers.
        threads.spawn("detach", move || detach(&place))?;
        let clock = self.namespace.clock();
        let began = clock.monotonic();
        let waited = || clock.monotonic().saturating_sub(began);
        loop {
            match received.recv_timeout(delay.saturating_sub(waited())) {
                Ok(Event::Signal) if waited() < SAME_SIGNAL => {}
                Ok(Event::Signal) | Err(_) => {
                    tracing::warn!("stopping although the file system is still in use; its users get errors");
                    return Ok(None);
                }
                Ok(event) => return Ok(Some(event)),
            }
        }
    }

    /// Detaches the mount point if it `is_mounted`, and saves all accepted data. `connection` receives a message when
    /// the kernel closes the connection.
    fn save(&self, is_mounted: bool, connection: &Receiver<()>) -> Result<()> {
        let mut collected = Ok(());
        if is_mounted {
            detach(&self.place);
            // The wait ends early when the kernel closes the connection.
            connection.recv_timeout(LINGER).ok();
            self.calls.enter(Phase::Draining);
            collected = self.collect_dirty_pages();
        }
        self.calls.await_write_backs()?;
        self.calls.enter(Phase::Stopped);
        self.namespace.sync_all()?;
        self.unreported.take(Scope::Mount)?;
        collected
    }

    /// Invalidates the dirty pages of mappings and of an exclusive mount, so that the kernel writes them back.
    fn collect_dirty_pages(&self) -> Result<()> {
        for _ in 0..WRITE_BACK_PASSES {
            let before = self.calls.write_backs();
            let open = self.open_files();
            for (client, files) in &open {
                for file in files {
                    client.stale_pages.note(*file);
                }
            }
            for (client, files) in &open {
                while !client.stale_pages.await_dropped(files, LINGER) {}
            }
            if self.calls.write_backs() == before {
                return Ok(());
            }
        }
        Err(anyhow!("a program kept writing to the kernel's page cache; its last writes are lost"))
    }

    fn open_files(&self) -> Vec<(Arc<Client>, Vec<InodeId>)> {
        let files = |client: &Client| client.inodes.all().iter().map(|file| file.id).collect();
        self.namespace.clients().iter().map(|client| (Arc::clone(client), files(client))).collect()
    }

    fn give_up(&self) -> Result<()> {
        self.calls.enter(Phase::Stopped);
        // A thread that is invalidating pages waits in the kernel for replies, and would keep the process from exiting.
        // The invalidations therefore get a short time to end.
        let clock = self.namespace.clock();
        let deadline = clock.monotonic() + LAST_CHANCE;
        for (client, files) in self.open_files() {
            client.stale_pages.await_dropped(&files, deadline.saturating_sub(clock.monotonic()));
            for file in client.inodes.all() {
                let core = file.lock();
                let is_clean = core.file.is_clean();
                let bytes = core.file.buffered();
                drop(core);
                if !is_clean {
                    tracing::error!(inode = %file.id, bytes, "exiting with unsaved data");
                }
            }
        }
        Err(anyhow!("the servers did not confirm it in time (see --stop-timeout)").context(NOT_SAVED))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn second_signal_shortens_timeout_unless_duplicate() {
        for timeout in [None, Some(60 * SECOND)] {
            let mut deadline = Deadline::default();
            deadline.signalled(SECOND, timeout);
            deadline.signalled(SECOND + SAME_SIGNAL / 2, timeout);
            assert_eq!(deadline.at, timeout.map(|timeout| SECOND + timeout));
            deadline.signalled(10 * SECOND, timeout);
            deadline.signalled(11 * SECOND, timeout);
            assert_eq!(deadline.at, Some(10 * SECOND + LAST_CHANCE));
        }
    }
}
