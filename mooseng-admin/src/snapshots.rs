//! Takes snapshots, for which the clients must first flush their files.

use std::time::Duration;

use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use mooseng_protocol::pb;

use crate::error::{Error, Result};
use crate::masters::Masters;

/// How long writers get to flush.
const WAIT_MAX: Duration = Duration::from_secs(120);
/// After this time, the caller receives a notice about the writer that it waits for.
const NOTE_AFTER: Duration = Duration::from_secs(5);
/// The bounds of the pause between two requests.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(250);

impl Masters {
    /// Takes a snapshot of the directory at a path from the cell's root. Waits up to two minutes for writers, and passes
    /// a message about a slow one to `notice`.
    pub fn create_snapshot(
        &self,
        path: &[u8],
        name: &str,
        notice: impl Fn(&str),
    ) -> Result<pb::CreateSnapshotReply> {
        let request = request(path, name);
        until_taken(|| self.call_leader(&request), notice)
    }

    /// Checks that [`Self::create_snapshot`] would be accepted.
    pub fn check_snapshot(&self, path: &[u8], name: &str) -> Result<pb::CreateSnapshotReply> {
        self.call_leader(&pb::CreateSnapshotRequest { dry_run: true, ..request(path, name) })
    }
}

fn request(path: &[u8], name: &str) -> pb::CreateSnapshotRequest {
    pb::CreateSnapshotRequest {
        path: path.to_vec().into(),
        name: name.to_owned().into(),
        token: SystemEntropy.next_u64(),
        ..Default::default()
    }
}

/// Repeats a request for a snapshot until it is taken.
pub fn until_taken<E: From<Error>>(
    ask: impl Fn() -> Result<pb::CreateSnapshotReply, E>,
    notice: impl Fn(&str),
) -> Result<pb::CreateSnapshotReply, E> {
    let clock = SystemClock::default();
    let mut is_noted = false;
    loop {
        let reply = ask()?;
        if reply.is_taken {
            return Ok(reply);
        }
        let writer = match reply.blocking_session {
            // The reply names no session.
            0 => "a mount".into(),
            session => format!("session {session}"),
        };
        let waited = clock.monotonic();
        if waited > WAIT_MAX {
            let remedy = "bring it and its chunkservers back, or end it with `mooseng session evict SESSION`";
            return Err(Error::Busy(format!("{writer} has not flushed its files: {remedy}")).into());
        }
        if waited > NOTE_AFTER && !is_noted {
            notice(&format!("waiting for {writer} to flush its files"));
            is_noted = true;
        }
        clock.sleep((waited / 8).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}
