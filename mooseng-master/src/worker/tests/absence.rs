//! Tests of chunks whose servers stay away for long, and of their disks when another server adopts them.

use mooseng_types::{FsError, InodeId};

use super::*;

/// Longer than `repair_delay`.
const LONG: Duration = Duration::from_secs(40);

/// A file with one chunk on servers 1 and 2. Server 3 is empty.
struct Site {
    leader: Leader,
    inode: u64,
    chunk: u64,
    seq: u64,
}

impl Site {
    fn new() -> Self {
        let (mut leader, inode, grant) = with_a_chunk();
        for server in SERVERS {
            report(&mut leader, server, grant.chunk, false);
        }
        Self { leader, inode, chunk: grant.chunk, seq: 3 }
    }

    fn meta(&mut self) -> Option<pb::RequestMeta> {
        self.seq += 1;
        Some(pb::RequestMeta { session: 1, seq: self.seq, acked_below: self.seq })
    }

    fn grant(&mut self) -> Result<pb::GrantWriteReply, FsError> {
        let request = pb::GrantWriteRequest { meta: self.meta(), inode: self.inode, ..Default::default() };
        let mut replies = self.leader.send(1, 1, &request);
        // A parked request is answered after a second.
        replies.extend(self.leader.pass(Duration::from_millis(1500)));
        match Leader::read::<pb::GrantWriteRequest>(&replies[0].1) {
            Ok(grant) => Ok(grant),
            Err(CallError::Refused(error)) => Err(error),
            Err(error) => panic!("{error}"),
        }
    }

    fn commit(&mut self, size_at_least: u64, chunk: pb::CommittedChunk) {
        let request = pb::CommitWriteRequest {
            meta: self.meta(),
            inode: self.inode,
            size_at_least,
            chunks: vec![chunk],
            mtime_ns: None,
        };
        self.leader.call(1, &request).unwrap();
    }

    /// Makes the file's chunk immutable, as a snapshot would.
    fn share(&mut self, length: u64) {
        let meta = self.meta();
        let name = self.seq.to_string().into();
        let create = pb::CreateRequest { meta, parent: 1, name, kind: 8, ..Default::default() };
        let inode = self.leader.call(1, &create).unwrap().attr.unwrap().inode;
        let share = pb::ShareChunksRequest {
            meta: self.meta(),
            inode,
            source: self.inode,
            length,
            ..Default::default()
        };
        self.leader.call(1, &share).unwrap();
    }

    /// Starts server 3, which has only these copies.
    fn start_third(&mut self, chunks: Vec<pb::CopyStatus>) {
        assert_eq!(self.leader.serve_chunks(3), 3);
        let report =
            pb::ChunkReportRequest { server: 3, full: true, last: true, chunks, ..Default::default() };
        self.leader.call(103, &report).unwrap();
    }

    /// Lets time pass, in which these servers and the client stay in contact.
    fn pass_with_client(&mut self, servers: &[u8], time: Duration) {
        for _ in 0..time.as_secs() {
            self.leader.call(1, &pb::ResumeSessionRequest { session: 1, ..Default::default() }).unwrap();
            pass_with(&mut self.leader, servers, Duration::from_secs(1));
        }
    }

    fn copy_in_doubt(&self, version: u32) -> pb::CopyStatus {
        pb::CopyStatus { chunk: self.chunk, version, in_doubt: true, ..Default::default() }
    }

    /// Lets server 3 verify its copy in doubt. Returns whether the row lists it afterwards.
    fn verify_on_third(&mut self, version: u32) -> bool {
        if pushed::<pb::VerifyChunks>(&mut self.leader).iter().any(|(server, _)| *server == 3) {
            let chunks = vec![pb::CopyStatus { verified: true, ..self.copy_in_doubt(version) }];
            self.leader
                .call(103, &pb::ChunkReportRequest { server: 3, chunks, ..Default::default() })
                .unwrap();
        }
        pass_with(&mut self.leader, &[3], Duration::from_secs(6));
        let row = self.leader.core.state().chunk(ChunkId::from_raw(self.chunk)).unwrap();
        row.layout.copies().unwrap().contains(&ServerId::from_raw(3))
    }

    fn advice(&mut self) -> Result<u32, String> {
        let request = pb::RescueChunkRequest { chunk: self.chunk, force: true, dry_run: true };
        self.leader.call(9, &request).map(|reply| reply.server).map_err(|error| error.to_string())
    }
}

#[test]
fn writer_of_a_full_stack_waits_for_absent_servers_and_fails_only_if_they_lack_the_data() {
    let mut site = Site::new();
    for patch in 0..16 {
        site.share(if patch == 0 { 10 } else { 1 << 20 });
        let grant = site.grant().unwrap();
        let written = vec![pb::ByteRange { from: patch * 100, to: patch * 100 + 1 }];
        let chunk = grant.chunk;
        site.commit(
            1 << 20,
            pb::CommittedChunk { chunk, version: 1, release: true, written, ..Default::default() },
        );
        for server in SERVERS {
            report_copy(&mut site.leader, server, chunk, 1, false);
        }
        site.pass_with_client(&SERVERS, Duration::from_secs(1));
    }
    site.share(1 << 20);
    site.start_third(Vec::new());
    site.pass_with_client(&[3], LONG);
    assert_eq!(site.grant().unwrap_err(), FsError::LeaseHeld);

    for server in SERVERS {
        let server = site.leader.serve_chunks(server);
        let nothing = pb::ChunkReportRequest { server, full: true, last: true, ..Default::default() };
        site.leader.call(100 + u64::from(server), &nothing).unwrap();
    }
    site.pass_with_client(&[1, 2, 3], Duration::from_secs(6));
    assert_eq!(site.grant().unwrap_err(), FsError::Io);
}

#[test]
fn adopted_copy_in_doubt_is_listed_and_reconciled() {
    let mut site = Site::new();
    site.start_third(vec![site.copy_in_doubt(1)]);
    pass_with(&mut site.leader, &[3], LONG);
    assert_eq!(site.advice(), Ok(3), "no backup is needed");
    assert!(site.verify_on_third(1));
    pass_with(&mut site.leader, &[3], Duration::from_secs(6));
    let settled = pushed::<pb::SettleChunk>(&mut site.leader);
    assert_eq!(settled, [(3, pb::SettleChunk { chunk: site.chunk, index: 0, version: 2 })]);
}

#[test]
fn adopted_copy_is_listed_although_its_writer_died_with_the_lease() {
    let mut site = Site::new();
    let version = site.grant().unwrap().version;
    site.start_third(vec![site.copy_in_doubt(version)]);
    pass_with(&mut site.leader, &[3], 2 * LONG);
    assert!(site.verify_on_third(version));
}

#[test]
fn copy_of_a_lost_history_is_not_adopted() {
    let mut site = Site::new();
    site.start_third(vec![site.copy_in_doubt(9)]);
    pass_with(&mut site.leader, &[3], LONG);
    assert!(!site.verify_on_third(9));
}

#[test]
fn administrator_can_accept_a_stale_copy_on_an_adopted_disk() {
    let mut site = Site::new();
    site.start_third(Vec::new());
    pass_with(&mut site.leader, &[3], LONG);
    let advice = site.advice().unwrap_err();
    assert!(advice.contains("mooseng disk add"), "{advice}");

    report_copy(&mut site.leader, 3, site.chunk, 0, false);
    pass_with(&mut site.leader, &[3], Duration::from_secs(4));
    assert_eq!(pushed::<pb::SettleChunk>(&mut site.leader), []);
    site.leader.call(9, &pb::RescueChunkRequest { chunk: site.chunk, force: true, dry_run: false }).unwrap();
    pass_with(&mut site.leader, &[3], Duration::from_secs(10));
    let settled = pushed::<pb::SettleChunk>(&mut site.leader);
    assert_eq!(settled, [(3, pb::SettleChunk { chunk: site.chunk, index: 0, version: 2 })]);
}

#[test]
fn length_of_an_open_tail_is_recovered_from_an_adopted_disk() {
    let mut site = Site::new();
    let version = site.grant().unwrap().version;
    let chunk = site.chunk;
    site.commit(9000, pb::CommittedChunk { chunk, version, opens_tail: true, ..Default::default() });
    close(&mut site.leader, 1, 9);
    site.start_third(vec![site.copy_in_doubt(version)]);
    pass_with(&mut site.leader, &[3], LONG);
    let questions = pushed::<pb::MeasureTail>(&mut site.leader);
    let (_, question) = questions.iter().find(|(server, _)| *server == 3).expect("server 3 is asked");
    assert!(!site.verify_on_third(version), "the row stays until the tail is closed");

    let tails =
        vec![pb::MeasuredTail { chunk, opened: question.opened, version, length: 9500, in_doubt: true }];
    site.leader.call(103, &pb::ChunkReportRequest { server: 3, tails, ..Default::default() }).unwrap();
    pass_with(&mut site.leader, &[3], Duration::from_secs(2));
    assert_eq!(
        site.leader.core.state().namespace().attributes(InodeId::from_raw(site.inode)).unwrap().size,
        9500
    );
    assert!(site.verify_on_third(version));
}

#[test]
fn coded_writer_stops_waiting_for_a_server_whose_shard_is_adopted() {
    let mut site = Site::new();
    site.start_third(Vec::new());
    let class = pb::StorageClass { name: "coded".into(), keep: "@2+1".into(), ..Default::default() };
    site.leader.call(9, &pb::PutClassRequest { class: Some(class), ..Default::default() }).unwrap();
    let set = pb::SetClassRequest { name: "coded".into(), inodes: vec![site.inode], dry_run: false };
    site.leader.call(9, &set).unwrap();
    let ask = |site: &mut Site, failed: &[u32]| {
        let request = pb::GrantWriteRequest {
            meta: site.meta(),
            inode: site.inode,
            index: 1,
            piece: 1 << 20,
            failed_servers: failed.to_vec(),
            acknowledged_version: Some(2),
            ..Default::default()
        };
        site.leader.call(1, &request).unwrap()
    };
    let first = ask(&mut site, &[]);
    site.chunk = first.chunk;
    let position = first.servers.iter().position(|at| at.server == 2).unwrap();
    let adopt = |site: &mut Site, version| {
        let shard =
            pb::CopyStatus { part: u32::try_from(position).unwrap() + 1, ..site.copy_in_doubt(version) };
        let report = pb::ChunkReportRequest { server: 3, chunks: vec![shard], ..Default::default() };
        site.leader.call(103, &report).unwrap();
    };
    site.pass_with_client(&[3], LONG);
    assert_eq!(ask(&mut site, &[1, 2]).chunk, first.chunk, "the servers may return");
    assert!(site.advice().unwrap_err().contains("session evict"));
    adopt(&mut site, 1);
    assert_eq!(ask(&mut site, &[1, 2]).chunk, first.chunk, "the shard has missed writes");
    adopt(&mut site, 2);
    assert_eq!(ask(&mut site, &[2]).chunk, first.chunk, "the writer can do without one shard");
    assert!(ask(&mut site, &[1, 2]).fresh);
}
