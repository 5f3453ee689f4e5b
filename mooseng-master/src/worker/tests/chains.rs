//! Tests of writers that find no space, and of copies that have left a chain.

use mooseng_meta::CellCommand;
use mooseng_protocol::schema;
use mooseng_types::{CellId, FileName, FsError, InodeId};

use super::*;
use crate::group::{Proposal, Ticket};

/// A file whose chunk is on servers 1 and 2, and is leased with version 2.
struct Writer {
    leader: Leader,
    inode: u64,
    chunk: u64,
    seq: u64,
}

impl Writer {
    fn new() -> Self {
        let (mut leader, inode, grant) = with_a_chunk();
        SERVERS.iter().for_each(|server| report(&mut leader, *server, grant.chunk, false));
        let mut writer = Self { leader, inode, chunk: grant.chunk, seq: 3 };
        writer.ask(pb::GrantWriteRequest::default()).unwrap();
        writer
    }

    fn meta(&mut self) -> Option<pb::RequestMeta> {
        self.seq += 1;
        Some(pb::RequestMeta { session: 1, seq: self.seq, acked_below: self.seq })
    }

    /// Returns the granted version and the number of servers.
    fn ask(&mut self, request: pb::GrantWriteRequest) -> Result<(u32, usize), FsError> {
        let request = pb::GrantWriteRequest { meta: self.meta(), inode: self.inode, ..request };
        match self.leader.call(1, &request) {
            Ok(grant) => Ok((grant.version, grant.servers.len())),
            Err(CallError::Refused(error)) => Err(error),
            Err(error) => panic!("{error}"),
        }
    }

    fn finds_full(&mut self) -> Result<(u32, usize), FsError> {
        self.ask(pb::GrantWriteRequest {
            full_servers: vec![1],
            acknowledged_version: Some(0),
            ..Default::default()
        })
    }

    fn new_chunk(&mut self) -> Result<(u32, usize), FsError> {
        self.ask(pb::GrantWriteRequest { index: 1, ..Default::default() })
    }

    /// Lets a second pass, in which both servers are full.
    fn stay_full(&mut self, freeing: bool) {
        for server in [1, 2] {
            let disks = vec![pb::DiskStatus { total_bytes: 1 << 40, freeing, ..Default::default() }];
            let beat = pb::HeartbeatRequest { server, disks, ..Default::default() };
            self.leader.call(100 + u64::from(server), &beat).unwrap();
        }
        self.leader.pass(Duration::from_secs(1));
    }

    /// Lets a second pass, in which both servers are far from 95% full but have no room for a whole chunk.
    fn stay_small(&mut self) {
        for server in [1, 2] {
            let disk = pb::DiskStatus { total_bytes: 4 << 20, free_bytes: 1 << 20, ..Default::default() };
            let beat = pb::HeartbeatRequest { server, disks: vec![disk], ..Default::default() };
            self.leader.call(100 + u64::from(server), &beat).unwrap();
        }
        self.leader.pass(Duration::from_secs(1));
    }
}

#[test]
fn full_server_leaves_only_if_its_copy_can_be_replaced() {
    let mut writer = Writer::new();
    for _ in 0..130 {
        assert_eq!(writer.finds_full(), Err(FsError::NoSpace));
        pass(&mut writer.leader, Duration::from_secs(1));
        writer.ask(pb::GrantWriteRequest::default()).unwrap();
    }
    writer.leader.serve_chunks(3);
    assert_eq!(writer.finds_full(), Ok((3, 1)));
}

#[test]
fn writer_waits_for_freed_space_but_not_forever() {
    let mut writer = Writer::new();
    let refused = (Err(FsError::NoSpace), Err(FsError::NoSpace));
    writer.stay_full(false);
    assert_eq!((writer.finds_full(), writer.new_chunk()), refused);
    for second in 1..40 {
        writer.stay_full(true);
        let outcome = (writer.finds_full(), writer.new_chunk());
        assert!(second > 25 || outcome == (Ok((2, 2)), Err(FsError::LeaseHeld)), "{outcome:?}");
        assert!(second < 31 || outcome == refused, "{outcome:?}");
    }
}

#[test]
fn writer_waits_ten_minutes_for_a_dead_server_with_space() {
    let mut writer = Writer::new();
    writer.leader.serve_chunks(3);
    for second in 1..610 {
        writer.stay_full(false);
        writer.ask(pb::GrantWriteRequest::default()).unwrap();
        if (20..590).contains(&second) {
            assert_eq!(writer.finds_full(), Ok((2, 2)), "after {second} s");
            let (meta, inode) = (writer.meta(), writer.inode);
            let new =
                writer.leader.call(1, &pb::GrantWriteRequest { meta, inode, index: 1, ..Default::default() });
            assert!(matches!(new, Err(CallError::Unavailable { .. })), "after {second} s: {new:?}");
        }
    }
    assert_eq!((writer.finds_full(), writer.new_chunk()), (Err(FsError::NoSpace), Err(FsError::NoSpace)));
}

#[test]
fn empty_chunk_tries_another_disk_of_its_only_server() {
    let mut writer = Writer::new();
    writer.stay_full(false);
    let disk = pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 1 << 40, ..Default::default() };
    let beat = pb::HeartbeatRequest { server: 1, disks: vec![disk; 2], ..Default::default() };
    writer.leader.call(101, &beat).unwrap();
    assert_eq!(writer.new_chunk(), Ok((1, 1)));
    let request = pb::GrantWriteRequest {
        index: 1,
        full_servers: vec![1],
        nothing_written: true,
        acknowledged_version: Some(0),
        ..Default::default()
    };
    assert_eq!(writer.ask(request.clone()), Ok((1, 1)), "the server may place the copy anew");
    report_copy(&mut writer.leader, 1, writer.chunk + 1, 1, true);
    assert_eq!(writer.ask(request), Err(FsError::LeaseHeld), "a copy that exists must move");
}

#[test]
fn writer_waits_until_an_unlinked_file_is_deleted() {
    let mut writer = Writer::new();
    let create =
        pb::CreateRequest { meta: writer.meta(), parent: 1, name: "g".into(), kind: 8, ..Default::default() };
    writer.inode = writer.leader.call(1, &create).unwrap().attr.unwrap().inode;
    let unlink = pb::UnlinkRequest { meta: writer.meta(), parent: 1, name: "f".into(), ..Default::default() };
    writer.leader.call(1, &unlink).unwrap();
    writer.stay_full(false);
    writer.stay_full(false);
    assert_eq!(writer.new_chunk(), Err(FsError::LeaseHeld));
    for server in [1, 2] {
        let report = pb::ChunkReportRequest { server, lost: vec![writer.chunk], ..Default::default() };
        writer.leader.call(100 + u64::from(server), &report).unwrap();
    }
    assert_eq!(writer.new_chunk(), Err(FsError::NoSpace));
}

impl Writer {
    /// Gives the root directory, and so all new files, a trash.
    fn with_a_trash() -> Self {
        let mut writer = Self::new();
        let class = pb::StorageClass {
            name: "kept".into(),
            keep: "2".into(),
            trash_retention_s: 3600,
            ..Default::default()
        };
        writer.leader.call(9, &pb::PutClassRequest { class: Some(class), ..Default::default() }).unwrap();
        let set = pb::SetClassRequest { name: "kept".into(), inodes: vec![1], dry_run: false };
        writer.leader.call(9, &set).unwrap();
        writer
    }

    /// Puts a file into the trash. It has a chunk of 1 MiB at this index, or none.
    fn delete_new_file(&mut self, index: Option<u32>) -> InodeId {
        let create = pb::CreateRequest {
            meta: self.meta(),
            parent: 1,
            name: "e".into(),
            kind: 8,
            ..Default::default()
        };
        let inode = self.leader.call(1, &create).unwrap().attr.unwrap().inode;
        if let Some(index) = index {
            let grant = pb::GrantWriteRequest { meta: self.meta(), inode, index, ..Default::default() };
            let pb::GrantWriteReply { chunk, version, .. } = self.leader.call(1, &grant).unwrap();
            let chunks =
                vec![pb::CommittedChunk { index, chunk, version, release: true, ..Default::default() }];
            let size_at_least = (u64::from(index) << 26) + (1 << 20);
            let commit =
                pb::CommitWriteRequest { meta: self.meta(), inode, size_at_least, chunks, mtime_ns: None };
            self.leader.call(1, &commit).unwrap();
        }
        let unlink =
            pb::UnlinkRequest { meta: self.meta(), parent: 1, name: "e".into(), ..Default::default() };
        self.leader.call(1, &unlink).unwrap();
        InodeId::from_raw(inode)
    }

    fn keep_session(&mut self) {
        self.leader.call(1, &pb::ResumeSessionRequest { session: 1, ..Default::default() }).unwrap();
    }

    fn is_in_trash(&self, inode: InodeId) -> bool {
        let all = self
            .leader
            .core
            .state()
            .namespace()
            .trash_ending_by(mooseng_types::TimeNs::from_raw(i64::MAX), usize::MAX);
        all.contains(&inode)
    }

    /// Finds its server full once a second, as long as the leader asks it to retry. Returns whether it was refused in the end.
    fn retries_until(&mut self, is_done: impl Fn(&Self) -> bool) -> bool {
        for _ in 0..60 {
            self.keep_session();
            self.stay_small();
            if is_done(self) {
                return false;
            }
            self.ask(pb::GrantWriteRequest::default()).unwrap();
            if self.finds_full() == Err(FsError::NoSpace) {
                return true;
            }
        }
        panic!("the writer hangs")
    }
}

#[test]
fn trash_gives_way_behind_any_number_of_files_without_data_and_keeps_those() {
    let mut writer = Writer::with_a_trash();
    let empty: Vec<InodeId> = (0..700).map(|_| writer.delete_new_file(None)).collect();
    let sparse = writer.delete_new_file(Some(100));
    assert!(!writer.retries_until(|writer| !writer.is_in_trash(sparse)));
    assert!(writer.retries_until(|_| false), "nothing else has data");
    assert!(writer.is_in_trash(empty[0]) && writer.is_in_trash(empty[699]));
}

#[test]
fn trash_gives_way_to_a_writer_that_was_refused_before() {
    let mut writer = Writer::with_a_trash();
    writer.delete_new_file(None);
    for _ in 0..40 {
        assert!(writer.retries_until(|_| false));
    }
    let deleted = writer.delete_new_file(Some(0));
    assert!(!writer.retries_until(|writer| !writer.is_in_trash(deleted)));
}

#[test]
fn trash_gives_way_while_a_full_server_is_down() {
    let mut writer = Writer::with_a_trash();
    let deleted = writer.delete_new_file(Some(0));
    writer.leader.serve_chunks(3);
    let disks = vec![pb::DiskStatus { total_bytes: 4 << 20, ..Default::default() }];
    writer.leader.call(103, &pb::HeartbeatRequest { server: 3, disks, ..Default::default() }).unwrap();
    for _ in 0..6 {
        writer.keep_session();
        writer.stay_small();
    }
    assert!(!writer.retries_until(|writer| !writer.is_in_trash(deleted)));
}

#[test]
fn trash_is_spared_while_a_server_with_room_is_in_maintenance() {
    let mut writer = Writer::with_a_trash();
    let deleted = writer.delete_new_file(Some(0));
    writer.leader.serve_chunks(3);
    set_mode(&mut writer.leader, 3, pb::ServerMode::Maintenance, 3600);
    for _ in 0..10 {
        let disks = vec![pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 1 << 40, ..Default::default() }];
        writer.leader.call(103, &pb::HeartbeatRequest { server: 3, disks, ..Default::default() }).unwrap();
        writer.keep_session();
        writer.stay_small();
        writer.ask(pb::GrantWriteRequest::default()).unwrap();
        assert_ne!(writer.finds_full(), Err(FsError::NoSpace));
    }
    assert!(writer.is_in_trash(deleted));
}

impl Writer {
    /// Whether the leader answers another master, whose writer has waited so long, that it has nothing on server 1.
    fn answers_claim(&mut self, waited: Duration) -> bool {
        let servers = vec![schema::ClaimedServer { server: 1, since_ns: 0 }];
        let claim = schema::TrashClaim { servers, sent_ns: waited.as_nanos().try_into().unwrap() };
        let body = Some(schema::cell_message::Body::TrashClaim(claim));
        let message = schema::CellMessage { from: self.leader.core.id().raw(), leader_of: None, body };
        let now = self.leader.now;
        let core = &mut self.leader.core;
        core.service.receive_cell_message(&mut core.groups, now, message.encode_to_vec().into());
        !core.service.cell_messages.take(&core.groups).is_empty()
    }
}

/// A new leader does not know of its predecessor's purge. It sees an empty trash, and the deletions.
#[test]
fn claim_of_another_cell_stays_open_while_deletions_free_space_but_not_forever() {
    let mut writer = Writer::new();
    for _ in 0..40 {
        writer.keep_session();
        writer.stay_full(false);
    }
    assert!(writer.answers_claim(Duration::ZERO));
    writer.stay_full(true);
    assert!(!writer.answers_claim(Duration::ZERO));
    assert!(writer.answers_claim(Duration::from_secs(31)));
}

#[test]
fn writer_waits_for_a_cell_that_has_not_reported_yet_but_not_forever() {
    let mut writer = Writer::new();
    let path = vec![(InodeId::ROOT, FileName::parse(b"cell").unwrap())];
    let create = CellCommand::Create { path, region: String::new(), voters: vec![2], after: CellId::ROOT };
    writer.leader.core.groups.root_mut().enqueue(Proposal::own(create.into(), Ticket::UNAWAITED));
    writer.stay_small();
    assert_eq!(writer.finds_full(), Ok((2, 2)));
    assert!(writer.retries_until(|_| false));
}

#[test]
fn fallocate_counts_the_trash_as_free_and_purges_nothing() {
    let mut writer = Writer::with_a_trash();
    let deleted = writer.delete_new_file(Some(0));
    writer.stay_small();
    let mut check = |length| {
        writer
            .leader
            .call(1, &pb::CheckSpaceRequest { inode: writer.inode, offset: 1 << 20, length })
            .map(drop)
    };
    check(2 << 20).unwrap();
    assert!(matches!(check(3 << 20), Err(CallError::Refused(FsError::NoSpace))));
    writer.stay_small();
    assert!(writer.is_in_trash(deleted));
}

#[test]
fn trash_gives_way_only_to_a_writer_that_can_use_its_space() {
    for (goal, gives_way) in [("2", true), ("ssd:strict", false)] {
        let mut writer = Writer::new();
        let old = writer.inode;
        let create = pb::CreateRequest {
            meta: writer.meta(),
            parent: 1,
            name: "g".into(),
            kind: 8,
            ..Default::default()
        };
        writer.inode = writer.leader.call(1, &create).unwrap().attr.unwrap().inode;
        for (name, keep, inode) in [("kept", "2", old), ("new", goal, writer.inode)] {
            let class = pb::StorageClass {
                name: name.into(),
                keep: keep.into(),
                trash_retention_s: 3600,
                ..Default::default()
            };
            let put = pb::PutClassRequest { class: Some(class), force: true, ..Default::default() };
            writer.leader.call(9, &put).unwrap();
            let set = pb::SetClassRequest { name: name.into(), inodes: vec![inode], dry_run: false };
            writer.leader.call(9, &set).unwrap();
        }
        let set = pb::SetClassRequest { name: "kept".into(), inodes: vec![1], dry_run: false };
        writer.leader.call(9, &set).unwrap();
        // Empty files expire first.
        for _ in 0..300 {
            let create = pb::CreateRequest {
                meta: writer.meta(),
                parent: 1,
                name: "e".into(),
                kind: 8,
                ..Default::default()
            };
            writer.leader.call(1, &create).unwrap();
            let unlink =
                pb::UnlinkRequest { meta: writer.meta(), parent: 1, name: "e".into(), ..Default::default() };
            writer.leader.call(1, &unlink).unwrap();
        }
        writer.stay_small();
        let release = pb::ReleaseLeaseRequest { meta: writer.meta(), inode: old, indexes: vec![0] };
        writer.leader.call(1, &release).unwrap();
        let unlink =
            pb::UnlinkRequest { meta: writer.meta(), parent: 1, name: "f".into(), ..Default::default() };
        writer.leader.call(1, &unlink).unwrap();
        let is_kept = |writer: &Writer| {
            writer.leader.core.state().namespace().attributes(InodeId::from_raw(old)).is_ok()
        };
        (0..4).for_each(|_| writer.stay_small());
        assert!(is_kept(&writer), "no writer needs its space");
        let outcome = writer.ask(pb::GrantWriteRequest::default()).and_then(|_| writer.finds_full());
        assert_eq!(outcome, if gives_way { Ok((1, 2)) } else { Err(FsError::NoSpace) }, "{goal}");
        (0..12).for_each(|_| writer.stay_small());
        assert_eq!(is_kept(&writer), !gives_way, "{goal}");
    }
}

#[test]
fn dropped_copy_is_read_and_counted_unless_it_is_stale() {
    for (version, first) in [(2, 1), (0, 2)] {
        let mut writer = Writer::new();
        writer.ask(pb::GrantWriteRequest { failed_servers: vec![1], ..Default::default() }).unwrap();
        let release = pb::ReleaseLeaseRequest { meta: writer.meta(), inode: writer.inode, indexes: vec![0] };
        let Writer { leader, inode, chunk, .. } = &mut writer;
        leader.call(1, &release).unwrap();
        report_copy(leader, 1, *chunk, version, true);
        pass_with(leader, &[1], Duration::from_secs(10));
        let locate = pb::LocateRequest { session: 1, inode: *inode, first_index: 0, count: 1 };
        assert_eq!(leader.call(1, &locate).unwrap().chunks[0].servers[0].server, first);

        pass_with(leader, &[1], Duration::from_secs(30));
        let row = leader.core.state().chunk(ChunkId::from_raw(*chunk)).unwrap();
        assert_eq!(row.layout.copies().unwrap().contains(&ServerId::from_raw(1)), first == 1);
    }
}

#[test]
fn dropped_copy_is_deleted_with_its_file() {
    let mut writer = Writer::new();
    writer.ask(pb::GrantWriteRequest { failed_servers: vec![1], ..Default::default() }).unwrap();
    let unlink = pb::UnlinkRequest { meta: writer.meta(), parent: 1, name: "f".into(), ..Default::default() };
    writer.leader.call(1, &unlink).unwrap();
    for server in [2, 1] {
        pass(&mut writer.leader, Duration::from_secs(2));
        assert_eq!(pushed::<pb::DeleteChunks>(&mut writer.leader).len(), 1, "server {server}");
        let report = pb::ChunkReportRequest { server, lost: vec![writer.chunk], ..Default::default() };
        writer.leader.call(100 + u64::from(server), &report).unwrap();
    }
}
