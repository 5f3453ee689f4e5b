//! Tests of join requests, and of which peers may report a later epoch.

use super::*;
use crate::group::testing::{NOW, config, group, voter};
use crate::group::{GroupConfig, Join, PeerMessages, View};
use crate::raft::{LogEntry, Message};

fn join_request(group: &mut Group, number: u16, lost_group: bool) {
    let id = MasterId::new(number, 7);
    let (name, address) = (format!("m{number}"), format!("m{number}:1"));
    group.membership_handler().receive_join(NOW.mono, Join { id, name, address, lost_group });
}

#[test]
fn only_known_masters_can_report_epoch_or_lost_log() {
    let in_group = || {
        let mut it = group(config(3), Recovered::default());
        it.members = Membership { epoch: 1, members: (1..=3).map(voter).collect() };
        it
    };
    let unknown = PeerHello {
        number: 2,
        address: "elsewhere:1".into(),
        epoch: 9,
        acknowledged: [(CellId::ROOT, Acknowledged { index: 50, term: 9, epoch: 0 })].into(),
        had: [(CellId::ROOT, 40)].into(),
    };
    let mut it = in_group();
    it.hello_received(&unknown);
    it.membership_handler().log_claimed_epoch(99);
    it.receive(NOW.mono, PeerMessages { epoch: 99, ..PeerMessages::of(CellId::ROOT) });
    let view = View { epoch: 99, index: u64::MAX, members: Vec::new() };
    it.membership_handler().receive_view(&view);
    assert!(!it.membership.removed);
    let known = PeerHello { address: "m2:1".into(), ..unknown };
    it.hello_received(&PeerHello {
        epoch: 1,
        acknowledged: [(CellId::ROOT, Acknowledged { index: 40, term: 9, epoch: 0 })].into(),
        ..known.clone()
    });
    assert!(!it.membership.removed, "it has what it had acknowledged");
    let lost = |it: &mut Group| it.take_effects().iter().any(|it| matches!(it, Effect::LostLog(_)));
    it.hello_received(&PeerHello { epoch: 1, ..known.clone() });
    assert!(it.membership.removed && lost(&mut it));
    let mut it = in_group();
    it.hello_received(&known);
    assert!(it.membership.removed && !lost(&mut it));
}

#[test]
fn undecodable_entries_are_dropped() {
    let members = (1..=3).map(MasterId::from_raw);
    let member =
        |id| Member { id, name: String::new(), address: String::new(), voter: true, wants_vote: true };
    let hard_state = HardState { term: 1, vote: 0, commit: 0 };
    let mut it = group(config(3), Recovered { hard_state, ..Recovered::default() });
    it.members = Membership { epoch: 1, members: members.map(member).collect() };
    let mut append = |kind: u8, data: &'static [u8]| {
        let entry = LogEntry { kind, term: 1, index: 1, data: data.into() };
        let message =
            Message { kind: 3, to: 1, from: 2, term: 1, entries: vec![entry], ..Default::default() };
        it.receive(NOW.mono, PeerMessages { messages: vec![message], ..PeerMessages::of(CellId::ROOT) });
        it.node.last_index()
    };
    assert_eq!((append(0, b"nonsense"), append(1, b""), append(1, b"nonsense")), (0, 0, 0));
    assert_eq!(append(0, b""), 1);
}

#[test]
fn joining_masters_bootstrap_unless_group_was_lost() {
    let mut new = group(config(3), Recovered::default());
    join_request(&mut new, 2, false);
    new.tick(NOW);
    assert!(!new.membership.bootstrapping, "the third may know of a group");
    join_request(&mut new, 3, true);
    new.tick(NOW);
    assert!(!new.membership.bootstrapping, "an empty group must not replace the third master's data");
    join_request(&mut new, 3, false);
    new.tick(NOW);
    assert!(new.membership.bootstrapping);
    let mut damaged = group(GroupConfig { lost_group: true, ..config(3) }, Recovered::default());
    join_request(&mut damaged, 2, false);
    join_request(&mut damaged, 3, false);
    damaged.tick(NOW);
    assert!(!damaged.membership.bootstrapping);
}
