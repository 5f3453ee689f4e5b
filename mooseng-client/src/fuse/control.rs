//! Virtual extended attributes through which `mooseng sync` and `mooseng umount` talk to the daemon of a mount.
//!
//! The kernel does not pass `sync(2)` and `syncfs(2)` to FUSE. It passes `getxattr(2)` in the `system` namespace from
//! any user, without a lock and without a permission check.

use super::FuseFs;
use super::unreported::Scope;
use crate::Result;

/// Reading it returns a [`Status`].
pub(crate) const STATUS: &str = "system.mooseng.status";
/// Reading it makes everything durable that the daemon has received. The value is [`SYNCED`] or an error message.
pub(crate) const SYNC: &str = "system.mooseng.sync";
pub(crate) const SYNCED: &str = "ok";
/// No value is longer, in bytes.
pub(crate) const VALUE_MAX: usize = 1024;

/// Counters of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Status {
    /// Requests that the daemon has received.
    pub(crate) received: u64,
    /// Those that have not ended.
    pub(crate) in_progress: u64,
    pub(crate) open_files: u64,
}

impl Status {
    fn encode(self) -> String {
        format!("received={} in_progress={} open_files={}", self.received, self.in_progress, self.open_files)
    }

    /// Ignores keys that it does not know.
    pub(crate) fn decode(text: &str) -> Option<Self> {
        let value = |key: &str| text.split(' ').find_map(|pair| pair.strip_prefix(key))?.parse().ok();
        Some(Self {
            received: value("received=")?,
            in_progress: value("in_progress=")?,
            open_files: value("open_files=")?,
        })
    }
}

impl FuseFs {
    pub(super) fn status(&self) -> String {
        let (received, in_progress) = self.calls.counts();
        Status { received, in_progress: in_progress as u64, open_files: self.files.count() as u64 }.encode()
    }

    pub(super) fn sync_mount(&self) -> Result<()> {
        self.calls.await_write_backs()?;
        self.client.sync_all()?;
        self.unreported.take(Scope::Mount)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_round_trips_and_ignores_unknown_keys() {
        let status = Status { received: 9, in_progress: 2, open_files: 1 };
        assert_eq!(Status::decode(&format!("new=x {}", status.encode())), Some(status));
        assert_eq!(Status::decode("received=1"), None);
    }
}
