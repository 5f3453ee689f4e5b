//! Checks that a fault does not stall a program.
//!
//! Every run counts the [`Timeout`]s that mounts have logged, or waits for an event that no timeout brings about. How
//! long a stall lasts depends on the machine, so only timed runs enforce a [`limit`] on it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

/// Set for a timed run of the suites, which needs a release build and an idle machine.
pub(crate) const TIMED_VARIABLE: &str = "MOOSENG_TEST_TIMED";
/// The suites that have such limits.
pub(crate) const SUITES: [&str; 5] = ["bit_rot", "failover", "kill_chunkserver", "regions", "two_mounts"];
/// A call that exceeds its target by this much hangs, on any machine.
const HANG: Duration = Duration::from_secs(60);

/// Returns `target` in a timed run. Otherwise the limit only detects a hang, so it must not be all that tells the
/// expected behaviour from a timeout.
pub(crate) fn limit(target: Duration) -> Duration {
    if std::env::var_os(TIMED_VARIABLE).is_some() { target } else { target + HANG }
}

/// A mount's last resort, when nothing else has ended a wait.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Timeout {
    /// A master or a chunkserver has not replied.
    Request,
    /// The kernel has not completed an invalidation.
    Invalidation,
}

impl Timeout {
    fn message(self) -> &'static str {
        match self {
            Self::Request => "a request timed out",
            Self::Invalidation => "a kernel invalidation timed out",
        }
    }

    /// Returns the lines in which the mounts of the cluster in `data` have logged this timeout.
    pub(crate) fn logged(self, data: &Path) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        for path in crate::cluster::logs(data).filter(|path| path.exists()) {
            let log = fs::read(path)?;
            let log = String::from_utf8_lossy(&log);
            lines.extend(log.lines().filter(|line| line.contains(self.message())).map(str::to_owned));
        }
        Ok(lines)
    }

    /// Fails if a mount of the cluster in `data` has logged this timeout.
    pub(crate) fn expect_none(self, data: &Path) -> Result<()> {
        let lines = self.logged(data)?;
        ensure!(lines.is_empty(), "{} waits ended only by a timeout:\n{}", lines.len(), lines.join("\n"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_logs_the_messages_that_are_counted() {
        let runtime = crate::root().unwrap().join("mooseng-client/src/runtime");
        for (timeout, file) in [
            (Timeout::Request, "master/attempts.rs"),
            (Timeout::Request, "chunkserver.rs"),
            (Timeout::Request, "chunkserver/read.rs"),
            (Timeout::Invalidation, "meta_cache/kernel_leases.rs"),
        ] {
            assert!(fs::read_to_string(runtime.join(file)).unwrap().contains(timeout.message()), "{file}");
        }
    }
}
