//! Checks that an open, unlinked file remains accessible until it is closed (`unlink(2)`).

use std::time::Duration;

use mooseng_types::InodeId;

use super::data::Written;
use super::{Client, Expired};

/// A client that can reach the masters notices the end of its session within this time. A silent client's session lasts
/// longer than this.
const NOTICED_WITHIN: Duration = Duration::from_secs(2);

impl Client {
    /// Like `unlinked`, with an empty, inline or chunked file.
    pub(super) async fn random_unlinked(&mut self) -> Result<(), Expired> {
        let length = self.call.port.rng(|rng| rng.pick(&[0, 0, 1000, 9000]).copied().unwrap_or(0));
        self.unlinked(length).await
    }

    /// Creates an open file of `length` bytes, removes its name, and reads it for a while.
    pub(super) async fn unlinked(&mut self, length: usize) -> Result<(), Expired> {
        let root = self.call.root();
        let unique = self.call.port.rng(|rng| rng.below(u64::MAX));
        let name = format!("unlinked{unique:016x}");
        let process = self.call.process.clone();
        let lost = process.sessions_lost();
        let number = process.begin_create();
        let made = self.call.create_open(root, &name, number).await;
        process.end_create(number, made.as_ref().ok().and_then(|made| made.as_ref().ok()));
        let attr = match made? {
            Ok(attr) => attr,
            Err(error) => {
                self.report_violation(format!("no_lost_name: {name} could not be created: {error}"));
                return Ok(());
            }
        };
        let data = self.call.port.rng(|rng| rng.bytes(length));
        let written = match data.as_slice() {
            [] => Written::Yes(attr),
            data => self.call.write_synced(attr.inode, 0, data).await?,
        };
        let inode = InodeId::from_raw(attr.inode);
        // A lost session closes what was open; a request of it may still remove the name.
        let refused = self.call.unlink(root, &name).await?.is_err();
        if !refused && !matches!(written, Written::Lost) {
            self.stays_open(inode, &data, (0, if data.is_empty() { 20 } else { 800 }), lost).await;
        }
        process.close(inode);
        Ok(())
    }

    /// Opens a file locally under a read lease, and checks that it survives an unlink by any client.
    pub(super) async fn open_locally(&mut self, inode: u64, pause_ms: (u64, u64)) {
        let process = self.call.process.clone();
        let lost = process.sessions_lost();
        if process.open_cached(inode) {
            self.stays_open(InodeId::from_raw(inode), &[], pause_ms, lost).await;
            process.close(InodeId::from_raw(inode));
        }
    }

    /// Reads an open file repeatedly, pausing for a time in the range `pause_ms`.
    async fn stays_open(&self, inode: InodeId, data: &[u8], pause_ms: (u64, u64), lost: u64) {
        let process = &self.call.process;
        let reads = if data.is_empty() { 1 } else { 3 };
        let mut alive = self.call.port.now();
        for _ in 0..reads {
            let pause = self.call.port.rng(|rng| rng.ms(pause_ms.0, pause_ms.1));
            self.call.port.sleep(pause).await;
            let begun = self.call.port.now();
            if let Some(problem) = self.check_readable(inode, data).await {
                let slept = self.call.port.now().saturating_sub(alive) >= NOTICED_WITHIN;
                // The session may have ended without the client's knowing yet, as after a long sleep.
                self.call.port.sleep(NOTICED_WITHIN).await;
                if !slept && process.sessions_lost() == lost && !process.is_renewing() {
                    self.report_violation(format!("open_is_kept: {inode}, open and unlinked: {problem}"));
                }
                break;
            }
            alive = begun;
        }
    }

    async fn check_readable(&self, inode: InodeId, data: &[u8]) -> Option<String> {
        // The check bypasses the client's cache.
        if let Err(error) = self.call.getattr(inode.raw()).await {
            return Some(error.to_string());
        }
        let process = &self.call.process;
        let in_doubt_reads = process.memory().in_doubt_reads;
        let read = process.read(inode, 0, data.len() as u64).await;
        match read {
            Ok(read) if read == data => None,
            // Corruption in a copy in doubt is indistinguishable from written data.
            Ok(_)
                if self.oracle.borrow().corruption_may_show(process.read_in_doubt_since(in_doubt_reads)) =>
            {
                None
            }
            Ok(read) => Some(format!("{} bytes with wrong content", read.len())),
            Err(_) if self.oracle.borrow().damaged.is_some() => None,
            Err(error) => Some(error.to_string()),
        }
    }
}
