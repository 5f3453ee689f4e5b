//! Workload of small new files that are closed before write-back and read by other clients (see docs/design/leases.md).

use std::time::Duration;

use mooseng_client::file::{ErrorCursor, Flush, Syscall};
use mooseng_protocol::{convert, pb};
use mooseng_types::{FileKind, FsError, InodeId, TimeNs};

use super::call::Attr;
use super::process::Process;
use super::{Client, Expired};
use crate::bug::Bug;

/// Polling interval for due work.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Read leases of a client that was silent for longer may have ended.
const SILENCE: Duration = Duration::from_millis(1500);

/// The start of a client's continuous contact with the masters, and its latest contact.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contact {
    since: Duration,
    last: Duration,
}

impl Contact {
    /// Records the reply to a resume sent at `sent`.
    pub(super) fn resumed(&mut self, sent: Duration) {
        if sent.saturating_sub(self.last) > SILENCE {
            self.since = sent;
        }
        self.last = sent;
    }

    /// How long it has been since the last resume that was answered.
    pub(super) fn silence(&self, now: Duration) -> Duration {
        now.saturating_sub(self.last)
    }

    pub(super) fn lasts_since(&self, time: Duration, now: Duration) -> bool {
        self.since < time && now.saturating_sub(self.last) <= SILENCE
    }
}

/// A closed file awaiting write-back.
#[derive(Clone, Debug)]
pub(super) struct DirtyFile {
    number: usize,
    closed: Duration,
    errors: ErrorCursor,
}

impl Client {
    /// Makes a few small files, writes them and closes them.
    pub(super) async fn write_small_files(&mut self) -> Result<(), Expired> {
        for _ in 0..1 + self.call.port.rng(|rng| rng.below(6)) {
            self.write_small_file().await?;
        }
        Ok(())
    }

    pub(super) async fn write_small_file(&mut self) -> Result<(), Expired> {
        let (unique, content) = self.call.port.rng(|rng| (rng.below(u64::MAX), rng.bytes(700)));
        let (name, process) = (format!("small{unique:016x}"), self.call.process.clone());
        let (place, mut path) = self.small_file_dir().await?;
        path.push(name.clone());
        let (number, asked) = (process.begin_create(), process.stamp());
        let made = match process.create_delegated((place, &name), (FileKind::File, 0o644), Some(number)) {
            Some(attr) => Ok(Ok(attr)),
            None => self.call.create_open(place, &name, number).await,
        };
        process.end_create(number, made.as_ref().ok().and_then(|made| made.as_ref().ok()));
        let attr = match made? {
            Ok(attr) => attr,
            Err(error) => {
                self.report_violation(format!("no_lost_name: {name} could not be created: {error}"));
                return Ok(());
            }
        };
        let (inode, now) = (InodeId::from_raw(attr.inode), self.call.port.now());
        let Ok(attr) = convert::attr(Some(attr)) else { return Ok(()) };
        let received = process.stamp();
        let mtime = TimeNs::from_raw(i64::try_from(now.as_nanos()).unwrap_or(0));
        let mut errors = process.with(inode, |file| {
            file.apply_attr(attr, asked, received);
            file.opened(None);
            file.write(0, &content, mtime);
            file.error_cursor()
        });
        // Programs write for a while.
        let pause = self.call.port.rng(|rng| rng.ms(0, 20));
        self.call.port.sleep(pause).await;
        if !process.defer_write_back(inode) {
            let flush = process.with(inode, |file| Flush::new(file, false, self.call.port.now()));
            let flushed = process.run(inode, flush).await;
            let reported = process.with(inode, |file| file.report_error(&mut errors, Syscall::Close));
            if flushed.and(reported).is_ok() {
                let small_file = self.oracle.borrow_mut().small_files.close(self.incarnation, path, content);
                self.oracle.borrow_mut().small_files.saved(small_file, true);
            }
        } else {
            let number = self.oracle.borrow_mut().small_files.close(self.incarnation, path, content);
            let closed = self.call.port.now();
            process.memory().unsaved.insert(inode, DirtyFile { number, closed, errors });
        }
        process.close(inode);
        Ok(())
    }

    /// Chooses the directory for its files: usually its own, sometimes a new one that may be nested in the last, or the
    /// shared root.
    async fn small_file_dir(&mut self) -> Result<(u64, Vec<String>), Expired> {
        let root = (self.call.root(), Vec::new());
        let draw = if self.call.process.is_scripted() { 9 } else { self.call.port.rng(|rng| rng.below(10)) };
        if draw == 0 {
            return Ok(root);
        }
        if let Some(small_file_dir) = self.small_file_dir.clone().filter(|_| draw > 2) {
            return Ok(small_file_dir);
        }
        let name = format!("dir{:016x}", self.call.port.rng(|rng| rng.below(u64::MAX)));
        let (above, mut path) =
            self.small_file_dir.clone().filter(|_| draw > 1).unwrap_or_else(|| root.clone());
        self.call.may_lose.set(true);
        let made = self.call.create(above, &name, true).await;
        self.call.may_lose.set(false);
        match made? {
            Ok(attr) => {
                path.push(name);
                Ok(self.small_file_dir.insert((attr.inode, path)).clone())
            }
            Err(error) => {
                self.report_violation(format!("no_lost_name: {name} could not be created: {error}"));
                Ok(root)
            }
        }
    }

    /// Resolves a path one component at a time, as another client must.
    async fn find(&self, path: &[String]) -> Result<Attr, FsError> {
        let mut found = self.call.getattr(self.call.root()).await?;
        for name in path {
            found = self.call.lookup(found.inode, name).await?;
        }
        Ok(found)
    }

    /// Reads a recent file of another client: the `newest`, or a random one.
    pub(super) async fn read_small_file(&mut self, newest: bool) -> Result<(), Expired> {
        let small_files = self.oracle.borrow().small_files.latest();
        let others: Vec<_> = small_files
            .into_iter()
            .filter(|(_, small_file)| small_file.incarnation != self.incarnation)
            .collect();
        let chosen = if newest { others.first() } else { self.call.port.rng(|rng| rng.pick(&others)) };
        let Some((number, small_file)) = chosen.cloned() else {
            return Ok(());
        };
        let seen = match self.find(&small_file.path).await {
            Ok(attr) if attr.size != small_file.content.len() as u64 => Some(format!("{} bytes", attr.size)),
            Ok(attr) => match self.call.read_file(attr.inode).await {
                Some(content) if content.copies.iter().any(|(_, bytes)| *bytes == small_file.content) => None,
                _ => Some("other content".to_owned()),
            },
            Err(error) => Some(error.to_string()),
        };
        let wrong = seen.and_then(|seen| self.oracle.borrow_mut().small_files.missed(number, seen));
        if let Some(seen) = wrong {
            self.report_violation(format!(
                "content_is_current: {} was closed, but a reader got: {seen}",
                small_file.path.join("/")
            ));
        }
        Ok(())
    }
}

impl Process {
    /// Defers the write-back of a new file that is being closed, as the production client does.
    fn defer_write_back(&self, inode: InodeId) -> bool {
        let now = self.port.now();
        let is_unsent = self.with(inode, |file| file.is_unpublished());
        let mut memory = self.memory();
        is_unsent
            && memory.cache.is_delegated(inode, now)
            && memory.held.hold(inode, now)
            && memory.cache.is_delegated(inode, now)
    }

    /// Acknowledges an invalidation once these files are written back.
    pub(super) fn ack_after_write_back(
        &self,
        master: u64,
        inodes: &[u64],
        request: pb::AcknowledgeForgetRequest,
    ) {
        if self.bug == Some(Bug::AckBeforeWriteBack) {
            return self.port.send_to_master(master, &request);
        }
        let inodes = inodes.iter().map(|raw| InodeId::from_raw(*raw));
        self.memory().held.queue_ack((request.read_epoch, request.number), inodes, (master, request));
        self.send_written_back_acks();
    }

    fn send_written_back_acks(&self) {
        let confirmed = self.memory().held.take_ready_acks();
        confirmed.into_iter().for_each(|(master, request)| self.ack_after_flush(master, request));
    }

    /// Returns the files awaiting write-back, for a new leader.
    pub(super) fn dirty_files(&self) -> Vec<u64> {
        if self.bug == Some(Bug::HideDirtyFiles) {
            return Vec::new();
        }
        self.memory().held.iter().map(|inode| inode.raw()).collect()
    }

    /// Writes back closed files, indefinitely.
    pub(super) async fn write_back_closed(self) {
        loop {
            self.port.sleep(POLL_INTERVAL).await;
            let due = self.memory().held.take(self.port.now());
            for inode in due {
                let flush = self.with(inode, |file| Flush::new(file, false, self.port.now()));
                let flushed = self.run(inode, flush).await;
                let unsaved = self.memory().unsaved.remove(&inode);
                if let Some(DirtyFile { number, closed, mut errors }) = unsaved {
                    let reported = self.with(inode, |file| file.report_error(&mut errors, Syscall::Close));
                    let saved = flushed.and(reported).is_ok();
                    let in_contact = self.memory().contact.lasts_since(closed, self.port.now());
                    let mut oracle = self.oracle.borrow_mut();
                    if !saved {
                        oracle.small_files.lost(number);
                    } else if let Some(seen) = oracle.small_files.saved(number, in_contact) {
                        oracle.report_violation(format!(
                            "content_is_current: {inode} was closed, but a reader got: {seen}"
                        ));
                    }
                }
                self.memory().held.saved(inode);
                self.send_written_back_acks();
            }
        }
    }
}
