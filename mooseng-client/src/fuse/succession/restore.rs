//! Restores the handles, locks and errors of an earlier process. Each cell has a thread, so that none waits for another.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use fuser::{OpenAccMode, OpenFlags};
use mooseng_types::{CellId, FsError, InodeId};
use parking_lot::Mutex;

use crate::common::interrupt;
use crate::common::ledger::{Handle, LockUse, Record, Risks};
use crate::fuse::caches::threads::start_locks;
use crate::fuse::{FuseFs, Router, Scope};
use crate::pure::locks::LockRecovery;
use crate::runtime::parallel;
use crate::{ClientError, Loss, Result};

/// How long the cells are restored before the mount reads requests. A request for a cell that is still being restored
/// then occupies a thread while it waits.
const HEAD_START: Duration = Duration::from_millis(500);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long an open file's length is awaited. The masters take 2 s to find that its servers do not answer.
const LENGTH_WAIT: Duration = Duration::from_secs(3);
/// How often, and at which interval, to look for the first read leases.
const LEASE_CHECKS: (usize, Duration) = (100, Duration::from_millis(2));

/// The records of one cell. A process that died while it restored them has left some twice.
#[derive(Default)]
struct Inheritance {
    handles: BTreeMap<u64, Handle>,
    risks: BTreeMap<InodeId, Risks>,
    lock_uses: Vec<LockUse>,
}

impl Inheritance {
    fn new(fs: &FuseFs, records: &[Record]) -> Self {
        let mut all = Self::default();
        for record in records {
            match *record {
                Record::Handle(handle) => match all.handles.get_mut(&handle.number) {
                    Some(known) => {
                        known.is_fenced |= handle.is_fenced;
                        known.has_error |= handle.has_error;
                        known.expects_rollback |= handle.expects_rollback;
                        // The client has begun an open for each record, so that of a duplicate is ended here.
                        fs.client.inodes.opens().end_local(handle.inode, false);
                    }
                    None => drop(all.handles.insert(handle.number, handle)),
                },
                Record::AtRisk(objects, risks) => {
                    for object in objects {
                        all.risks.entry(object).and_modify(|known| *known = *known | risks).or_insert(risks);
                    }
                }
                Record::LockUse(used) => all.lock_uses.push(used),
                _ => {}
            }
        }
        all.lock_uses.retain(|lock_use| all.handles.contains_key(&lock_use.handle));
        all
    }

    /// Fences the writers of lost data, and has every other loss reported by the next sync.
    fn report_losses(&mut self, fs: &FuseFs) {
        let mut with_writers = BTreeSet::new();
        let queue = fs.client.masters.op_queue();
        for handle in self
            .handles
            .values_mut()
            .filter(|handle| OpenFlags(handle.flags).acc_mode() != OpenAccMode::O_RDONLY)
        {
            handle.is_fenced |=
                self.risks.get(&handle.inode).is_some_and(|risks| risks.has_any(Risks::DIRTY));
            if handle.is_fenced || handle.has_error {
                with_writers.insert(handle.inode);
            }
        }
        for (&inode, risks) in &self.risks {
            // A writable handle that is fenced or has an error reports the file's loss itself.
            let is_unreported =
                risks.has_any(Risks::DIRTY | Risks::UNREPORTED) && !with_writers.contains(&inode);
            let is_damaged = risks.has_any(Risks::DIRTY | Risks::DAMAGED);
            if is_unreported || is_damaged {
                fs.client.inodes.kept_losses().inherit(inode, is_unreported, is_damaged);
            } else if risks.has_any(Risks::FSYNC) {
                queue.with_rejections(|rejections| rejections.inherit(inode));
            }
            if risks.has_any(Risks::SYNC) {
                tracing::error!(%inode, "the previous process had not saved all changes; they may be lost");
                queue.incidents.add(fs.now());
                fs.unreported.keep(Scope::Cell(inode.cell()), Loss::Restarted.into());
            }
        }
    }

    /// Reads the attributes of the open files, and fences the handles of those that are gone.
    fn load_files(&mut self, fs: &FuseFs) -> Result<()> {
        let client = &fs.client;
        let gone = Mutex::new(BTreeSet::new());
        let files = Vec::from_iter(BTreeSet::from_iter(self.handles.values().map(|handle| handle.inode)));
        let (checks, interval) = LEASE_CHECKS;
        let is_leased = (0..checks).any(|_| {
            client.clock.sleep(interval);
            client.meta_cache.are_leased()
        });
        parallel::try_for_each(&files, |&inode| {
            client.inodes.load(inode);
            // A file whose length waits for chunkservers must not hold up the others.
            let fetched = match interrupt::within(LENGTH_WAIT, || client.attrs.fetch_attr(inode)) {
                Err(ClientError::Interrupted | ClientError::Refused(FsError::Io)) => {
                    client.attrs.fetch_committed_attr(inode)
                }
                fetched => fetched,
            };
            match fetched {
                Err(ClientError::Refused(FsError::NotFound | FsError::Stale | FsError::AccessDenied)) => {
                    gone.lock().insert(inode);
                }
                fetched => drop(fetched?),
            }
            client.stale_pages.note(inode);
            Ok(())
        })?;
        if !is_leased {
            // The files were read without read leases, which they need because the kernel caches their pages. A new
            // epoch requests the leases.
            client.meta_cache.enter().new_epoch();
        }
        for handle in self.handles.values_mut() {
            handle.is_fenced |= gone.lock().contains(&handle.inode);
        }
        Ok(())
    }

    /// Keeps the locks of owners that have lost nothing, and fences the handles of the others.
    fn restore_locks(&mut self, fs: &FuseFs, records: &[Record]) {
        let session = fs.client.masters.session().id;
        // A record of another session means that the predecessor's session has ended, and its locks at the masters with
        // it.
        let has_ended =
            records.iter().any(|record| matches!(record, Record::Session(_, id) if *id != session));
        let lost_file = |record: &Record| match *record {
            Record::Torn(inode) => Some(inode),
            Record::Locked { inode, is_local: false, .. } if has_ended => Some(inode),
            _ => None,
        };
        let lost = BTreeSet::from_iter(records.iter().filter_map(lost_file));
        let mut fates = BTreeMap::new();
        for used in &self.lock_uses {
            let fate = fates.entry((used.inode, used.owner)).or_insert(LockRecovery::Kept);
            if lost.contains(&used.inode) || self.handles[&used.handle].is_fenced {
                *fate = LockRecovery::Lost;
            }
        }
        fs.client
            .locks
            .inherit(records, |inode, owner| *fates.get(&(inode, owner)).unwrap_or(&LockRecovery::Released));
        for used in &self.lock_uses {
            fs.lock_users.inherit(*used);
            if fs.client.locks.inspect(|locks| locks.has_lost(used.inode, used.owner)) {
                tracing::error!(inode = %used.inode, "a program has lost its lock, and must close the file");
                self.handles.entry(used.handle).and_modify(|handle| handle.is_fenced = true);
            }
        }
    }
}

impl Router {
    /// Starts to restore every cell, and waits briefly for them.
    pub(crate) fn restore(self: &Arc<Self>) -> io::Result<()> {
        let options = self.namespace.options();
        let from_followers_ms = if options.consistency == mooseng_types::Consistency::Strong {
            0
        } else {
            options.max_staleness_ms
        };
        let cached = Duration::from_millis(options.config.attr_timeout_ms.max(from_followers_ms));
        self.kernel.inherit(self.namespace.clock().monotonic() + cached);
        self.follow_root();
        let cells = self.succession.restoring.lock().clone();
        for cell in cells {
            let router = Arc::clone(self);
            self.namespace.resources().failure.threads().spawn("restore", move || {
                router.restore_cell(cell);
                router.record_errors();
                router.succession.end_restoring(cell);
            })?;
        }
        drop(self.succession.await_restored(None, HEAD_START));
        Ok(())
    }

    fn restore_cell(&self, cell: CellId) {
        let records = self.succession.ledger.inherited(Some(cell));
        let Some(client) = self.retry(cell, || self.namespace.client(cell)) else {
            if records
                .iter()
                .any(|record| matches!(record, Record::AtRisk(_, risks) if risks.has_any(Risks::SYNC)))
            {
                self.unreported.keep(Scope::Mount, Loss::Restarted.into());
            }
            return;
        };
        // The timers run only for `self.cells`, so `fs` is added there last, when it is complete.
        let fs = FuseFs::new(client, self);
        let mut inheritance = Inheritance::new(&fs, &records);
        inheritance.report_losses(&fs);
        if self.retry(cell, || inheritance.load_files(&fs)).is_none() {
            return;
        }
        inheritance.restore_locks(&fs, &records);
        for handle in inheritance.handles.into_values() {
            fs.inherit_handle(handle);
        }
        self.retry(cell, || start_locks(&fs.client, &self.kernel).map_err(crate::common::error::no_thread));
        // The masters may have revoked locks while no process was listening.
        fs.client.masters.revocations.note_revocation();
        fs.client.locks.tick();
        // This fails only for a cell that has just been removed.
        drop(self.cells.enter(cell, |_| fs));
    }

    /// Repeats a step until it succeeds. Returns `None` if the cell is removed, or the mount stops.
    fn retry<T>(&self, cell: CellId, mut step: impl FnMut() -> Result<T>) -> Option<T> {
        loop {
            match step() {
                Ok(done) => return Some(done),
                Err(ClientError::Closed | ClientError::Refused(FsError::Stale)) => return None,
                Err(error) => tracing::warn!(%cell, %error, "failed to restore open files; trying again"),
            }
            self.namespace.clock().sleep(RETRY_PAUSE);
        }
    }
}
