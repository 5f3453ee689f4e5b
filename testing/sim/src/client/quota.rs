//! Fills a directory up to its quota. The masters must refuse exactly the changes that would exceed it.

use mooseng_history::FileOp;
use mooseng_types::FsError;

use super::{Client, Expired};

/// The directory in the root, and its hard limits.
pub(crate) const LIMITED: &str = "limited";
pub(crate) const QUOTA_INODES: u64 = 6;
pub(crate) const QUOTA_BYTES: u64 = 1 << 30;

impl Client {
    pub(super) async fn create_limited(&self) -> Result<(), Expired> {
        self.call.create(self.call.root(), LIMITED, true).await?.map(drop).or(Err(Expired))
    }

    /// Creates, resizes or removes a file there. The usage comes from a listing, not from the masters' totals.
    pub(super) async fn use_quota(&self) -> Result<(), Expired> {
        let directory = self.call.lookup(self.call.root(), LIMITED).await.or(Err(Expired))?.inode;
        let mut files = Vec::new();
        for (name, inode, _) in self.call.pages(directory, 100).await.or(Err(Expired))? {
            files.push((name, inode, self.call.getattr(inode).await.or(Err(Expired))?.size));
        }
        let used: u64 = files.iter().map(|(.., size)| size).sum();
        let (choice, number, file) =
            self.call.port.rng(|rng| (rng.below(5), rng.below(QUOTA_BYTES / 2), rng.pick(&files).cloned()));
        let (result, fits) = match (choice, file) {
            (0, Some((name, ..))) => (self.call.unlink(directory, &name).await?, true),
            (1 | 2, Some((_, inode, size))) => {
                let resized = self.call.set_attr(inode, FileOp::SetSize(number)).await?;
                (resized.map(drop), used - size + number <= QUOTA_BYTES)
            }
            _ => {
                let created = self.call.create(directory, &number.to_string(), false).await?;
                (created.map(drop), (files.len() as u64) < QUOTA_INODES)
            }
        };
        self.oracle.borrow_mut().trees.refused += u64::from(result.is_err());
        if result != if fits { Ok(()) } else { Err(FsError::QuotaExceeded) } {
            self.report_violation(format!(
                "quota_holds: change {choice} of {number} gives {result:?} with {files:?}"
            ));
        }
        Ok(())
    }
}
