//! Masters whose disks are full or whose stores are damaged.

use mooseng_types::FsError;

use super::*;
use crate::raft::HardState;

impl Wan {
    /// Restarts an idle master without its store.
    fn lose_store(&mut self, at: usize) {
        let (node, config) = (self.cores[at].node(), self.cores[at].groups.root().config().clone());
        let (term, commit) = (node.term(), node.last_index());
        let hard_state = HardState { term, vote: 0, commit };
        self.cores[at] = core(config, Recovered { hard_state, purged: (commit, term), entries: Vec::new() });
        self.cores[at].service.storage.own.damaged_cells = vec![0];
    }
}

#[test]
fn storeless_followers_elect_and_commit_while_they_are_rebuilt() {
    let mut wan = Wan::new(20, 0);
    let term = wan.term();
    wan.lose_store(1);
    wan.lose_store(2);
    wan.cut = vec![(0, 1), (0, 2), (1, 0), (2, 0)];
    wan.pass(3 * SECOND);
    assert_eq!((wan.serving(), wan.term()), (None, term), "neither stands for election");
    wan.cut.clear();
    wan.pass(6 * SECOND);
    wan.stamp();
    assert!(wan.serving() == Some(0) && wan.term() > term);
    for at in [1, 2] {
        let group = wan.cores[at].groups.root();
        assert!(group.storage().can_restart_from(&wan.rebuilds[&at]) && group.state().applied_index() == 0);
        assert!(group.node().commit_index() > wan.rebuilds[&at].snapshot_index());
    }
}

#[test]
fn damaged_leader_hands_over_and_keeps_the_log_after_its_snapshot() {
    let mut wan = Wan::new(20, 0);
    wan.cores.iter_mut().for_each(|core| core.service.storage.own.damaged_cells = vec![0]);
    assert!(wan.pass(3 * SECOND).is_zero() && wan.rebuilds.is_empty(), "no master has a better store");
    wan.cores[2].service.storage.own.damaged_cells.clear();
    wan.pass(3 * SECOND);
    assert_eq!(wan.serving(), Some(2));
    for _ in 0..2 {
        wan.stamp();
        wan.pass(11 * SECOND);
    }
    assert!(wan.cores[0].groups.root().storage().can_restart_from(&wan.rebuilds[&0]));
}

#[test]
fn followers_are_rebuilt_one_at_a_time() {
    let mut wan = Wan::new(20, 0);
    wan.cores[1..].iter_mut().for_each(|core| core.service.storage.own.damaged_cells = vec![0]);
    for rebuilt in [1, 1, 2] {
        wan.pass(SECOND);
        assert_eq!(wan.rebuilds.len(), rebuilt);
    }
}

#[test]
fn full_minority_only_moves_the_leader() {
    let mut wan = Wan::new(20, 0);
    for (full, refuses) in [(0, false), (1, true)] {
        wan.cores[full].service.storage.own.is_full = true;
        wan.pass(3 * SECOND);
        let leader = wan.serving().unwrap();
        assert!(leader > full && wan.cores[leader].groups.root().storage().refuses_growth() == refuses);
    }
}

#[test]
fn space_of_an_absent_voter_does_not_count() {
    let mut wan = Wan::new(20, 0);
    wan.cores[2].service.storage.own.is_full = true;
    wan.cut = vec![(0, 1), (1, 0), (1, 2), (2, 1)];
    for refuses in [false, true] {
        wan.pass(3 * SECOND);
        assert_eq!(wan.cores[0].groups.root().storage().refuses_growth(), refuses);
    }
    wan.cut.clear();
    wan.pass(SECOND);
    assert!(!wan.cores[0].groups.root().storage().refuses_growth());
}

#[test]
fn full_disk_refuses_only_growth_that_no_mount_has_accepted() {
    let mut leader = Leader::new();
    let session = leader.open(1);
    let meta = |seq| Some(pb::RequestMeta { session, seq, acked_below: 1 });
    let mkdir = |seq, name: &'static str| pb::CreateRequest {
        meta: meta(seq),
        parent: 1,
        name: name.into(),
        kind: 4,
        ..Default::default()
    };
    let reserved = leader.call(1, &pb::ReserveInodesRequest { meta: meta(1) }).unwrap();
    let rmdir = |seq, name: &'static str| pb::RmdirRequest {
        meta: meta(seq),
        parent: 1,
        name: name.into(),
        ..Default::default()
    };
    leader.call(1, &mkdir(2, "old")).unwrap();
    leader.core.service.storage.own.is_full = true;
    leader.pass(MasterCore::next_tick());

    assert!(matches!(leader.call(1, &mkdir(3, "new")), Err(CallError::Refused(FsError::NoSpace))));
    assert!(matches!(leader.call(1, &mkdir(4, "old")), Err(CallError::Refused(FsError::Exists))));
    leader.call(1, &rmdir(5, "old")).unwrap();
    leader.call(1, &mkdir(2, "old")).expect("a retry gets its first reply");
    let change = Some(pb::batch_change::Change::Create(mkdir(6, "delegated")));
    let changes =
        vec![pb::BatchChange { change, made_ns: Some(1), inode: Some(reserved.first), ..Default::default() }];
    assert_eq!(leader.call(1, &pb::BatchRequest { meta: meta(6), changes }).unwrap().answers[0].refusal, 0);

    leader.core.service.storage.own.is_full = false;
    leader.pass(MasterCore::next_tick());
    assert!(
        matches!(leader.call(1, &mkdir(3, "new")), Err(CallError::Refused(FsError::NoSpace))),
        "a late duplicate"
    );
    leader.call(1, &mkdir(7, "new")).unwrap();
}

#[test]
fn full_disk_is_announced_and_takes_accepted_contents() {
    let mut leader = Leader::new();
    let session = leader.open(1);
    let meta = |seq| Some(pb::RequestMeta { session, seq, acked_below: 1 });
    let create =
        pb::CreateRequest { meta: meta(1), parent: 1, name: "f".into(), kind: 8, ..Default::default() };
    let inode = leader.call(1, &create).unwrap().attr.unwrap().inode;
    for (seq, is_full) in [(2, true), (3, false)] {
        leader.core.service.storage.own.is_full = is_full;
        leader.pass(MasterCore::next_tick());
        let resume = pb::ResumeSessionRequest { session, ..Default::default() };
        assert_eq!(leader.call(1, &resume).unwrap().refuses_growth, is_full);
        let write = pb::WriteInlineRequest { meta: meta(seq), inode, data: "x".into(), ..Default::default() };
        leader.call(1, &write).unwrap();
    }
}
