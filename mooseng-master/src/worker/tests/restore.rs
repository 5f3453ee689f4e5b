//! Tests of masters that start from a backup. The backup is a second leader that repeats the beginning of the first.

mod lost_history;

use mooseng_meta::RepairCommand;

use super::*;
use crate::core::testing::assert_provoked;

const SECOND: Duration = Duration::from_secs(1);

fn restart(mut leader: Leader) -> Leader {
    let now = leader.now.mono;
    leader.core.groups.root_mut().flush(now);
    leader.pass(MasterCore::next_tick());
    let mut leader = leader.restarted();
    leader.pass(SECOND);
    leader
}

fn marks(leader: &mut Leader) -> Vec<pb::TimelineMark> {
    leader.call(101, &pb::HeartbeatRequest { server: 1, ..Default::default() }).unwrap().marks
}

/// Connects both servers, with these marks and these versions of chunks.
fn connect(leader: &mut Leader, marks: &[pb::TimelineMark], copies: &[(u64, u32)]) {
    let copy = |&(chunk, version)| pb::CopyStatus { chunk, version, verified: true, ..Default::default() };
    for number in SERVERS {
        let (uuid, address, conn) =
            (vec![number; 16].into(), format!("s{number}:1"), 100 + u64::from(number));
        let request =
            pb::RegisterServerRequest { uuid, address, marks: marks.to_vec(), ..Default::default() };
        let (server, chunks) =
            (leader.call(conn, &request).unwrap().server, copies.iter().map(copy).collect());
        leader
            .call(
                conn,
                &pb::ChunkReportRequest { server, full: true, last: true, chunks, ..Default::default() },
            )
            .unwrap();
    }
    pass(leader, SECOND);
}

fn grant(leader: &mut Leader, client: u8, inode: u64, index: u32) -> pb::GrantWriteReply {
    let meta = Some(pb::RequestMeta { session: leader.open(client), seq: 1, acked_below: 1 });
    leader.call(client.into(), &pb::GrantWriteRequest { meta, inode, index, ..Default::default() }).unwrap()
}

/// Returns whether a deletion, a quarantine and a reconciliation were commanded.
fn destructive_commands(leader: &Leader) -> [bool; 3] {
    let kinds = [pb::DeleteChunks::KIND, pb::QuarantineChunks::KIND, pb::SettleChunk::KIND];
    kinds.map(|kind| leader.pushed.iter().any(|(_, frame)| frame.header.kind == kind))
}

#[test]
fn restored_masters_delete_nothing_until_confirmed() {
    let (mut lost, inode, old) = with_a_chunk();
    let (open, later) = (grant(&mut lost, 2, inode, 1), grant(&mut lost, 3, inode, 2));
    let mut leader = with_a_chunk().0;
    assert_eq!(grant(&mut leader, 2, inode, 1).chunk, open.chunk);
    let (before, mut leader) = (leader.health(), restart(leader));
    let request = pb::OpenSessionRequest { client_id: vec![9; 16].into(), ..Default::default() };
    assert!(matches!(leader.call(9, &request), Err(CallError::Unavailable { .. })));

    let copies = [(old.chunk, 5), (open.chunk, 1), (later.chunk, 1)];
    connect(&mut leader, &marks(&mut lost), &copies);
    assert!(leader.core.state().session_table().sessions().is_empty());
    assert!(grant(&mut leader, 4, inode, 2).chunk > later.chunk);
    let (own, mut leader) = (marks(&mut leader), restart(leader));
    connect(&mut leader, &own, &copies);
    pass(&mut leader, 10 * SECOND);
    assert_provoked("METADATA_RESTORED", &before, &leader.health());
    assert_eq!(destructive_commands(&leader), [false; 3]);

    leader.call(99, &pb::ConfirmRestoreRequest {}).unwrap();
    pass(&mut leader, 10 * SECOND);
    assert_eq!(destructive_commands(&leader), [true; 3]);
    assert!(leader.health().iter().all(|it| it.id != "METADATA_RESTORED"));
}

#[test]
fn late_servers_prove_a_restore_and_spare_new_sessions() {
    let (mut lost, inode, old) = with_a_chunk();
    let rewritten = grant(&mut lost, 2, inode, 0);
    let mut leader = restart(with_a_chunk().0);
    leader.pass(4 * SECOND);
    let session = leader.open(3);
    assert!(session > lost.open(2));
    connect(&mut leader, &marks(&mut lost), &[(old.chunk, rewritten.version)]);
    assert!(leader.core.state().timelines().timeline().holds_deletions);
    assert_eq!(leader.open(3), session);
    assert!(grant(&mut leader, 3, inode, 0).version > rewritten.version);
}

#[test]
fn restart_is_no_restore() {
    let (mut leader, _, old) = with_a_chunk();
    let first = marks(&mut leader);
    for servers_late_s in [0, 5, 0] {
        let last = marks(&mut leader);
        leader = restart(leader);
        leader.pass(servers_late_s * SECOND);
        connect(&mut leader, &last, &[(old.chunk, 1)]);
        connect(&mut leader, &first, &[(old.chunk, 1)]);
        assert!(!leader.core.state().timelines().timeline().holds_deletions);
    }
    assert_eq!(leader.core.state().timelines().timeline().number, 3);
}

fn report_version(leader: &mut Leader, server: u32, chunk: u64, version: u32) {
    let chunks = vec![pb::CopyStatus { chunk, version, verified: true, ..Default::default() }];
    leader
        .call(100 + u64::from(server), &pb::ChunkReportRequest { server, chunks, ..Default::default() })
        .unwrap();
}

/// Returns the connection of the server whose copy was first made authoritative.
fn reconciled_on(leader: &Leader) -> Option<u64> {
    leader
        .pushed
        .iter()
        .find(|(_, frame)| frame.header.kind == pb::SettleChunk::KIND)
        .map(|(conn, _)| number(*conn))
}

#[test]
fn newest_copy_of_a_lost_history_wins() {
    for newest in [1, 2] {
        let (mut lost, inode, old) = with_a_chunk();
        grant(&mut lost, 2, inode, 0);
        let mut leader = restart(with_a_chunk().0);
        connect(&mut leader, &marks(&mut lost), &[(old.chunk, 1)]);
        report_version(&mut leader, newest, old.chunk, 2);
        pass(&mut leader, 10 * SECOND);
        assert_eq!(reconciled_on(&leader), Some(100 + u64::from(newest)));
    }
}

#[test]
fn late_copy_of_a_lost_history_becomes_stale() {
    for (late_version, is_confirmed) in [(2, false), (3, true)] {
        let (mut lost, inode, old) = with_a_chunk();
        // A late mark must lie beyond the entries that the restart itself has logged.
        for client in 2..8 {
            grant(&mut lost, client, inode, client.into());
        }
        let mut leader = restart(with_a_chunk().0);
        leader.pass(4 * SECOND);
        // Server 1 rewrites the chunk alone, under version 2.
        let (chunk, server) = (ChunkId::from_raw(old.chunk), ServerId::from_raw(2));
        let granted = mooseng_types::ChunkVersion::from_raw(1);
        for command in [
            RepairCommand::RemoveReplica { chunk, server },
            RepairCommand::BeginSettle { chunk, granted },
            RepairCommand::EndSettle { chunk, version: granted.next() },
        ] {
            let proposal = Proposal::own(command.into(), Ticket::UNAWAITED);
            leader.core.groups.root_mut().enqueue(proposal);
        }
        leader.pass(4 * SECOND);
        connect(&mut leader, &marks(&mut lost), &[]);
        assert!(leader.core.state().timelines().timeline().holds_deletions);
        report_version(&mut leader, 1, old.chunk, 2);
        report_version(&mut leader, 2, old.chunk, late_version);
        if is_confirmed {
            leader.call(99, &pb::ConfirmRestoreRequest {}).unwrap();
        }
        pass(&mut leader, 10 * SECOND);
        assert_eq!(reconciled_on(&leader), Some(101), "{:?}", leader.core.state().chunk(chunk));
        assert_eq!(leader.core.state().chunk(chunk).unwrap().layout.replicas(chunk).count(), 1);
    }
}
