//! Tests of rebalancing from fuller to emptier servers.

use std::collections::BTreeMap;

use super::*;

/// Advances time while the servers, numbered from 1, report these usage percentages.
fn pass_with_used<const SERVERS: usize>(leader: &mut Leader, used: [u64; SERVERS], time: Duration) {
    let until = leader.now.mono + time;
    while leader.now.mono < until {
        for (server, percent) in (1..).zip(used) {
            let free_bytes = (100 - percent) << 30;
            let disks = vec![pb::DiskStatus { total_bytes: 100 << 30, free_bytes, ..Default::default() }];
            let beat = pb::HeartbeatRequest { server, disks, ..Default::default() };
            leader.call(100 + u64::from(server), &beat).unwrap();
        }
        leader.pass(Duration::from_millis(500));
    }
}

#[test]
fn balancing_moves_copy_safely_and_stops() {
    let (mut leader, chunk) = with_three_servers();
    pass_with_used(&mut leader, [20, 24, 20], Duration::from_secs(60));
    assert_eq!(pushed::<pb::CopyChunk>(&mut leader), [], "that is near enough");
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(40));
    let given = pushed::<pb::CopyChunk>(&mut leader);
    assert_eq!(given.iter().map(|(server, order)| (*server, order.chunk)).collect::<Vec<_>>(), [(3, chunk)]);
    assert_eq!(second(&mut leader).1, Some(false), "the other copy is not there yet");
    verified(&mut leader, 3, chunk);
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(5));
    let asked: Vec<u64> = pushed::<pb::VerifyChunks>(&mut leader).iter().map(|(server, _)| *server).collect();
    assert_eq!(asked, [1], "copies that stay are verified before one goes");
    verified(&mut leader, 1, chunk);
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(8));
    assert_eq!(second(&mut leader).1, Some(true));
    let gone = pushed::<pb::QuarantineChunks>(&mut leader);
    assert_eq!(gone.iter().map(|(server, _)| *server).collect::<Vec<_>>(), [2]);
    leader.call(102, &pb::ChunkReportRequest { server: 2, lost: vec![chunk], ..Default::default() }).unwrap();
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(90));
    assert_eq!(pushed::<pb::CopyChunk>(&mut leader), [], "the fuller server has no more copies to move");
    assert_eq!(health(&mut leader), (vec![(2, 2, 1)], vec![0; 6]));
}

#[test]
fn drained_target_does_not_cause_oscillation() {
    let (mut leader, chunk) = with_three_servers();
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(100));
    assert_eq!(pushed::<pb::CopyChunk>(&mut leader).first().map(|(server, _)| *server), Some(3));
    set_mode(&mut leader, 3, pb::ServerMode::Draining, 0);
    (1..=3).for_each(|server| verified(&mut leader, server, chunk));
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(20));
    let before = leader.core.state().applied_index();
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(20));
    assert_eq!(leader.core.state().applied_index(), before, "nothing changes any more");
}

fn set(leader: &mut Leader, name: &str, value: &str) {
    let (name, value) = (name.to_owned(), Some(value.to_owned()));
    leader.call(9, &pb::ChangeSettingRequest { name, value }).unwrap();
}

#[test]
fn setting_applies_within_a_second() {
    let (mut leader, chunk) = with_three_servers();
    set(&mut leader, "balance", "off");
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(60));
    assert_eq!(pushed::<pb::CopyChunk>(&mut leader), [], "it is switched off");
    set(&mut leader, "balance_percent", "50%");
    set(&mut leader, "balance", "on");
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(60));
    assert_eq!(pushed::<pb::CopyChunk>(&mut leader), [], "that is near enough");
    set(&mut leader, "balance_percent", "30%");
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(1));
    let given = pushed::<pb::CopyChunk>(&mut leader);
    assert_eq!(given.iter().map(|(server, order)| (*server, order.chunk)).collect::<Vec<_>>(), [(3, chunk)]);
}

#[test]
fn heartbeat_delivers_settings() {
    let (mut leader, _) = with_three_servers();
    let mut reported = || {
        let beat = pb::HeartbeatRequest { server: 1, ..Default::default() };
        let reply = leader.call(101, &beat).unwrap();
        let now = (reply.fetch_bytes_per_s, reply.fetch_gives_way, reply.balance_percent);
        set(&mut leader, "repair_rate", "64MiB");
        set(&mut leader, "repair_gives_way", "off");
        set(&mut leader, "balance", "off");
        now
    };
    assert_eq!((reported(), reported()), ((0, true, 5), (64 << 20, false, 0)));
}

#[test]
fn balance_status_forecasts_threshold() {
    let (mut leader, _) = with_three_servers();
    pass_with_used(&mut leader, [20, 60, 20], Duration::from_secs(40));
    let mut ask = |percent| leader.call(9, &pb::BalanceStatusRequest { percent }).unwrap();
    let status = ask(0);
    assert_eq!((status.on, status.percent, status.under_way, status.waits), (true, 5, 1, false));
    let gib = |status: &pb::BalanceStatusReply| -> Vec<(u64, u64)> {
        status.servers.iter().map(|it| (it.used_bytes >> 30, it.used_after_bytes >> 30)).collect()
    };
    assert!(gib(&status).iter().all(|(_, after)| (29..=37).contains(after)), "{:?}", gib(&status));
    assert_eq!(gib(&ask(50)), [(20, 20), (60, 60), (20, 20)]);
}

/// The versions of a chunk's copies and shards, by server and index. These servers execute commands immediately.
struct Replicas(BTreeMap<(u64, u32), u32>);

impl Replicas {
    fn report_copy(&self, leader: &mut Leader, chunk: u64, (server, part): (u64, u32), verified: bool) {
        let chunks = vec![pb::CopyStatus {
            chunk,
            version: self.0[&(server, part)],
            part,
            verified,
            ..Default::default()
        }];
        let server_number = u32::try_from(server).unwrap();
        leader
            .call(
                100 + server,
                &pb::ChunkReportRequest { server: server_number, chunks, ..Default::default() },
            )
            .unwrap();
    }

    fn lose(&mut self, leader: &mut Leader, chunk: u64, (server, index): (u64, u32)) {
        self.0.remove(&(server, index));
        let part = pb::PartRef { chunk, index };
        let (lost, lost_parts) = if index == 0 { (vec![chunk], vec![]) } else { (vec![], vec![part]) };
        let number = u32::try_from(server).unwrap();
        let report = pb::ChunkReportRequest { server: number, lost, lost_parts, ..Default::default() };
        leader.call(100 + server, &report).unwrap();
    }

    /// Advances time in steps and returns the servers that received data.
    fn obey(&mut self, leader: &mut Leader, chunk: u64, used: [u64; 4], rounds: u32) -> Vec<u64> {
        let mut got = Vec::new();
        for _ in 0..rounds {
            pass_with_used(leader, used, Duration::from_secs(1));
            for (server, order) in pushed::<pb::CopyChunk>(leader) {
                self.0.insert((server, order.part), order.version);
                self.report_copy(leader, chunk, (server, order.part), true);
                got.push(server);
            }
            for (server, order) in pushed::<pb::VerifyChunks>(leader) {
                order
                    .parts
                    .iter()
                    .for_each(|part| self.report_copy(leader, chunk, (server, part.index), true));
            }
            for (server, order) in pushed::<pb::QuarantineChunks>(leader) {
                order.copies.iter().for_each(|copy| self.lose(leader, chunk, (server, copy.index)));
            }
        }
        got
    }

    fn servers(&self) -> Vec<u64> {
        self.0.keys().map(|(server, _)| *server).collect()
    }
}

/// Returns four servers and a chunk with three shards.
fn with_shards() -> (Leader, u64, Replicas) {
    let (mut leader, inode, grant) = with_a_chunk();
    let chunk = grant.chunk;
    assert_eq!([3, 4].map(|number| leader.serve_chunks(number)), [3, 4]);
    let class = pb::StorageClass { name: "coded".into(), keep: "@2+1".into(), ..Default::default() };
    leader.call(9, &pb::PutClassRequest { class: Some(class), ..Default::default() }).unwrap();
    let class = pb::SetClassRequest { name: "coded".into(), inodes: vec![inode], dry_run: false };
    assert_eq!(leader.call(9, &class).unwrap().changed, 1);
    // The chunk is long enough for erasure coding to save space.
    let meta = |seq| Some(pb::RequestMeta { session: 1, seq, acked_below: seq });
    let grant =
        leader.call(1, &pb::GrantWriteRequest { meta: meta(4), inode, ..Default::default() }).unwrap();
    let written =
        pb::CommittedChunk { index: 0, chunk, version: grant.version, release: true, ..Default::default() };
    let commit = pb::CommitWriteRequest {
        meta: meta(5),
        inode,
        size_at_least: 8 << 20,
        chunks: vec![written],
        mtime_ns: None,
    };
    leader.call(1, &commit).unwrap();
    let mut replicas = Replicas([(1, 0), (2, 0)].map(|place| (place, grant.version)).into());
    for server in 1..=4 {
        let report = pb::ChunkReportRequest { server, full: true, last: true, ..Default::default() };
        leader.call(100 + u64::from(server), &report).unwrap();
    }
    [1, 2].into_iter().for_each(|server| replicas.report_copy(&mut leader, chunk, (server, 0), false));
    replicas.obey(&mut leader, chunk, [20; 4], 120);
    assert_eq!(
        (replicas.0.len(), health(&mut leader)),
        (3, (vec![(3, 3, 1)], vec![0; 6])),
        "{:?}",
        replicas.0
    );
    (leader, chunk, replicas)
}

#[test]
fn duplicate_shard_does_not_block_rebuild() {
    let (mut leader, chunk, mut replicas) = with_shards();
    let places: Vec<((u64, u32), u32)> =
        replicas.0.iter().map(|(place, version)| (*place, *version)).collect();
    let [(lost, _), ((_, twice), version), _] = places[..] else { panic!("three shards: {places:?}") };
    let free = (1..=4).find(|server| !replicas.servers().contains(server)).unwrap();
    replicas.0.insert((free, twice), version);
    replicas.report_copy(&mut leader, chunk, (free, twice), false);
    replicas.lose(&mut leader, chunk, lost);
    let ordered = replicas.obey(&mut leader, chunk, [20; 4], 120);
    assert!(ordered == [lost.0] || ordered == [free], "the others have shards in use: {ordered:?}");
    assert_eq!(
        (replicas.0.len(), health(&mut leader)),
        (3, (vec![(3, 3, 1)], vec![0; 6])),
        "{:?}",
        replicas.0
    );
}

#[test]
fn successors_of_a_leaving_shard_do_not_block_a_rebuild() {
    let (mut leader, chunk, mut replicas) = with_shards();
    let places = Vec::from_iter(replicas.0.clone());
    let [(lost, _), ((drained, leaving), version), _] = places[..] else {
        panic!("three shards: {places:?}")
    };
    let free = (1..=4).find(|server| !replicas.servers().contains(server)).unwrap();
    let (server, mode) = (drained as u32, pb::ServerMode::Draining.into());
    leader.call(9, &pb::SetServerModeRequest { server, mode, force: true, ..Default::default() }).unwrap();
    replicas.lose(&mut leader, chunk, lost);
    for server in [free, lost.0] {
        replicas.0.insert((server, leaving), version);
        replicas.report_copy(&mut leader, chunk, (server, leaving), false);
    }
    replicas.obey(&mut leader, chunk, [20; 4], 120);
    assert_eq!(health(&mut leader), (vec![(3, 3, 1)], vec![0; 6]), "{:?}", replicas.0);
}

#[test]
fn balancing_moves_shards() {
    let (mut leader, chunk, mut replicas) = with_shards();
    let before = replicas.servers();
    let free = (1..=4).find(|server| !before.contains(server)).unwrap();
    let full = before[1];
    let used: [u64; 4] = std::array::from_fn(|at| if at as u64 + 1 == full { 60 } else { 20 });
    assert_eq!(replicas.obey(&mut leader, chunk, used, 60), [free]);
    let mut after = replicas.servers();
    after.sort_unstable();
    assert_eq!(after, (1..=4).filter(|server| *server != full).collect::<Vec<_>>());
    assert_eq!(health(&mut leader), (vec![(3, 3, 1)], vec![0; 6]));
}

#[test]
fn rebuilt_shard_avoids_the_hosts_of_all_others() {
    for (lost, neighbour) in [(1, 3), (2, 3), (3, 2)] {
        let (mut leader, chunk, mut replicas) = with_shards();
        let server_of = |index| replicas.0.keys().find(|place| place.1 == index).unwrap().0;
        let (home, crowded) = (server_of(lost), server_of(neighbour));
        let free = (1..=4).find(|server| !replicas.servers().contains(server)).unwrap();
        for server in [crowded, free] {
            let (uuid, address) = (vec![server as u8; 16].into(), format!("twins:{server}"));
            leader
                .call(100 + server, &pb::RegisterServerRequest { uuid, address, ..Default::default() })
                .unwrap();
            let report = pb::ChunkReportRequest {
                server: server as u32,
                full: true,
                last: true,
                ..Default::default()
            };
            leader.call(100 + server, &report).unwrap();
        }
        replicas.report_copy(&mut leader, chunk, (crowded, neighbour), true);
        for _ in 0..4 {
            replicas.lose(&mut leader, chunk, (home, lost));
            assert_eq!(replicas.obey(&mut leader, chunk, [20; 4], 20), [home]);
        }
    }
}
