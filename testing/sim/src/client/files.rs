//! A client's open files: runs the operations of the production file cores.

use std::cell::RefCell;
use std::time::Duration;

use mooseng_client::file::{
    AwaitChange, ErrorCursor, Event, EventTime, File, FileOptions, Operation, Plan, ReadStep, Step,
};
use mooseng_client::lease::Closed;
use mooseng_protocol::pb;
use mooseng_types::InodeId;

use super::process::{Memory, POLL_INTERVAL, Process, Result};
use crate::bug::Bug;

impl Process {
    /// Runs `what` on a file's core, after informing it of lapsed and lost sessions.
    pub(super) fn with<T>(&self, inode: InodeId, what: impl FnOnce(&mut File) -> T) -> T {
        let mut memory = self.memory();
        let (lapses, lost, stamp) = (memory.lapses, memory.sessions_lost, memory.stamp);
        let rules = FileOptions { patience: self.patience(), durable: true, parts_from: 1 };
        let seed = u32::try_from(stamp).unwrap_or(0);
        let Memory { files, kept_losses, timers, delegated_ops, .. } = &mut *memory;
        let file = files.entry(inode).or_insert_with(|| {
            let mut file = File::new(inode, rules, seed, lost);
            kept_losses.restore(&mut file);
            file
        });
        file.set_timers(*timers);
        if delegated_ops.orders_contents() {
            file.gather_writes();
        }
        if self.bug != Some(Bug::OutliveSession) {
            file.session_lapsed(lapses);
            file.session_lost(lost);
        }
        what(file)
    }

    /// Files that are known.
    pub(super) fn known(&self) -> Vec<InodeId> {
        self.memory().files.keys().copied().collect()
    }

    /// Runs an operation of a file to its end.
    pub(crate) async fn run<O: Operation>(&self, inode: InodeId, mut operation: O) -> Result<O::Output> {
        loop {
            let now = self.port.now();
            match self.with(inode, |file| operation.next(file, now)) {
                Step::Done(result) => {
                    self.with(inode, |file| operation.abandon(file));
                    return result;
                }
                Step::Wait(until) => {
                    let time =
                        until.map_or(POLL_INTERVAL, |until| until.saturating_sub(now)).min(POLL_INTERVAL);
                    self.port.sleep(time.max(Duration::from_micros(100))).await;
                }
                Step::Do(action) => {
                    let asked = self.stamp();
                    self.port.note(|| format!("{inode} {asked}: {action:?}"));
                    let event = self.execute(inode, action).await;
                    self.port.note(|| format!("{inode} {asked}: {event:?}"));
                    if let Err(error) = self.apply_event(inode, event, asked) {
                        self.with(inode, |file| operation.abandon(file));
                        return Err(error);
                    }
                }
            }
        }
    }

    fn apply_event(&self, inode: InodeId, event: Event, asked: u64) -> Result<()> {
        let at = EventTime { now: self.port.now(), asked, told: self.stamp() };
        self.with(inode, |file| file.apply(event, at))
    }

    /// Opens a file. Returns the handle through which write-back errors are reported.
    pub(crate) async fn open(&self, inode: InodeId) -> Result<ErrorCursor> {
        let number = self.memory().opens.begin(inode);
        let asked = self.stamp();
        let opened =
            self.query("open", |session| pb::OpenRequest { session, inode: inode.raw(), number }).await;
        self.memory().opens.end(inode, opened.is_ok());
        let opened = opened?;
        let opened = mooseng_client::messages::opened(opened)?;
        let received = self.stamp();
        let now = self.port.now();
        let explained = self.with(inode, |file| {
            if self.bug != Some(Bug::StaleAttributes) || file.visible().is_none() {
                file.apply_opened(opened, asked, received);
            }
            AwaitChange::new(file, now)
        });
        self.run(inode, explained).await?;
        Ok(self.with(inode, |file| {
            file.opened(None);
            file.error_cursor()
        }))
    }

    /// Starts creating an open file and returns its open number.
    pub(crate) fn begin_create(&self) -> u64 {
        self.memory().opens.begin_create()
    }

    /// Records the result of the create.
    pub(crate) fn end_create(&self, number: u64, made: Option<&pb::Attr>) {
        self.memory().opens.end_create(number, made.map(|attr| InodeId::from_raw(attr.inode)));
    }

    pub(crate) fn close(&self, inode: InodeId) {
        self.memory().opens.closed(inode);
    }

    /// Reports closed files to the masters, and drops those without remaining state.
    pub(super) async fn release_closed(&self) -> Result<()> {
        let taken = {
            let memory = &mut *self.memory();
            let (cache, files) = (RefCell::new(&mut memory.cache), &memory.files);
            memory.opens.take_closed(|inode| {
                // The delegation is dropped before the check, so that later closes do not defer write-back.
                cache.borrow_mut().undelegate(inode);
                files.get(&inode).is_none_or(File::is_evictable)
                    && !memory.held.holds(inode)
                    && !memory.delegated_ops.delays_release(inode)
            })
        };
        let Some(Closed { inodes: closed, release }) = taken else { return Ok(()) };
        if let Some((number, reported)) = release {
            let inodes: Vec<u64> = reported.iter().map(|inode| inode.raw()).collect();
            if !self.memory().delegated_ops.orders_contents() {
                self.flush_delegated().await?;
            }
            self.query_now("release", |session| pb::ReleaseRequest {
                session,
                inodes: inodes.clone(),
                number,
            })
            .await?;
        }
        for inode in closed {
            let memory = &mut *self.memory();
            if memory.opens.is_known(inode) || !memory.files.get(&inode).is_none_or(File::is_evictable) {
                continue;
            }
            if let Some(mut file) = memory.files.remove(&inode) {
                memory.kept_losses.keep(&mut file);
            }
        }
        Ok(())
    }

    /// Reads as a program does.
    pub(crate) async fn read(&self, inode: InodeId, offset: u64, length: u64) -> Result<Vec<u8>> {
        self.revalidate(inode).await;
        let plan = self.plan(inode, offset, length).await?;
        self.read_plan(inode, &plan).await
    }

    /// Refreshes a file's attributes if the masters reported a change by another client.
    async fn revalidate(&self, inode: InodeId) {
        let changes = self.memory().opens.changes(inode);
        let (Some(changes), asked) = (changes, self.timestamp()) else { return };
        let result = self
            .query("getattr", |session| pb::GetAttrRequest { inode: inode.raw(), session, delegate: false })
            .await;
        let Ok(reply) = result else { return };
        self.cache_attr(&reply, asked);
        if let Ok(attr) = mooseng_protocol::convert::attr(reply.attr) {
            let now = self.stamp();
            self.with(inode, |file| file.apply_attr(attr, asked.stamp, now));
            let mut memory = self.memory();
            if memory.cache.attr(inode, self.port.now()).is_some_and(|known| known.is_leased()) {
                memory.opens.revalidated(inode, changes);
            }
        }
    }

    pub(super) async fn read_plan(&self, inode: InodeId, plan: &Plan) -> Result<Vec<u8>> {
        let mut base = Vec::new();
        for span in &plan.base {
            self.read_span(inode, span, &mut base).await?;
        }
        Ok(plan.finish(base.into()).to_vec())
    }

    pub(super) async fn plan(&self, inode: InodeId, offset: u64, length: u64) -> Result<Plan> {
        loop {
            let now = self.port.now();
            match self.with(inode, |file| file.read(offset, length, now)) {
                ReadStep::Ready(plan) => return Ok(plan),
                ReadStep::Wait(_) => self.port.sleep(POLL_INTERVAL).await,
                ReadStep::Do(action) => {
                    let asked = self.stamp();
                    let event = self.execute(inode, action).await;
                    self.apply_event(inode, event, asked)?;
                }
            }
        }
    }
}
