//! Makes everything that the client has accepted durable, as `syncfs(2)` does for a local file system.

use std::sync::Arc;

use crate::Result;
use crate::client::Client;
use crate::file::Occasion;

impl Client {
    /// Flushes and syncs all files and names. Every file is tried, and the first error is returned.
    pub fn sync_all(self: &Arc<Self>) -> Result<()> {
        let mut outcome = self.masters.tell_changes();
        for inode in self.known_inodes() {
            let synced = self.flush_and_commit(&inode, true);
            let mut core = inode.enter(self);
            let mut reported = core.file.begin_told();
            outcome = outcome.and(core.file.tell(&mut reported, Occasion::Sync)).and(synced);
        }
        outcome
    }
}
