//! Tests of failover and repair across regions, with chunkservers that carry out every command at once.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_meta::{Command, RegionCommand};
use mooseng_protocol::principal::{Certified, Principal};
use mooseng_types::{Export, FsError, InodeId, LossPolicy, Region, RegionLayout, RegionState};

use super::*;
use crate::core::testing::assert_provoked;

/// A leader, one file, and chunkservers numbered from 1.
struct Sites {
    leader: Leader,
    /// The region of each server, one letter each.
    regions: &'static str,
    down: BTreeSet<u32>,
    /// The version of each server's copies, by server and chunk.
    copies: BTreeMap<(u32, u64), u32>,
    fetches: usize,
    inode: u64,
    seq: u64,
}

impl Sites {
    fn new(regions: &'static str) -> Self {
        let mut leader = Leader::new();
        regions.char_indices().for_each(|(at, region)| register(&mut leader, at as u8 + 1, region));
        let meta = Some(pb::RequestMeta { session: leader.open(1), seq: 1, acked_below: 1 });
        let create = pb::CreateRequest { meta, parent: 1, name: "f".into(), kind: 8, ..Default::default() };
        let inode = leader.call(1, &create).unwrap().attr.unwrap().inode;
        Self { leader, regions, down: BTreeSet::new(), copies: BTreeMap::new(), fetches: 0, inode, seq: 1 }
    }

    fn stretched(regions: &'static str, policy: LossPolicy) -> Self {
        let mut sites = Self::new(regions);
        sites.stretch(policy);
        sites
    }

    fn stretch(&mut self, on_region_loss: LossPolicy) {
        let names: BTreeSet<char> = self.regions.chars().collect();
        let regions = names.into_iter().map(|name| Region { name: name.into(), holds_data: true }).collect();
        let layout = RegionLayout { regions, on_region_loss, ..RegionLayout::default() };
        let command: Command = RegionCommand::Configure { generation: 0, layout }.into();
        self.leader.core.groups.root_mut().enqueue(Proposal::own(command, Ticket(u64::MAX)));
        self.pass(3);
    }

    fn state(&self) -> RegionState {
        self.leader.core.state().regions().state.clone()
    }

    fn meta(&mut self) -> Option<pb::RequestMeta> {
        self.seq += 1;
        Some(pb::RequestMeta { session: 1, seq: self.seq, acked_below: self.seq })
    }

    fn grant(&mut self, index: u32, failed: &[u32]) -> Result<pb::GrantWriteReply, CallError> {
        let (meta, inode, failed_servers) = (self.meta(), self.inode, failed.to_vec());
        self.leader
            .call(1, &pb::GrantWriteRequest { meta, inode, index, failed_servers, ..Default::default() })
    }

    /// Writes and commits a chunk, and returns its chain.
    fn write(&mut self, index: u32, failed: &[u32]) -> Vec<u32> {
        let pb::GrantWriteReply { chunk, version, servers, .. } = self.grant(index, failed).unwrap();
        let chain: Vec<u32> = servers.iter().map(|at| at.server).collect();
        self.copies.extend(chain.iter().map(|server| ((*server, chunk), version)));
        let chunks = vec![pb::CommittedChunk { index, chunk, version, release: true, ..Default::default() }];
        let (meta, inode, size_at_least) = (self.meta(), self.inode, (u64::from(index) << 26) + 10);
        self.leader
            .call(1, &pb::CommitWriteRequest { meta, inode, size_at_least, chunks, mtime_ns: None })
            .unwrap();
        self.pass(1);
        chain
    }

    fn region_of(&self, server: u32) -> char {
        self.regions.as_bytes()[server as usize - 1].into()
    }

    /// Returns the sorted regions of each chunk's copies.
    fn spread(&self) -> Vec<String> {
        let of_row = |(_, row): (ChunkId, mooseng_meta::ChunkRow)| {
            let servers = row.layout.copies().unwrap().iter();
            let mut regions: Vec<char> = servers.map(|server| self.region_of(server.raw())).collect();
            regions.sort_unstable();
            regions.into_iter().collect()
        };
        self.leader
            .core
            .state()
            .chunk_table()
            .chunks(ChunkId::from_raw(0), 99)
            .into_iter()
            .map(of_row)
            .collect()
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..2 * seconds {
            for (conn, fetch) in orders(&mut self.leader) {
                self.fetches += 1;
                self.copies.insert((conn as u32 - 100, fetch.chunk), fetch.version);
            }
            for (conn, order) in pushed::<pb::QuarantineChunks>(&mut self.leader) {
                self.copies.retain(|(server, chunk), _| {
                    u64::from(*server) + 100 != conn || order.copies.iter().all(|copy| copy.chunk != *chunk)
                });
            }
            let up: Vec<u8> =
                (1..=self.regions.len() as u8).filter(|it| !self.down.contains(&(*it).into())).collect();
            pass_with(&mut self.leader, &up, Duration::from_millis(500));
            for server in up.into_iter().map(u32::from) {
                let own = self.copies.iter().filter(|((on, _), _)| *on == server);
                let status = |(&(_, chunk), &version)| pb::CopyStatus {
                    chunk,
                    version,
                    verified: true,
                    ..Default::default()
                };
                let chunks = own.map(status).collect();
                let report =
                    pb::ChunkReportRequest { server, full: true, last: true, chunks, ..Default::default() };
                self.leader.call(100 + u64::from(server), &report).unwrap();
            }
            self.leader.call(1, &pb::ResumeSessionRequest { session: 1, ..Default::default() }).unwrap();
        }
    }
}

fn register(leader: &mut Leader, number: u8, region: char) {
    let disk = pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 1 << 40, ..Default::default() };
    let (uuid, address, region) = (vec![number; 16].into(), format!("s{number}:1"), region.into());
    let request =
        pb::RegisterServerRequest { uuid, address, region, disks: vec![disk], ..Default::default() };
    assert_eq!(leader.call(100 + u64::from(number), &request).unwrap().server, u32::from(number));
}

fn must_wait(reply: Result<pb::GrantWriteReply, CallError>) {
    assert!(matches!(reply, Err(CallError::Refused(FsError::LeaseHeld))), "{reply:?}");
}

#[test]
fn returning_region_gets_only_the_chunks_that_changed() {
    let mut sites = Sites::stretched("aabb", LossPolicy::Auto);
    (0..6).for_each(|index| drop(sites.write(index, &[])));
    assert_eq!((sites.state(), sites.spread()), (RegionState::Protected, vec!["ab".to_owned(); 6]));
    sites.down = [3, 4].into();
    sites.pass(4);
    must_wait(sites.grant(0, &[3, 4]));
    must_wait(sites.grant(6, &[]));
    sites.pass(2);
    assert_eq!(sites.state().degraded(), Some("b"));
    assert_eq!(sites.write(0, &[]).len(), 1, "the lost region is left out unasked");
    sites.write(6, &[]);
    sites.pass(120);
    assert_eq!(sites.spread(), ["aa", "ab", "ab", "ab", "ab", "ab", "aa"]);
    assert_eq!(sites.fetches, 1, "no mass copying");
    sites.down.clear();
    sites.pass(40);
    assert_eq!((sites.state(), sites.spread()), (RegionState::Protected, vec!["ab".to_owned(); 7]));
    assert_eq!(sites.fetches, 3);
}

#[test]
fn lost_region_is_replaced_after_the_regional_delay() {
    let mut sites = Sites::stretched("abc", LossPolicy::Auto);
    let lost = sites.write(0, &[])[0];
    sites.down.insert(lost);
    sites.pass(560);
    assert_eq!(sites.fetches, 0);
    sites.pass(70);
    assert!(sites.fetches == 1 && !sites.spread()[0].contains(sites.region_of(lost)), "{:?}", sites.spread());
}

#[test]
fn one_failed_server_stalls_no_writer_for_good() {
    let mut sites = Sites::stretched("aabb", LossPolicy::Wait);
    let chain = sites.write(0, &[]);
    sites.grant(0, &[]).unwrap();
    sites.down.insert(chain[1]);
    sites.pass(6);
    must_wait(sites.grant(0, &chain[1..]));
    sites.pass(1);
    assert_eq!(sites.state(), RegionState::Recovering);
    assert_eq!(sites.write(0, &chain[1..]), chain[..1]);
    sites.pass(20);
    assert_eq!((sites.state(), sites.spread()), (RegionState::Protected, vec!["ab".to_owned()]));
}

#[test]
fn lease_does_not_hide_a_lost_copy() {
    let mut sites = Sites::stretched("ab", LossPolicy::Auto);
    sites.write(0, &[]);
    let pb::GrantWriteReply { chunk, version, .. } = sites.grant(0, &[]).unwrap();
    sites.copies = [((1, chunk), version)].into();
    let extend = |sites: &mut Sites| {
        let chunks = vec![pb::CommittedChunk { chunk, version, ..Default::default() }];
        let (meta, inode) = (sites.meta(), sites.inode);
        let commit =
            pb::CommitWriteRequest { meta, inode, size_at_least: 10 + sites.seq, chunks, mtime_ns: None };
        sites.leader.call(1, &commit).unwrap();
    };
    extend(&mut sites);
    sites.pass(6);
    assert_eq!(sites.state(), RegionState::Recovering);
    let generation = sites.leader.core.state().regions().generation;
    for _ in 0..8 {
        extend(&mut sites);
        sites.pass(1);
        assert_eq!(sites.leader.core.state().regions().generation, generation, "{:?}", sites.state());
    }
}

#[test]
fn chain_that_keeps_failing_degrades_the_region() {
    let mut sites = Sites::stretched("ab", LossPolicy::Auto);
    sites.write(0, &[]);
    assert_eq!(sites.grant(0, &[2]).unwrap().servers.len(), 2, "the link may work again");
    sites.pass(3);
    must_wait(sites.grant(0, &[2]));
    sites.pass(1);
    assert_eq!(sites.state().degraded(), Some("b"));
    assert_eq!(sites.grant(0, &[1]).unwrap().servers.len(), 2, "there is one loser");
    assert_eq!(sites.write(0, &[2]), [1]);
}

#[test]
fn client_that_may_not_write_cannot_degrade_a_region() {
    // The file is root's, with mode 0, so a squashed client may not write it.
    for (read_only, error) in [(true, FsError::ReadOnly), (false, FsError::AccessDenied)] {
        let mut sites = Sites::stretched("ab", LossPolicy::Auto);
        sites.write(0, &[]);
        let squash = mooseng_types::Squash::All;
        let export = Export { read_only, squash, ..Export::new("all", b"/", InodeId::ROOT) };
        let put = pb::PutExportRequest { export: Some((&export).into()), dry_run: false };
        let export = sites.leader.call(99, &put).unwrap().id;
        let mut from = Principal { client: Some([2; 16]), ..principal(Role::Client) };
        from.credential.certificate = Some(Certified { export, ..Default::default() }.into());
        let open = pb::OpenSessionRequest { client_id: vec![2; 16].into(), ..Default::default() };
        let session = call_as(&mut sites.leader, &from, &open).unwrap().session;
        for seq in 1..=3 {
            let meta = Some(pb::RequestMeta { session, seq, acked_below: seq });
            let (inode, failed_servers) = (sites.inode, vec![2]);
            let grant = pb::GrantWriteRequest { meta, inode, failed_servers, ..Default::default() };
            let reply = call_as(&mut sites.leader, &from, &grant);
            assert!(matches!(reply, Err(CallError::Refused(it)) if it == error), "{seq}: {reply:?}");
            sites.pass(3);
            assert_eq!(sites.state(), RegionState::Protected);
        }
    }
}

fn call_as<R: Rpc>(leader: &mut Leader, from: &Principal, request: &R) -> Result<R::Reply, CallError> {
    let mut replies =
        leader.send_as(from, 2, Header { kind: R::KIND, request: 1, ..Header::default() }, request);
    if replies.is_empty() {
        replies = leader.pass(MasterCore::next_tick());
    }
    Leader::read::<R>(&replies[0].1)
}

#[test]
fn stretching_moves_one_copy_of_each_chunk() {
    let mut sites = Sites::new("aaa");
    (0..4).for_each(|index| drop(sites.write(index, &[])));
    register(&mut sites.leader, 4, 'b');
    sites.regions = "aaab";
    sites.down.insert(4);
    sites.stretch(LossPolicy::Wait);
    assert_eq!(sites.state(), RegionState::Recovering);
    sites.down.clear();
    sites.pass(40);
    assert_eq!((sites.state(), sites.spread()), (RegionState::Protected, vec!["ab".to_owned(); 4]));
    assert_eq!(sites.fetches, 4);
}

#[test]
fn states_of_the_regions_are_reported_and_recorded() {
    let mut sites = Sites::stretched("aabb", LossPolicy::Auto);
    let before = sites.leader.health();
    sites.down = [3, 4].into();
    sites.pass(8);
    assert_provoked("REGION_DEGRADED", &before, &sites.leader.health());
    sites.write(0, &[]);
    sites.down.clear();
    let is_recovering = (0..40).any(|_| {
        sites.pass(1);
        sites.state() == RegionState::Recovering
    });
    assert!(is_recovering);
    assert_provoked("REGION_RECOVERING", &before, &sites.leader.health());
    sites.pass(40);
    let states = ["protected", "degraded: writes leave out b", "recovering", "protected"];
    assert_eq!(sites.leader.events("region"), states.map(|state| format!("the regions are {state}")));
}

#[test]
fn decoding_keeps_its_copies_until_one_is_in_another_region() {
    let mut sites = Sites::stretched("aabc", LossPolicy::Auto);
    // A reservation that is returned unused leaves ids that are issued and have no rows.
    let reserve = pb::ReserveChunksRequest { meta: sites.meta(), count: 128, ..Default::default() };
    let returned = vec![pb::ReturnedChunks { first: sites.leader.call(1, &reserve).unwrap().first, used: 0 }];
    let give_back = pb::ReserveChunksRequest { meta: sites.meta(), returned, ..Default::default() };
    sites.leader.call(1, &give_back).unwrap();
    // Chunk 99 is the file's second, with a shard in each region (docs/formats/metadata-rows.md). Its class wants copies.
    let file = [&b"f"[..], &sites.inode.to_be_bytes(), &1u32.to_be_bytes()].concat();
    let chunk = [&b"c"[..], &99u64.to_be_bytes()].concat();
    let row = [2, u8::try_from(sites.inode).unwrap(), 1, 1, 1, 0, 1, 2, 1, 3, 1, 3, 4, 10, 0];
    let rows = [(file, Bytes::from_static(&[1, 99])), (chunk, Bytes::copy_from_slice(&row))];
    let rows = rows.map(|(key, value)| (key, Some(value))).into();
    sites.leader.core.state().store().write(&Batch { applied_index: 0, rows });
    let mut report = |replicas: &[(u32, u32, u32)]| {
        for &(server, part, version) in replicas {
            let chunks =
                vec![pb::CopyStatus { chunk: 99, part, version, verified: true, ..Default::default() }];
            let report = pb::ChunkReportRequest { server, chunks, ..Default::default() };
            sites.leader.call(100 + u64::from(server), &report).unwrap();
        }
        pass_with(&mut sites.leader, &[1, 2, 3, 4], Duration::from_secs(8));
        assert_eq!(sites.state(), RegionState::Protected);
        let row = sites.leader.core.state().chunk(ChunkId::from_raw(99)).unwrap();
        (row.granted.raw(), row.layout.code().is_some())
    };
    assert_eq!(report(&[(1, 1, 1), (3, 2, 1), (4, 3, 1)]), (2, true));
    assert_eq!(report(&[(1, 0, 2), (2, 0, 2)]), (2, true), "the version must not be abandoned");
    assert_eq!(report(&[(3, 0, 2)]), (2, false));
    assert_eq!(sites.spread(), ["ab"]);
}

#[test]
fn region_that_cannot_connect_to_a_congested_master_is_not_lost() {
    let mut sites = Sites::stretched("abc", LossPolicy::Auto);
    sites.down.insert(3);
    let since = sites.leader.now.mono;
    for _ in 0..15 {
        sites.leader.core.service.cluster.connections_wait(since, sites.leader.now.mono);
        sites.pass(1);
    }
    assert_eq!(sites.state(), RegionState::Protected);
    sites.pass(5);
    assert_eq!(sites.state().degraded(), Some("c"));
}
