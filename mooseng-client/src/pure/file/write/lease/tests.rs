//! Tests of how a lease handles chain faults.

use mooseng_types::{ChunkCause, ChunkId};

use super::*;
use crate::pure::chunk::{ChunkRef, Fault, GrantedShards, PIECE_SIZE, Placement};

const MIB: usize = 1 << 20;

#[test]
fn encoded_chunk_tolerates_parity_count_of_failures() {
    let place = |raw| Placement { server: ServerId::from_raw(raw), address: format!("s{raw}") };
    let granted = |version| {
        let (chunk, version) = (ChunkId::from_raw(1), ChunkVersion::from_raw(version));
        let parts = Some(GrantedShards { code: Code::new(4, 2).unwrap(), tokens: Vec::new() });
        let chunk = ChunkRef { chunk, version, token: Bytes::new() };
        let grant = Grant { chunk, servers: (1..=6).map(place).collect(), parts };
        Granted {
            grant,
            valid_length: CHUNK_SIZE,
            inline: None,
            fresh: version.raw() == 1,
            attr: None,
            below: None,
        }
    };
    let mut lease = WriteLease::new(1);
    lease.granted(granted(1));
    lease.confirm(ChunkVersion::from_raw(1), Duration::ZERO);
    lease.pieces.add(0);
    let fails = |lease: &mut WriteLease, server| {
        let grant = lease.grant.clone().unwrap();
        let fault = Fault { server: Some(ServerId::from_raw(server)), cause: ChunkCause::Interrupted };
        lease.failed(&grant, fault, Duration::ZERO)
    };
    for (version, server) in [(2, 3), (3, 5)] {
        assert_eq!(fails(&mut lease, server), FaultOutcome::Again);
        assert_eq!(lease.begin_grant().failed, [ServerId::from_raw(server)]);
        assert_eq!(lease.granted(granted(version)), GrantEffect::Continues);
    }
    let left: Vec<usize> = lease.grant.as_ref().unwrap().reachable().map(|(place, _)| place).collect();
    assert_eq!(left, [0, 1, 3, 5]);
    assert_eq!((lease.writable(0, MIB), lease.writable(PIECE_SIZE, MIB)), (Writable::Never, Writable::Now));
    assert_eq!(
        (lease.writable(PIECE_SIZE, 9), lease.writable(PIECE_SIZE + 9, 9)),
        (Writable::Last, Writable::Never)
    );
    assert_eq!(fails(&mut lease, 1), FaultOutcome::NoWritableCopy);
}

#[test]
fn silent_server_is_kept_while_it_may_have_the_only_intact_copy() {
    let (id, version) = (ServerId::from_raw, ChunkVersion::from_raw(1));
    // The last server of the chain has lost unsynced data, and the first one does not reply.
    let excluded = |copies: u32| {
        let servers =
            (1..=copies).map(|raw| Placement { server: id(raw), address: format!("s{raw}") }).collect();
        let chunk = ChunkRef { chunk: ChunkId::from_raw(1), version, token: Bytes::new() };
        let grant = Grant { chunk, servers, parts: None };
        let mut lease = WriteLease::new(1);
        lease.granted(Granted {
            grant: grant.clone(),
            valid_length: CHUNK_SIZE,
            inline: None,
            fresh: true,
            attr: None,
            below: None,
        });
        lease.confirm(version, Duration::ZERO);
        lease.interrupted.insert(id(copies));
        let fault = Fault { server: Some(id(1)), cause: ChunkCause::Silent };
        assert_eq!(lease.failed(&grant, fault, Duration::ZERO), FaultOutcome::Again);
        lease.begin_grant().failed
    };
    assert_eq!(excluded(2), []);
    assert_eq!(excluded(3), [id(3)], "the silent server and another one remain");
}

#[test]
fn request_without_a_reply_is_repeated_only_under_a_new_version() {
    let granted = |version| {
        let servers = vec![Placement { server: ServerId::from_raw(1), address: "s1".into() }];
        let version = ChunkVersion::from_raw(version);
        let chunk = ChunkRef { chunk: ChunkId::from_raw(1), version, token: Bytes::new() };
        let grant = Grant { chunk, servers, parts: None };
        Granted { grant, valid_length: CHUNK_SIZE, inline: None, fresh: false, attr: None, below: None }
    };
    let named = Some(ServerId::from_raw(1));
    let mut lease = WriteLease::new(1);
    lease.granted(granted(1));
    lease.failed(&granted(1).grant, Fault { server: named, cause: ChunkCause::Stopping }, Duration::ZERO);
    assert_eq!(lease.phase, Phase::Held, "a refusal leaves nothing in the network");
    lease.failed(&granted(1).grant, Fault { server: named, cause: ChunkCause::Unreachable }, Duration::ZERO);
    assert_eq!(lease.phase, Phase::Wanted, "a stopping server may have forwarded another request");
    for (server, cause) in
        [(None, ChunkCause::Silent), (named, ChunkCause::Silent), (None, ChunkCause::Unreachable)]
    {
        let mut lease = WriteLease::new(1);
        lease.granted(granted(1));
        lease.failed(&granted(1).grant, Fault { server, cause }, Duration::ZERO);
        assert_eq!(lease.phase, Phase::Wanted);
        // The masters keep the chain of a chunk's only server, and so its version.
        lease.begin_grant();
        lease.granted(granted(1));
        assert_eq!(lease.phase, Phase::Wanted);
        assert!(lease.begin_grant().renew);
        lease.granted(granted(2));
        assert_eq!(lease.phase, Phase::Held);
    }
}

#[test]
fn grant_that_was_requested_before_a_lapse_is_requested_again() {
    let granted = || {
        let chunk =
            ChunkRef { chunk: ChunkId::from_raw(1), version: ChunkVersion::from_raw(2), token: Bytes::new() };
        let grant = Grant { chunk, servers: Vec::new(), parts: None };
        Granted { grant, valid_length: CHUNK_SIZE, inline: None, fresh: false, attr: None, below: None }
    };
    let mut lease = WriteLease::new(1);
    lease.begin_grant();
    lease.session_lapsed();
    lease.granted(granted());
    assert_eq!(lease.phase, Phase::Wanted);
    lease.begin_grant();
    assert_eq!((lease.granted(granted()), lease.phase), (GrantEffect::Continues, Phase::Held));
}

/// The writer of a `2+1` chunk on servers 1 to 3, with one acknowledged write.
struct CodedWriter {
    lease: WriteLease,
    version: u32,
    now: Duration,
}

impl CodedWriter {
    fn new() -> Self {
        let mut writer = Self { lease: WriteLease::new(1), version: 0, now: Duration::ZERO };
        writer.renew();
        writer.acknowledge();
        writer
    }

    /// Grants the next version. Returns the servers that the request has named.
    fn renew(&mut self) -> Vec<u32> {
        self.version += 1;
        self.repeat_grant()
    }

    fn repeat_grant(&mut self) -> Vec<u32> {
        let failed = self.lease.begin_grant().failed;
        let place = |raw| Placement { server: ServerId::from_raw(raw), address: format!("s{raw}") };
        let parts = Some(GrantedShards { code: Code::new(2, 1).unwrap(), tokens: Vec::new() });
        let version = ChunkVersion::from_raw(self.version);
        let chunk = ChunkRef { chunk: ChunkId::from_raw(1), version, token: Bytes::new() };
        let grant = Grant { chunk, servers: (1..=3).map(place).collect(), parts };
        let fresh = self.version == 1;
        self.lease.granted(Granted {
            grant,
            valid_length: CHUNK_SIZE,
            inline: None,
            fresh,
            attr: None,
            below: None,
        });
        failed.into_iter().map(ServerId::raw).collect()
    }

    fn acknowledge(&mut self) {
        self.lease.confirm(ChunkVersion::from_raw(self.version), self.now);
    }

    /// Fails requests at a server until its grace period is over.
    fn fail(&mut self, server: u32, cause: ChunkCause) -> FaultOutcome {
        let grant = self.lease.grant.clone().unwrap();
        let fault = Fault { server: Some(ServerId::from_raw(server)), cause };
        self.lease.failed(&grant, fault, self.now);
        self.now += Duration::from_secs(10);
        self.lease.failed(&grant, fault, self.now)
    }

    fn written_servers(&self) -> Vec<usize> {
        self.lease.grant.as_ref().unwrap().reachable().map(|(place, _)| place + 1).collect()
    }
}

#[test]
fn coded_writer_tries_each_server_that_has_missed_nothing() {
    let mut writer = CodedWriter::new();
    writer.fail(1, ChunkCause::Unreachable);
    assert_eq!(writer.renew(), [1]);
    assert_eq!(writer.written_servers(), [2, 3]);
    writer.fail(2, ChunkCause::Unreachable);
    assert_eq!(writer.renew(), [1, 2]);
    assert_eq!(writer.written_servers(), [1, 3]);
    writer.fail(1, ChunkCause::Silent);
    writer.renew();
    assert_eq!(writer.written_servers(), [2, 3]);

    // Server 2 returns without its unsynced data, so only server 1 can help.
    assert_eq!(writer.fail(2, ChunkCause::Interrupted), FaultOutcome::Again);
    writer.renew();
    writer.fail(1, ChunkCause::Unreachable);
    writer.renew();
    assert_eq!(writer.written_servers(), [1, 3]);
    assert_eq!(writer.fail(1, ChunkCause::Interrupted), FaultOutcome::NoWritableCopy);
}

#[test]
fn coded_writer_never_returns_to_a_shard_that_has_missed_a_write() {
    for is_reply_late in [false, true] {
        let mut writer = CodedWriter::new();
        writer.fail(1, ChunkCause::Unreachable);
        writer.renew();
        if !is_reply_late {
            writer.acknowledge();
        }
        writer.fail(2, ChunkCause::Silent);
        if is_reply_late {
            writer.acknowledge();
        }
        writer.renew();
        writer.fail(2, ChunkCause::Silent);
        assert_eq!(writer.renew(), [1, 2]);
        assert_eq!(writer.written_servers(), [2, 3]);
    }
}

#[test]
fn coded_writer_changes_its_servers_only_under_a_new_version() {
    let mut writer = CodedWriter::new();
    writer.fail(1, ChunkCause::Stopping);
    writer.repeat_grant();
    assert_eq!(writer.lease.phase, Phase::Wanted, "the incomplete shard would have the committed version");
    writer.renew();
    writer.fail(2, ChunkCause::Silent);
    writer.repeat_grant();
    assert_eq!(writer.written_servers(), [2, 3]);
}

#[test]
fn coded_writer_gives_up_a_silent_server_at_once() {
    let mut writer = CodedWriter::new();
    let grant = writer.lease.grant.clone().unwrap();
    let fault = Fault { server: Some(ServerId::from_raw(2)), cause: ChunkCause::Silent };
    writer.lease.failed(&grant, fault, writer.now);
    assert_eq!(writer.renew(), [2]);
    assert_eq!(writer.written_servers(), [1, 3]);
}
