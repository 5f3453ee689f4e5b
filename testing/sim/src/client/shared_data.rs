//! Workload on files that all clients write and read concurrently through the production file cores. Cells lie on both
//! sides of a chunk boundary and in the file's first bytes, which are initially inline.

use std::ops::Range;
use std::time::Duration;

use mooseng_client::ClientError;
use mooseng_client::file::{ErrorCursor, Flush, Syscall, Truncate};
use mooseng_types::{CHUNK_SIZE, FsError, InodeId, SetAttr, TimeNs};

use super::process::Process;
use super::{Client, Expired};
use crate::bug::Bug;
use crate::oracle::{CELL, CELLS, Completion, ReadWindow, SHARED_FILES};

/// Cells at the start of the file, a third of the total. The rest surround the first chunk boundary.
const AT_START: usize = 8;

impl Process {
    /// Returns a cell's offset. In a stretched cluster, the later cells all lie in the second chunk: a simulated
    /// server fetches one piece per round trip, and would take a minute for a full chunk.
    pub(super) fn offset_of(&self, cell: usize) -> u64 {
        let in_first_chunk =
            if self.port.across(Duration::ZERO, 1).is_zero() { 2 * AT_START } else { AT_START };
        let bytes = (cell * CELL) as u64;
        if cell < AT_START { bytes } else { CHUNK_SIZE + bytes - (in_first_chunk * CELL) as u64 }
    }
}

/// A shared file that this client has open.
#[derive(Clone, Debug)]
pub(super) struct SharedHandle {
    pub(super) inode: InodeId,
    pub(super) errors: ErrorCursor,
    /// Whether the program calls `fdatasync` instead of `fsync`.
    pub(super) syncs_data_only: bool,
    lost: u64,
    /// Writes, and how much of the file this process had sent before each.
    written: Vec<(u64, u64)>,
}

/// What a kernel would have cached of a shared file. It keeps the pages until an open finds another content version.
#[derive(Clone, Debug)]
pub(super) struct CachedPages {
    content_version: u64,
    cells: Vec<Vec<u64>>,
}

impl Client {
    /// Runs random operations on a shared file.
    pub(super) async fn shared_data(&mut self) -> Result<(), Expired> {
        let which = self.call.port.rng(|rng| usize::try_from(rng.below(SHARED_FILES as u64)).unwrap_or(0));
        let Some(mut handle) = self.open_shared(which).await? else { return Ok(()) };
        let steps = 1 + self.call.port.rng(|rng| rng.below(3));
        for _ in 0..steps {
            match self.call.port.rng(|rng| rng.below(10)) {
                0 => {
                    let cell =
                        self.call.port.rng(|rng| usize::try_from(rng.below(CELLS as u64 + 1)).unwrap_or(0));
                    self.truncate_shared(which, &mut handle, cell).await?;
                }
                1..=4 => self.write_shared(which, &mut handle).await?,
                5..=6 => self.read_shared(which, &mut handle).await?,
                7 => drop(self.flush_shared(which, &mut handle, Completion::Closed).await?),
                _ => drop(self.flush_shared(which, &mut handle, Completion::Synced).await?),
            }
        }
        self.flush_shared(which, &mut handle, Completion::Closed).await?;
        if self.call.port.rng(|rng| rng.chance(200)) {
            self.read_shared(which, &mut handle).await?;
        }
        self.call.process.close(handle.inode);
        Ok(())
    }

    /// Overwrites two separate cells of a shared file repeatedly and syncs their data, as a database does.
    pub(super) async fn overwrite_shared(&mut self) -> Result<(), Expired> {
        let port = self.call.port.clone();
        let below = |limit: usize| port.rng(|rng| usize::try_from(rng.below(limit as u64)).unwrap_or(0));
        let (which, first) = (below(SHARED_FILES), AT_START + below(AT_START - 2));
        let Some(mut handle) = self.open_shared(which).await? else { return Ok(()) };
        handle.syncs_data_only = true;
        // Only the commit of a whole block is deferred in a sparse file.
        self.write_cells(which, &mut handle, 2 * AT_START..2 * AT_START + 1);
        for _ in 0..2 + below(7) {
            for cell in [first, first + 2] {
                self.write_cells(which, &mut handle, cell..cell + 1);
            }
            self.flush_shared(which, &mut handle, Completion::Synced).await?;
            port.sleep(port.rng(|rng| rng.ms(0, 20))).await;
        }
        self.flush_shared(which, &mut handle, Completion::Closed).await?;
        self.call.process.close(handle.inode);
        Ok(())
    }

    /// Reads a shared file without modifying it.
    pub(super) async fn read_shared_data(&mut self) -> Result<(), Expired> {
        let which = self.call.port.rng(|rng| usize::try_from(rng.below(SHARED_FILES as u64)).unwrap_or(0));
        let Some(mut handle) = self.open_shared(which).await? else { return Ok(()) };
        self.read_shared(which, &mut handle).await?;
        self.call.process.close(handle.inode);
        Ok(())
    }

    pub(super) async fn open_shared(&mut self, which: usize) -> Result<Option<SharedHandle>, Expired> {
        let (root, name) = (self.call.root(), format!("data{which}"));
        let attr = match self.call.create(root, &name, false).await? {
            Err(FsError::Exists) => self.call.lookup(root, &name).await,
            other => other,
        };
        let Ok(attr) = attr else {
            self.report_violation(format!("no_lost_name: {name} is shared but was not found"));
            return Ok(None);
        };
        let inode = InodeId::from_raw(attr.inode);
        let lost = self.call.process.sessions_lost();
        match self.call.process.open(inode).await {
            Ok(errors) => {
                Ok(Some(SharedHandle { inode, errors, syncs_data_only: false, lost, written: Vec::new() }))
            }
            Err(ClientError::Refused(error)) => {
                self.report_violation(format!("no_lost_name: {name} was not opened: {error}"));
                Ok(None)
            }
            Err(_) => Err(Expired),
        }
    }

    async fn write_shared(&mut self, which: usize, handle: &mut SharedHandle) -> Result<(), Expired> {
        let cells = self.call.port.rng(|rng| {
            let first = usize::try_from(rng.below(CELLS as u64)).unwrap_or(0);
            let count = 1 + usize::try_from(rng.below(5)).unwrap_or(0);
            first..(first + count).min(if first < AT_START { AT_START } else { CELLS })
        });
        self.write_cells(which, handle, cells);
        if self.call.port.rng(|rng| rng.chance(400)) {
            self.send_shared(handle).await;
            if self.call.port.rng(|rng| rng.chance(500)) {
                self.oracle.borrow_mut().at_risk.insert(self.number);
                self.idle(1500).await;
                self.oracle.borrow_mut().at_risk.remove(&self.number);
            }
        } else if handle.written.len() == 1 && self.call.port.rng(|rng| rng.chance(500)) {
            // Some programs hold their first write for a while.
            let longest = if self.call.port.rng(|rng| rng.chance(300)) { 8000 } else { 1500 };
            self.idle(longest).await;
        }
        Ok(())
    }

    /// Fills cells with the number of a new write, which stays dirty.
    pub(super) fn write_cells(&mut self, which: usize, handle: &mut SharedHandle, cells: Range<usize>) {
        self.pages[which] = None;
        self.check_session(which, handle);
        let (incarnation, now) = (self.incarnation, self.call.port.now());
        let number = self.oracle.borrow_mut().shared_files.begin(which, incarnation, cells.clone(), now);
        handle.written.push((number, self.call.process.sent(handle.inode)));
        let bytes = number.to_le_bytes().repeat(cells.len() * CELL / 8);
        let mtime = TimeNs::from_raw(i64::try_from(now.as_nanos()).unwrap_or(0));
        let offset = self.call.process.offset_of(cells.start);
        self.call.process.with(handle.inode, |file| {
            file.write(offset, &bytes, mtime);
            file.mark_dirty(offset, bytes.len() as u64, now);
        });
    }

    /// Sends dirty data to the chunkservers without a sync or a commit.
    pub(super) async fn send_shared(&self, handle: &mut SharedHandle) {
        let now = self.call.port.now();
        let send = self.call.process.with(handle.inode, |file| Flush::only_send(file, now));
        // The next sync reports send failures.
        drop(self.call.process.run(handle.inode, send).await);
        if self.call.process.bug == Some(Bug::SwallowErrors) {
            drop(
                self.call
                    .process
                    .with(handle.inode, |file| file.report_error(&mut handle.errors, Syscall::Sync)),
            );
        }
    }

    /// Idles while holding unsynced data.
    async fn idle(&self, longest_ms: u64) {
        let pause = self.call.port.rng(|rng| rng.ms(100, longest_ms));
        self.oracle.borrow_mut().idlers.insert(self.number);
        self.call.port.sleep(pause).await;
        self.oracle.borrow_mut().idlers.remove(&self.number);
    }

    /// Truncates or extends the file to a cell boundary.
    pub(super) async fn truncate_shared(
        &mut self,
        which: usize,
        handle: &mut SharedHandle,
        cell: usize,
    ) -> Result<(), Expired> {
        self.pages[which] = None;
        self.check_session(which, handle);
        let (incarnation, now) = (self.incarnation, self.call.port.now());
        let number = self.oracle.borrow_mut().shared_files.begin_truncation(which, incarnation, cell, now);
        let change = SetAttr { size: Some(self.call.process.offset_of(cell)), ..SetAttr::default() };
        let truncate = self.call.process.with(handle.inode, |file| Truncate::new(file, change, now));
        let outcome = self.call.process.run(handle.inode, truncate).await;
        self.check_session(which, handle);
        let done = self.call.port.now();
        let shared_files = &mut self.oracle.borrow_mut().shared_files;
        match outcome {
            Ok(()) => shared_files.end_truncation(which, number, done),
            // The data that it would have truncated was not sent.
            Err(_) => shared_files.complete(which, incarnation, now, done, Completion::Lost),
        }
        Ok(())
    }

    /// Records that pending writes ended with their lost session.
    fn check_session(&mut self, which: usize, handle: &mut SharedHandle) {
        let lost = self.call.process.sessions_lost();
        if std::mem::replace(&mut handle.lost, lost) != lost {
            let renewed = self.call.process.renewed();
            let sent = self.call.process.sent_before_renewal(handle.inode);
            let mut oracle = self.oracle.borrow_mut();
            oracle.shared_files.complete(which, self.incarnation, renewed, renewed, Completion::Dead);
            let unsent = handle.written.drain(..).filter(|(_, before)| *before == sent);
            unsent.for_each(|(number, _)| oracle.shared_files.void(which, number));
        }
    }

    /// Closes or syncs. A reported error means that unsynced data may be lost.
    pub(super) async fn flush_shared(
        &mut self,
        which: usize,
        handle: &mut SharedHandle,
        what: Completion,
    ) -> Result<bool, Expired> {
        let begun = self.call.port.now();
        let inode = handle.inode;
        let (process, durable) = (&self.call.process, what == Completion::Synced);
        let outcome = match durable && handle.syncs_data_only {
            true => process.sync_data(inode).await,
            false => process.run(inode, process.with(inode, |file| Flush::new(file, durable, begun))).await,
        };
        let reported =
            self.call.process.with(inode, |file| file.report_error(&mut handle.errors, Syscall::Sync));
        self.check_session(which, handle);
        let what = if reported.and(outcome).is_ok() { what } else { Completion::Lost };
        let (incarnation, now) = (self.incarnation, self.call.port.now());
        self.oracle.borrow_mut().shared_files.complete(which, incarnation, begun, now, what);
        Ok(what != Completion::Lost)
    }

    pub(super) async fn read_shared(
        &mut self,
        which: usize,
        handle: &mut SharedHandle,
    ) -> Result<(), Expired> {
        // Data that other clients have closed is visible after an open.
        self.call.process.close(handle.inode);
        let from = self.call.port.now();
        let Some(again) = self.open_shared(which).await? else { return Ok(()) };
        // An unreported error goes to the next opener of the file.
        (handle.inode, handle.errors) = (again.inode, again.errors);
        let content_version =
            self.call.process.with(handle.inode, |file| Some(file.visible()?.content_version));
        self.check_pages(which, content_version, from);
        let Some((seen, window)) = cells_of(&self.call.process, handle.inode, from).await else {
            return Ok(());
        };
        if let Some(content_version) =
            content_version.filter(|_| window.in_doubt.is_none() && !window.corrupt)
        {
            self.pages[which] = Some(CachedPages { content_version, cells: seen.clone() });
        }
        let mut problem = self.problem(which, &seen, None, window);
        let own = || self.problem(which, &seen, Some(self.incarnation), window);
        // A loss of this client's unclosed writes may not have been reported yet.
        if problem.is_none() && own().is_some() {
            if !self.flush_shared(which, handle, Completion::Synced).await? {
                return Ok(());
            }
            problem = self.problem(which, &seen, Some(self.incarnation), window);
        }
        match problem {
            Some(problem) => {
                self.report_violation(format!("content_is_current: shared file {which}: {problem}"))
            }
            None => self.remember(which, &seen, window),
        }
        Ok(())
    }

    /// Checks that the pages which an open at `from` keeps have every write that other clients had synced by then.
    fn check_pages(&mut self, which: usize, content_version: Option<u64>, from: Duration) {
        let kept = self.pages[which].take().filter(|pages| Some(pages.content_version) == content_version);
        // As after a power cut, a write that was only closed need not be seen.
        let reconciled = Some(Duration::MAX);
        let window =
            ReadWindow { from, to: self.call.port.now(), in_doubt: None, reconciled, corrupt: false };
        if let Some(problem) = kept.and_then(|pages| self.problem(which, &pages.cells, None, window)) {
            self.report_violation(format!(
                "pages_are_current: shared file {which} keeps its content version: {problem}"
            ));
        }
    }

    /// Records the values seen, which no later reader may miss.
    fn remember(&self, which: usize, seen: &[Vec<u64>], window: ReadWindow) {
        for (cell, number) in seen.iter().enumerate().filter_map(|(cell, all)| match all.as_slice() {
            [number] => Some((cell, *number)),
            _ => None,
        }) {
            let problem = self.oracle.borrow_mut().shared_files.saw(which, cell, number, window);
            problem.into_iter().for_each(|problem| {
                self.report_violation(format!("content_is_current: shared file {which}: {problem}"))
            });
        }
    }

    fn problem(
        &self,
        which: usize,
        seen: &[Vec<u64>],
        reader: Option<usize>,
        window: ReadWindow,
    ) -> Option<String> {
        let oracle = self.oracle.borrow();
        let check = |cell, number| oracle.shared_files.check(which, cell, number, reader, window);
        seen.iter()
            .enumerate()
            .find_map(|(cell, numbers)| numbers.iter().find_map(|number| check(cell, *number)))
    }
}

/// Returns each cell's numbers (several if a power cut tore an unsynced write) and the circumstances of the read; the
/// file was opened at `from` or later. Returns `None` if the file is currently unreadable.
pub(super) async fn cells_of(
    process: &Process,
    inode: InodeId,
    from: Duration,
) -> Option<(Vec<Vec<u64>>, ReadWindow)> {
    let mut cells = Vec::new();
    let in_doubt_reads = process.memory().in_doubt_reads;
    for (first, count) in [(0, AT_START), (AT_START, CELLS - AT_START)] {
        let length = (count * CELL) as u64;
        let mut bytes = process.read(inode, process.offset_of(first), length).await.ok()?;
        bytes.resize(count * CELL, 0);
        for cell in bytes.chunks(CELL) {
            let words = cell.chunks(8).map(|word| u64::from_le_bytes(word.try_into().unwrap_or_default()));
            let mut numbers: Vec<u64> = words.collect();
            numbers.sort_unstable();
            numbers.dedup();
            cells.push(numbers);
        }
    }
    let oracle = process.oracle.borrow();
    let in_doubt = process.read_in_doubt_since(in_doubt_reads).then_some(oracle.power_lost);
    let reconciled = oracle.reconciled_in_doubt;
    let corrupt = oracle.corruption_may_show(in_doubt.is_some());
    Some((cells, ReadWindow { from, to: process.port.now(), in_doubt, reconciled, corrupt }))
}
