//! A follower's requests for the leader's commit index, which show how current the follower's state is.

use std::time::Duration;

use mooseng_types::MasterId;

use super::{Effect, Event, Group, PeerMessages, ReadIndex};

impl Group {
    /// Asks the leader for its commit index. Returns the request's number, or `None` if no other master is known to
    /// lead. The reply is an [`Event::ReadIndex`]; either message may be lost.
    pub(crate) fn request_read_index(&mut self) -> Option<u64> {
        let leader = self.node.leader().filter(|leader| *leader != self.config.id)?;
        let number = self.entropy.next_u64();
        send_read_index(self, leader, number, None);
        Some(number)
    }

    /// Handles a reply, which has an index, or a request, which has none.
    pub(super) fn receive_read_index(&mut self, now: Duration, ReadIndex { from, number, index }: ReadIndex) {
        match index {
            Some(index) => self.events.push(Event::ReadIndex { number, index }),
            // Only a leader with its leader lease replies. Without the lease, another leader may have acknowledged
            // changes that this one lacks.
            None if self.must_serve_reads(now).is_ok() && self.members.get(from).is_some() => {
                let applied = self.state.applied_index();
                send_read_index(self, from, number, Some(applied));
            }
            None => {}
        }
    }
}

fn send_read_index(group: &mut Group, to: MasterId, number: u64, index: Option<u64>) {
    let read_index = Some(ReadIndex { from: group.config.id, number, index });
    let batch = PeerMessages { read_index, epoch: group.members.epoch, ..PeerMessages::of(group.cell()) };
    group.effects.push(Effect::Send(to, batch));
}
