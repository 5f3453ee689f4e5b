//! Workload of small new files that are closed before write-back and read by other clients (see docs/design/leases.md).

use std::time::Duration;

use mooseng_client::file::{Flush, Syscall};
use mooseng_protocol::convert;
use mooseng_types::{FileKind, FsError, InodeId, TimeNs};

use super::call::Attr;
use super::write_back::DirtyFile;
use super::{Client, Expired};
use crate::invariants::compare;
use crate::task::Port;

/// The size of a new file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Size {
    /// It is stored in the masters' rows.
    Inline,
    /// It needs chunkservers.
    Packed,
    /// Either; a few have more than one block.
    Random,
}

impl Size {
    /// Returns random content of this size.
    pub(super) fn draw(self, port: &Port) -> Vec<u8> {
        port.rng(|rng| {
            let length = match self {
                Self::Inline => 700,
                Self::Random if rng.chance(300) => 700,
                Self::Random if rng.chance(50) => 70_000,
                Self::Random | Self::Packed => 4097 + rng.below(6000),
            };
            rng.bytes(usize::try_from(length).unwrap_or(0))
        })
    }
}

/// A new file whose close has succeeded.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClosedFile {
    pub(super) inode: InodeId,
    /// When the close began.
    pub(super) at: Duration,
    /// Whether it returned before the write-back.
    is_deferred: bool,
}

impl Client {
    /// Makes a few small files, writes them and closes them.
    pub(super) async fn write_small_files(&mut self) -> Result<(), Expired> {
        for _ in 0..1 + self.call.port.rng(|rng| rng.below(6)) {
            self.write_small_file(Size::Random).await?;
        }
        Ok(())
    }

    pub(super) async fn write_small_file(&mut self, size: Size) -> Result<(), Expired> {
        let name = format!("small{:016x}", self.call.port.rng(|rng| rng.below(u64::MAX)));
        let content = size.draw(&self.call.port);
        let (place, mut path) = self.small_file_dir().await?;
        let Some(closed) = self.write_and_close((place, &name), &content).await? else { return Ok(()) };
        path.push(name);
        let small_files = &mut self.oracle.borrow_mut().small_files;
        small_files.close(self.incarnation, path, (closed.inode, closed.at), content);
        if !closed.is_deferred {
            small_files.saved(closed.inode, true);
        }
        Ok(())
    }

    /// Creates, writes and closes a file. Returns `None` if an error was reported.
    pub(super) async fn write_and_close(
        &mut self,
        (place, name): (u64, &str),
        content: &[u8],
    ) -> Result<Option<ClosedFile>, Expired> {
        let process = self.call.process.clone();
        let (number, asked) = (process.begin_create(), process.stamp());
        let made = match process.create_delegated((place, name), FileKind::File, 0o644, Some(number)) {
            Some(attr) => Ok(Ok(attr)),
            None => self.call.create_open(place, name, number).await,
        };
        process.end_create(number, made.as_ref().ok().and_then(|made| made.as_ref().ok()));
        let attr = match made? {
            Ok(attr) => attr,
            Err(error) => {
                self.report_violation(format!("no_lost_name: {name} could not be created: {error}"));
                return Ok(None);
            }
        };
        let (inode, now) = (InodeId::from_raw(attr.inode), self.call.port.now());
        let Ok(attr) = convert::attr(Some(attr)) else { return Ok(None) };
        let received = process.stamp();
        let mtime = TimeNs::from_raw(i64::try_from(now.as_nanos()).unwrap_or(0));
        let mut errors = process.with(inode, |file| {
            file.apply_attr(attr, asked, received);
            file.opened(None);
            file.write(0, content, mtime);
            file.error_cursor()
        });
        // Programs write for a while.
        let pause = self.call.port.rng(|rng| rng.ms(0, 20));
        self.call.port.sleep(pause).await;
        let at = self.call.port.now();
        let is_deferred = process.defer_write_back(inode);
        let mut closed = Ok(());
        if is_deferred {
            process.memory().unsaved.insert(inode, DirtyFile { closed: at, errors });
        } else {
            let flushed = process.run(inode, process.with(inode, |file| Flush::new(file, false, at))).await;
            closed = flushed.and(process.with(inode, |file| file.report_error(&mut errors, Syscall::Close)));
        }
        process.close(inode);
        Ok(closed.ok().map(|()| ClosedFile { inode, at, is_deferred }))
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
        let others: Vec<_> =
            small_files.into_iter().filter(|small_file| small_file.incarnation != self.incarnation).collect();
        let chosen = if newest { others.first() } else { self.call.port.rng(|rng| rng.pick(&others)) };
        let Some(small_file) = chosen.cloned() else {
            return Ok(());
        };
        let seen = match self.find(&small_file.path).await {
            Ok(attr) if attr.size != small_file.content.len() as u64 => Some(format!("{} bytes", attr.size)),
            Ok(attr) => {
                let (found, oracle) = (self.call.read_file(attr.inode).await, self.oracle.borrow());
                match found {
                    Some(_) if oracle.may_have_lost(small_file.inode, small_file.closed) => None,
                    Some(found) => compare(&found.excuse(&oracle), &small_file.content, 1, None).pop(),
                    None => Some("no file".to_owned()),
                }
            }
            Err(error) => Some(error.to_string()),
        };
        let wrong = seen.and_then(|seen| self.oracle.borrow_mut().small_files.missed(small_file.inode, seen));
        if let Some(seen) = wrong {
            self.report_violation(format!(
                "content_is_current: {} was closed, but a reader got: {seen}",
                small_file.path.join("/")
            ));
        }
        Ok(())
    }
}
