//! Tests of the cell requests, on a leader that starts no other group.

use mooseng_types::InodeFlags;

use super::*;
use crate::core::testing::{Leader, core};
use crate::group::GroupConfig;
use crate::group::testing::{NOW, config};
use crate::raft::Recovered;

const ADMIN: u64 = 99;

fn creation(path: &str) -> pb::CreateCellRequest {
    pb::CreateCellRequest { path: path.to_owned().into(), ..Default::default() }
}

fn refusal(leader: &mut Leader, request: &pb::CreateCellRequest) -> String {
    leader.call(ADMIN, request).unwrap_err().to_string()
}

fn cell_map(leader: &mut Leader) -> pb::CellMap {
    leader.call(ADMIN, &pb::ListCellsRequest { current: true }).unwrap()
}

#[test]
fn unfinished_creation_is_repeatable_and_removable() {
    let mut leader = Leader::new();
    leader.call(ADMIN, &pb::CreateCellRequest { dry_run: true, ..creation("/a") }).unwrap();
    assert_eq!(cell_map(&mut leader).cells.len(), 1);

    let reply = leader.call(ADMIN, &creation("/a")).unwrap();
    assert_eq!((reply.cells[0].cell, reply.cells[0].phase()), (1, pb::CellPhase::Creating));
    assert!(reply.notes[0].contains("one voter"), "{reply:?}");
    assert_eq!(leader.call(ADMIN, &creation("//a/.")).unwrap().cells[0].cell, 1);
    let map = cell_map(&mut leader);
    assert_eq!((&map.junctions[0].path[..], map.directories.len()), (&b"/a"[..], 2));
    let attr = leader.core.state().namespace().attributes(InodeId::from_raw(map.junctions[0].inode));
    assert_eq!(attr.unwrap().flags(), InodeFlags::PINNED);

    let removal = pb::RemoveCellRequest { cell: 1, ..Default::default() };
    leader.call(ADMIN, &removal).unwrap();
    assert_eq!(leader.call(ADMIN, &removal).unwrap().cells, []);
    assert_eq!(cell_map(&mut leader).junctions, []);
    assert_eq!(leader.events("admin").iter().filter(|event| event.contains("/a")).count(), 2);
    assert_eq!(leader.call(ADMIN, &creation("/a")).unwrap().cells[0].cell, 2);
}

#[test]
fn master_is_a_candidate_before_its_region_is_recorded() {
    let config = GroupConfig { region: "east".into(), ..config(1) };
    let (core, pushed, cut) = (core(config, Recovered::default()), Vec::new(), Vec::new());
    let mut leader = Leader { core, now: NOW, ahead_s: 0, pushed, cut, appends: 0 };
    while leader.core.groups.root().members().members.is_empty() {
        leader.pass(Duration::from_nanos(1));
    }
    let root = leader.core.groups.root();
    assert_eq!(root.state().regions().of_master(1), "");
    assert_eq!(voters::choose(&candidates(root, leader.now.mono), "east", &[]).unwrap().voters, [1]);
}

#[test]
fn refusals_say_why() {
    let mut leader = Leader::new();
    leader.call(ADMIN, &creation("/a")).unwrap();
    let deep = "/d".repeat(JUNCTION_DEPTH_MAX + 1);
    let paths = [
        ("/a/b", "nested"),
        ("/", "cell 0"),
        ("/x/y", "/x does not exist"),
        ("/..", "`..`"),
        (&deep, "at most"),
    ];
    for (path, why) in paths {
        let refusal = refusal(&mut leader, &creation(path));
        assert!(refusal.contains(why), "{path}: {refusal}");
    }
    let in_region = pb::CreateCellRequest { regions: vec!["east".into()], ..creation("/b") };
    assert!(refusal(&mut leader, &in_region).contains("no regions"));
    for cell in [0, 7, u32::MAX] {
        assert!(leader.call(ADMIN, &pb::RemoveCellRequest { cell, force: true, dry_run: false }).is_err());
    }
}

#[test]
fn pinned_directory_is_not_delegated() {
    let mut leader = Leader::new();
    let session = leader.open(1);
    for read_epoch in [1, 2] {
        let resume =
            pb::ResumeSessionRequest { session, read_epoch, list_follows: true, ..Default::default() };
        leader.call(1, &resume).unwrap();
    }
    leader.call(ADMIN, &creation("/a")).unwrap();
    let reply = leader.call(1, &pb::GetAttrRequest { inode: 1, session, delegate: true }).unwrap();
    assert!(reply.leased && !reply.delegated, "{reply:?}");
}
