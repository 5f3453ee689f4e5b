//! Spends credit before a change is accepted, so that a quota never refuses its write-back.
//!
//! *Credit* is a share of an account's remaining quota that the masters have granted to this client. An *account*
//! is a user, a group or a directory tree. It is *busy* while one thread asks for its credit or returns it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_types::quota::{Account, Amount, PREPAID, UNLIMITED};
use mooseng_types::{Attributes, BLOCK_SIZE, FileKind, FsError, InodeId, SetAttr};

use super::attr_reader::AttrReader;
use super::base::Base;
use super::closed_files::ClosedFiles;
use super::executor::{Durability, Executor};
use super::inode::Inode;
use super::inode_table::InodeTable;
use super::reader::Reader;
use crate::Result;
use crate::common::interrupt;
use crate::common::types::{Caller, FsStats};
use crate::pure::writeback::credits::{Need, Spending, Tree};
use crate::runtime::master::MasterClient;
use crate::runtime::workers::Workers;

const SET_GID: u16 = 0o2000;
/// The shortest and the longest pause while another thread or client has the credit.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// How long one attempt to return credit holds up the account's writers, if some of its files are stalled.
const RETURN_LIMIT: Duration = Duration::from_secs(5);

/// Takes, spends and returns credit.
#[derive(Debug)]
pub(crate) struct Quotas {
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    cleaners: Arc<Workers>,
    inodes: Arc<InodeTable>,
    attrs: Arc<AttrReader>,
    executor: Arc<Executor>,
    closed_files: Arc<ClosedFiles>,
    reader: Arc<Reader>,
}

/// Spent credit. The caller keeps it until its change is buffered or applied, and spends no other meanwhile.
#[must_use]
pub(crate) struct Spent<'a> {
    masters: &'a MasterClient,
    /// The accounts that were debited. Empty if no quota applies.
    accounts: Vec<Account>,
}

impl Drop for Spent<'_> {
    fn drop(&mut self) {
        if !self.accounts.is_empty() {
            self.masters.credits.lock().end_spending(&self.accounts);
        }
    }
}

fn owners(attr: &Attributes) -> [Account; 2] {
    [Account::User(attr.uid), Account::Group(attr.gid)]
}

fn is_prepaid(attr: &Attributes) -> bool {
    attr.nlink == 0 && attr.rdev == PREPAID
}

/// The accounts of a change, and what it adds to them. `None` if the change needs no credit.
type Demand = Option<(Vec<Account>, Need)>;

/// Returns what an object adds to an account that gets it.
fn whole(attr: &Attributes) -> Need {
    let length = if attr.kind == FileKind::File { attr.size } else { 0 };
    let allocated = attr.allocated.map_or(length, |allocated| allocated.min(length));
    Need { length: Amount::object(length), allocated: Some(Amount::object(allocated)) }
}

impl Quotas {
    pub(super) fn new(
        base: &Base<'_>,
        attrs: &Arc<AttrReader>,
        executor: &Arc<Executor>,
        closed_files: &Arc<ClosedFiles>,
        reader: &Arc<Reader>,
    ) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            cleaners: Arc::clone(&base.services.queues.cleaners),
            inodes: Arc::clone(&base.inodes),
            attrs: Arc::clone(attrs),
            executor: Arc::clone(executor),
            closed_files: Arc::clone(closed_files),
            reader: Arc::clone(reader),
        })
    }

    fn exist(&self) -> bool {
        let summary = self.masters.credits.lock().summary();
        summary.has_directories || summary.has_owners
    }

    /// Returns the accounts of the directory quotas that apply to an object.
    fn tree(&self, inode: InodeId) -> Result<Tree> {
        let summary = self.masters.credits.lock().summary();
        if let Some(tree) = self.masters.credits.lock().tree(inode) {
            return Ok(tree);
        }
        let tree: Tree =
            self.masters.quotas().directory_quotas(inode)?.iter().map(|quota| quota.account).collect();
        self.masters.credits.lock().set_tree(inode, Arc::clone(&tree), summary);
        Ok(tree)
    }

    /// Returns the accounts of an object that is at or in `place`.
    fn accounts(&self, place: InodeId, owners: [Account; 2]) -> Result<Vec<Account>> {
        Ok([&self.tree(place)?[..], &owners].concat())
    }

    /// Whether two directories are under the same quotas, so that the masters will accept a rename.
    pub(crate) fn are_alike(&self, from: InodeId, to: InodeId) -> Result<bool> {
        Ok(from == to || self.tree(from)? == self.tree(to)?)
    }

    /// Whether a quota may limit a file.
    pub(crate) fn may_limit(&self, inode: InodeId) -> bool {
        let accounts = || self.accounts(inode, owners(&self.attrs.current_attr(inode)?));
        // If the accounts cannot be found out, a quota may apply.
        self.exist()
            && accounts()
                .map_or(true, |all| all.iter().any(|account| self.masters.credits.lock().may_limit(*account)))
    }

    /// Spends the credit for a new object. Returns `None` if there is none: the masters must then decide, because the name
    /// may exist.
    pub(super) fn for_create(&self, parent: InodeId, caller: Caller) -> Result<Option<Spent<'_>>> {
        let spent = self.spend(parent, || {
            if parent == InodeId::LOST_AND_FOUND {
                return Ok(None);
            }
            let has_owners = self.masters.credits.lock().summary().has_owners;
            // A set-group-ID directory gives the object its own group. Without quotas of owners, that does not matter.
            let directory = if has_owners { Some(self.attrs.current_attr(parent)?) } else { None };
            let gid = directory
                .filter(|directory| directory.mode & SET_GID != 0)
                .map_or(caller.gid, |directory| directory.gid);
            let accounts = self.accounts(parent, [Account::User(caller.uid), Account::Group(gid)])?;
            Ok(Some((accounts, Amount::object(0).into())))
        });
        spent.map(Some).or_else(|error| if error.is(FsError::QuotaExceeded) { Ok(None) } else { Err(error) })
    }

    /// Spends the credit for a link, which only a file without a name needs.
    pub(super) fn for_link(&self, inode: InodeId, parent: InodeId) -> Result<Spent<'_>> {
        self.spend(parent, || {
            match self.inodes.loaded_attr(inode).filter(|attr| attr.nlink == 0 && !is_prepaid(attr)) {
                Some(attr) => Ok(Some((self.accounts(parent, owners(&attr))?, whole(&attr)))),
                None => Ok(None),
            }
        })
    }

    fn visible(&self, file: &Inode) -> Result<Attributes> {
        let known = file.lock().visible();
        known.map_or_else(|| self.attrs.fetch_attr(file.id), Ok)
    }

    /// Returns the demand of a change that makes a file at least `end` bytes long. Working out what it `allocates` may take
    /// a request, so that is done only for a quota that counts it.
    fn growth(&self, attr: &Attributes, end: u64, allocates: impl FnOnce() -> Result<u64>) -> Result<Demand> {
        if is_prepaid(attr) {
            return Ok(None);
        }
        let accounts = self.accounts(attr.inode, owners(attr))?;
        let is_counted = self.masters.credits.lock().counts_allocated(&accounts);
        let allocated = is_counted.then(allocates).transpose()?.map(Amount::of_bytes);
        Ok(Some((accounts, Need { length: Amount::of_bytes(end.saturating_sub(attr.size)), allocated })))
    }

    /// Spends the credit for a write. `None` is the end of the file.
    pub(super) fn for_write(&self, file: &Inode, offset: Option<u64>, length: u64) -> Result<Spent<'_>> {
        self.spend(file.id, || {
            let attr = self.visible(file)?;
            let start = offset.unwrap_or(attr.size);
            let end = start.saturating_add(length);
            // A write that meets no hole and leaves none allocates exactly what it adds to the length.
            let is_dense = attr.allocated.is_none() && start <= attr.size;
            match end.saturating_sub(attr.size) {
                _ if length == 0 || is_prepaid(&attr) => Ok(None),
                _ if !is_dense => {
                    self.growth(&attr, end, || self.filled_by_write(file, attr.size, start..end))
                }
                0 => Ok(None),
                growth => Ok(Some((self.accounts(file.id, owners(&attr))?, Amount::of_bytes(growth).into()))),
            }
        })
    }

    /// Returns the most that a write adds to the allocated bytes of a file of this size. Data takes whole blocks, except
    /// at the end of the file.
    fn filled_by_write(&self, file: &Inode, size: u64, range: Range<u64>) -> Result<u64> {
        let start = range.start - range.start % BLOCK_SIZE;
        let end = range.end.checked_next_multiple_of(BLOCK_SIZE).unwrap_or(u64::MAX).min(size.max(range.end));
        // A write that starts beyond a partial last block also makes the rest of that block count.
        let former_last_block = size.next_multiple_of(BLOCK_SIZE).min(start).saturating_sub(size);
        Ok(end - start - self.reader.data_bytes(file, start..end)? + former_last_block)
    }

    /// Spends the credit for extending a file to `size` bytes without writing to it.
    pub(super) fn for_extension(&self, file: &Inode, size: u64) -> Result<Spent<'_>> {
        self.spend(file.id, || {
            let attr = self.visible(file)?;
            if size > attr.size { self.growth(&attr, size, || Ok(0)) } else { Ok(None) }
        })
    }

    /// Spends the credit for giving a range of a file the chunks that another has at `from`.
    pub(super) fn for_share(
        &self,
        file: &Inode,
        range: Range<u64>,
        (source, from): (&Inode, u64),
    ) -> Result<Spent<'_>> {
        self.spend(file.id, || {
            self.growth(&self.visible(file)?, range.end, || {
                let gained = self.reader.data_bytes(source, from..from + (range.end - range.start))?;
                Ok(gained.saturating_sub(self.reader.data_bytes(file, range.clone())?))
            })
        })
    }

    /// Spends the credit for a greater length, or else for new owners.
    pub(super) fn for_change(&self, inode: InodeId, change: &SetAttr) -> Result<Spent<'_>> {
        self.spend(inode, || {
            let is_chown =
                change.uid.or(change.gid).is_some() && self.masters.credits.lock().summary().has_owners;
            if !is_chown && change.size.unwrap_or(0) == 0 {
                return Ok(None);
            }
            let attr = self.attrs.current_attr(inode)?;
            if let Some(size) = change.size.filter(|size| *size > attr.size) {
                return self.growth(&attr, size, || Ok(0));
            }
            let new = change.uid.map(Account::User).into_iter().chain(change.gid.map(Account::Group));
            Ok(Some((new.filter(|account| !owners(&attr).contains(account)).collect(), whole(&attr))))
        })
    }

    /// Spends credit, and asks or waits for it if necessary. `demand` gives the accounts and the amount, which may
    /// change during a wait.
    fn spend(&self, inode: InodeId, demand: impl Fn() -> Result<Demand>) -> Result<Spent<'_>> {
        // The accounts whose credit this call has returned after a shortage.
        let mut returned = Vec::new();
        let mut short_since = None;
        let mut pause = PAUSE_MIN;
        while self.exist()
            && let Some((accounts, need)) = demand()?
        {
            let spending = self.masters.credits.lock().spend(accounts, need, self.clock.monotonic());
            match spending {
                Spending::Spent(accounts) => return Ok(Spent { masters: &self.masters, accounts }),
                Spending::Wait => {}
                Spending::Lacks(account, lack) => {
                    if self.replenish(account, inode, lack, &mut returned)? {
                        continue;
                    }
                    // Other sessions hold the credit. After two session timeouts, one whose client is gone has lapsed,
                    // so the credit that is still held belongs to data whose write-back is stalled.
                    let now = self.clock.monotonic();
                    let since = *short_since.get_or_insert(now);
                    if now > since + 2 * self.masters.session().timeout {
                        return Err(FsError::QuotaExceeded.into());
                    }
                }
            }
            self.pause(pause)?;
            pause = PAUSE_MAX.min(pause * 3 / 2);
        }
        Ok(Spent { masters: &self.masters, accounts: Vec::new() })
    }

    fn pause(&self, longest: Duration) -> Result<()> {
        mooseng_env::waits::begin();
        self.clock.sleep(self.masters.jittered(longest));
        self.masters.check_wait()
    }

    /// Asks for credit, and releases the busy account. Returns `true` if the caller should try again at once, and
    /// `false` if other sessions hold the credit.
    ///
    /// Some of this client's own credit may have been spent on growth that never happened. So the first shortage of an
    /// account only makes it return that credit, and adds the account to `returned`.
    fn replenish(
        &self,
        account: Account,
        inode: InodeId,
        lack: Amount,
        returned: &mut Vec<Account>,
    ) -> Result<bool> {
        let summary = self.masters.credits.lock().summary();
        let granted = self.masters.quotas().take_credit(account, inode, lack);
        // A grant of zero means that sessions hold the rest, unless the request only asked which bytes are counted.
        let is_short = matches!(granted, Ok((Some(Amount::ZERO), None)));
        if is_short && !returned.contains(&account) {
            returned.push(account);
            return self.flush_and_return(account).map(|()| true);
        }
        let mut credits = self.masters.credits.lock();
        if let Ok((credit, counts)) = &granted {
            credits.granted(account, *credit, summary);
            if let Some(counts) = counts {
                credits.set_counts(account, *counts, summary);
            }
        }
        credits.release(account, false);
        match granted {
            // The object is under other quotas now.
            Err(error) if error.is(FsError::Stale) => credits.void(),
            Err(error) => return Err(error),
            Ok(_) if is_short => {}
            Ok(_) => returned.retain(|other| *other != account),
        }
        Ok(!is_short)
    }

    /// Writes back what was spent from a busy account, returns its credit, and releases it.
    fn flush_and_return(&self, account: Account) -> Result<()> {
        let result = self.write_back(account).and_then(|()| self.masters.quotas().return_credit(account));
        self.masters.credits.lock().release(account, result.is_ok());
        result
    }

    fn write_back(&self, account: Account) -> Result<()> {
        while !self.masters.credits.lock().drain(account) {
            self.pause(2 * PAUSE_MIN)?;
        }
        self.closed_files.flush_contents(None)?;
        for file in self.inodes.all() {
            let unsaved = {
                let core = file.lock();
                if core.file.is_clean() && core.attrs.is_sent() { None } else { core.visible() }
            };
            let is_charged = |attr: Attributes| match account {
                Account::Directory(_) => {
                    self.masters.credits.lock().tree(file.id).is_none_or(|tree| tree.contains(&account))
                }
                owner => owners(&attr).contains(&owner),
            };
            // A file that is clean after a failed flush has lost its data, and reports that to its own writers. Only
            // data that is still dirty keeps the credit from being returned.
            if unsaved.is_some_and(is_charged)
                && let Err(error) = self.executor.flush_and_commit(&file, Durability::Visible)
                && !file.lock().file.is_clean()
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns recalled and idle credit in the background. Called by the keep-alive thread.
    pub(super) fn return_due(self: &Arc<Self>, now: Duration) {
        let due = self.masters.credits.lock().take_due(now);
        for account in due {
            let this = Arc::clone(self);
            let job = move || {
                if let Err(error) = interrupt::within(RETURN_LIMIT, || this.flush_and_return(account)) {
                    tracing::debug!(%account, %error, "failed to return credit; retrying");
                }
            };
            if !self.cleaners.try_submit(job) {
                self.masters.credits.lock().release(account, false);
            }
        }
    }

    /// Returns the statistics as the tightest quotas around an object limit them, and the free inodes if those are limited.
    pub(crate) fn stat_fs(&self, inode: InodeId) -> Result<(FsStats, Option<u64>)> {
        let mut stats = self.masters.namespace().stat_fs(Some(inode))?;
        let has_directories = self.masters.credits.lock().summary().has_directories;
        let quotas = match has_directories.then(|| self.masters.quotas().directory_quotas(inode)) {
            Some(Err(error)) if error.is(FsError::NotFound) => Vec::new(),
            quotas => quotas.transpose()?.unwrap_or_default(),
        };
        // This gives the free and the used amount under the quota that has the least of a resource left.
        let tightest = |resource: fn(Amount) -> u64| {
            let limited = quotas.iter().filter(|quota| resource(quota.limit) != UNLIMITED);
            limited.map(|quota| (resource(quota.limit - quota.used), resource(quota.used))).min()
        };
        if let Some((free, used)) = tightest(|quota| quota.bytes) {
            stats.free_bytes = stats.free_bytes.min(free);
            stats.used_bytes = used;
            stats.total_bytes = stats.free_bytes + used;
        }
        let inodes = tightest(|quota| quota.inodes);
        stats.inodes = inodes.map_or(stats.inodes, |(_, used)| used);
        Ok((stats, inodes.map(|(free, _)| free)))
    }
}
