//! Workload in which all clients append to one file concurrently (`O_APPEND`).

use mooseng_client::ClientError;
use mooseng_client::file::{Append, Flush, Syscall};
use mooseng_types::{FsError, InodeId, TimeNs};

use super::process::Process;
use super::{Client, Expired};
use crate::bug::Bug;
use crate::oracle::{Completion, RECORD};

/// The file's name.
pub(super) const JOURNAL: &str = "journal";

impl Client {
    /// Opens the journal, appends a few records, syncs or not, closes. With a number of `logged` records, it
    /// syncs the data of each instead, and leaves the commit to the background.
    pub(super) async fn append(&mut self, logged: u64) -> Result<(), Expired> {
        let root = self.call.root();
        let attr = match self.call.create(root, JOURNAL, false).await? {
            Err(FsError::Exists) => self.call.lookup(root, JOURNAL).await,
            other => other,
        };
        let Ok(attr) = attr else {
            self.report_violation(format!("no_lost_name: {JOURNAL} is shared but was not found"));
            return Ok(());
        };
        let inode = InodeId::from_raw(attr.inode);
        let process = self.call.process.clone();
        let lost = process.sessions_lost();
        let mut errors = match process.open(inode).await {
            Ok(errors) => errors,
            Err(ClientError::Refused(error)) => {
                self.report_violation(format!("no_lost_name: {JOURNAL} was not opened: {error}"));
                return Ok(());
            }
            Err(_) => return Err(Expired),
        };
        for _ in 0..logged {
            let (is_appended, begun) = (self.append_record(inode).await, self.call.port.now());
            let outcome = process.sync_data(inode).await;
            let reported = process.with(inode, |file| file.report_error(&mut errors, Syscall::Sync));
            let is_synced = is_appended && outcome.and(reported).is_ok() && process.sessions_lost() == lost;
            let made = if is_synced { Completion::Synced } else { Completion::Lost };
            self.oracle.borrow_mut().journal.complete(self.incarnation, begun, self.call.port.now(), made);
        }
        if logged > 0 {
            process.close(inode);
            return Ok(());
        }
        let records = 1 + self.call.port.rng(|rng| rng.below(3));
        let mut failed = false;
        for _ in 0..records {
            failed |= !self.append_record(inode).await;
        }
        let (begun, synced) = (self.call.port.now(), self.call.port.rng(|rng| rng.chance(500)));
        let flush = process.with(inode, |file| Flush::new(file, synced, begun));
        let outcome = process.run(inode, flush).await;
        let reported = process.with(inode, |file| file.report_error(&mut errors, Syscall::Sync));
        process.close(inode);
        failed |= outcome.is_err() || reported.is_err() || process.sessions_lost() != lost;
        let made = match (failed, synced) {
            (true, _) => Completion::Lost,
            (_, true) => Completion::Synced,
            (_, false) => Completion::Closed,
        };
        self.oracle.borrow_mut().journal.complete(self.incarnation, begun, self.call.port.now(), made);
        Ok(())
    }

    async fn append_record(&self, inode: InodeId) -> bool {
        let (process, now) = (&self.call.process, self.call.port.now());
        let number = self.oracle.borrow_mut().journal.begin(self.incarnation, now);
        let data = number.to_le_bytes().repeat(RECORD / 8);
        let mtime = TimeNs::from_raw(i64::try_from(now.as_nanos()).unwrap_or(0));
        if process.bug == Some(Bug::AppendAtCachedEnd) {
            process.with(inode, |file| file.write(file.size(), &data, mtime));
            return true;
        }
        let append = process.with(inode, |file| Append::new(file, data.into(), mtime, now));
        process.run(inode, append).await.is_ok()
    }
}

/// The records, each as the numbers in it. `None` if the file could not be read.
pub(super) async fn records_of(process: &Process, inode: InodeId) -> Option<Vec<Vec<u64>>> {
    process.open(inode).await.ok()?;
    let size = process.with(inode, |file| file.size());
    let bytes = process.read(inode, 0, size).await.ok()?;
    let numbers = |record: &[u8]| {
        let words = record.chunks(8).map(|word| word.try_into().map_or(u64::MAX, u64::from_le_bytes));
        let mut numbers: Vec<u64> = words.collect();
        numbers.sort_unstable();
        numbers.dedup();
        numbers
    };
    Some(bytes.chunks(RECORD).map(numbers).collect())
}
