//! Suspended processes (`SIGSTOP`, a suspended machine, a long hypervisor pause). The process does not run, but its
//! clocks, disks and the network do. Its events queue in order and arrive together when it resumes.

use std::time::Duration;

use super::{Event, World};
use crate::net::NodeAddr;
use crate::server::Requester;

/// The events queued for a suspended process.
#[derive(Debug, Default)]
pub(super) struct Frozen {
    /// Identifies the suspension, so that a resume event applies only to this one.
    number: u64,
    waiting: Vec<Event>,
}

impl World {
    pub(super) fn is_frozen(&self, addr: NodeAddr) -> bool {
        self.frozen.contains_key(&addr)
    }

    /// Suspends the process for `span`, unless it is already suspended.
    pub(super) fn freeze(&mut self, addr: NodeAddr, span: Duration) {
        if self.is_frozen(addr) {
            return;
        }
        self.next_event += 1;
        let number = self.next_event;
        self.frozen.insert(addr, Frozen { number, waiting: Vec::new() });
        self.note(format!("{addr:?} is stopped for {span:?}"));
        self.after(span, Event::Thaw { addr, number });
    }

    /// Delivers the queued events when the process resumes or ends. Without a `number`, ends any suspension.
    pub(super) fn thaw(&mut self, addr: NodeAddr, number: Option<u64>) {
        if number.is_some_and(|number| self.frozen.get(&addr).is_none_or(|f| f.number != number)) {
            return;
        }
        let Some(frozen) = self.frozen.remove(&addr) else { return };
        for event in frozen.waiting {
            self.after(Duration::ZERO, event);
        }
    }

    /// Resumes all processes.
    pub(super) fn thaw_all(&mut self) {
        let addrs: Vec<_> = self.frozen.keys().copied().collect();
        addrs.into_iter().for_each(|addr| self.thaw(addr, None));
    }

    /// Returns the event, or queues it if its process is suspended.
    pub(super) fn unless_frozen(&mut self, event: Event) -> Option<Event> {
        if self.frozen.is_empty() {
            return Some(event);
        }
        let Some(addr) = self.process_of(&event) else { return Some(event) };
        match self.frozen.get_mut(&addr) {
            Some(frozen) => {
                frozen.waiting.push(event);
                None
            }
            None => Some(event),
        }
    }

    /// Returns the process that handles the event, or `None` for machine and simulator events.
    fn process_of(&self, event: &Event) -> Option<NodeAddr> {
        let of_task = |task: &u64| self.tasks.get(task).map(|slot| slot.addr);
        match event {
            Event::Tick { master, .. }
            | Event::Written { master, .. }
            | Event::Flushed { master, .. }
            | Event::Flush { master }
            | Event::Store { master, .. }
            | Event::PeerLost { master, .. }
            | Event::Closed { master, .. }
            | Event::SnapshotSent { from: master, .. }
            | Event::Raft { to: master, .. } => Some(NodeAddr::Master(*master)),
            Event::Hello(hello) => Some(NodeAddr::Master(hello.to)),
            Event::Request { conn, .. } => self.conns.get(conn).map(|conn| NodeAddr::Master(conn.master)),
            Event::Frame { conn, .. } => self.conns.get(conn).and_then(|conn| of_task(&conn.task)),
            Event::Poll { task } | Event::Refused { task, .. } => of_task(task),
            Event::ToServer { index, .. }
            | Event::ForwardTimeout { index, .. }
            | Event::CleanIdle { index } => Some(NodeAddr::Server(*index)),
            Event::FromServer { requester: Requester::Task { task, .. }, .. } => of_task(task),
            Event::FromServer { requester: Requester::Server { index, .. }, .. } => {
                Some(NodeAddr::Server(*index))
            }
            Event::StartMaster { .. }
            | Event::StartServer { .. }
            | Event::RestartServer { .. }
            | Event::CutPower { .. }
            | Event::ResetClock { .. }
            | Event::StartClient { .. }
            | Event::Fault
            | Event::Heal
            | Event::DiskFull { .. }
            | Event::IsolateStep { .. }
            | Event::Thaw { .. }
            | Event::Snapshot(_)
            | Event::Rolling(_)
            | Event::Region(_)
            | Event::Drain
            | Event::Replace { .. } => None,
        }
    }
}
