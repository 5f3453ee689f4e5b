//! Lets the event loop write the log directly while it is otherwise idle.
//!
//! The round trip to the log writer costs two context switches on each master that a change waits for, and a fast disk
//! takes hardly longer. If a write is slow after all, a standby thread takes over the loop, so that heartbeats and
//! replies continue as if the log writer had been used.

use std::io;
use std::time::Duration;

use mio::Events;
use mooseng_env::{Standby, Threads};
use mooseng_types::CellId;

use super::{EVENTS_MAX, Server};
use crate::core::MasterCore;
use crate::raft::Persist;
use crate::raft::log::Work;

/// How long the loop may block before the standby thread takes over.
const BLOCK_MAX: Duration = Duration::from_millis(5);
/// How long the log writer is used after several requests arrived at once.
const BUSY: Duration = Duration::from_millis(20);

/// Tracks whether the load is so light that no request waits during a direct write.
#[derive(Debug, Default)]
pub(super) struct LoadTracker {
    /// Requests in this turn.
    requests: u32,
    busy_until: Duration,
}

impl LoadTracker {
    pub(super) fn begin_turn(&mut self) {
        self.requests = 0;
    }

    /// Disables direct writes permanently.
    pub(super) fn end(&mut self) {
        self.busy_until = Duration::MAX;
    }

    /// Records a request from a node that is not a master.
    pub(super) fn count_request(&mut self, now: Duration) {
        self.requests += 1;
        if self.requests > 1 {
            self.busy_until = self.busy_until.max(now + BUSY);
        }
    }
}

/// Starts the standby thread that takes over a blocked loop.
pub(super) fn standby(threads: &Threads) -> io::Result<Standby<Box<Server>>> {
    let mut events = Events::with_capacity(EVENTS_MAX);
    Standby::start(threads, "master-standby", BLOCK_MAX, move |server: &mut Box<Server>| {
        // After an error, only wait for the write to end. `Server::write` then returns the error.
        if server.failed.is_some() {
            server.clock.sleep(MasterCore::next_tick());
        } else {
            server.failed = server.turn(&mut events).err();
        }
    })
}

impl Server {
    pub(super) fn may_write_directly(&self) -> bool {
        self.clock.monotonic() >= self.load.busy_until
            && !self.has_work()
            && self.log.log().direct_writer().is_some()
    }

    /// Runs one turn, then writes the batches it left.
    pub(super) fn turn_and_write(
        mut self: Box<Self>,
        events: &mut Events,
        standby: &Standby<Box<Self>>,
    ) -> io::Result<Box<Self>> {
        self.turn(events)?;
        while let Some((cell, batch)) = self.unwritten.take() {
            self = self.write(cell, batch, standby)?;
        }
        Ok(self)
    }

    fn write(
        self: Box<Self>,
        cell: CellId,
        batch: Persist,
        standby: &Standby<Box<Self>>,
    ) -> io::Result<Box<Self>> {
        let log = self.log.log();
        let inbox = self.inbox();
        let Some(direct_writer) = log.direct_writer() else {
            self.log.submit(cell, Work::Append(batch));
            return Ok(self);
        };
        // The standby thread may run the loop during the write. The wake-up makes it hand the server back.
        let (mut server, written) =
            standby.during(self, || direct_writer.append(cell, batch), || inbox.wake());
        if let Some(error) = server.failed.take() {
            return Err(error);
        }
        let now = server.now();
        server.written(now, written);
        server.end_turn()?;
        Ok(server)
    }
}
