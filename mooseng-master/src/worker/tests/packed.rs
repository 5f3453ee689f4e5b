//! Tests of chunk reservations: their placement, and the copies that exist before a commit.

use mooseng_types::FsError;

use super::*;

const SETTLE: Duration = Duration::from_secs(5);

/// A leader with two chunkservers that have reported no copies, and a session.
struct Writer {
    leader: Leader,
    seq: u64,
}

impl Writer {
    fn of(mut leader: Leader) -> Self {
        assert_eq!(SERVERS.map(|number| leader.serve_chunks(number)), [1, 2]);
        assert_eq!(leader.open(1), 1);
        let mut writer = Self { leader, seq: 0 };
        writer.report(true, &[]);
        writer
    }

    fn meta(&mut self) -> Option<pb::RequestMeta> {
        self.seq += 1;
        Some(pb::RequestMeta { session: 1, seq: self.seq, acked_below: self.seq })
    }

    fn ask(&mut self, request: pb::ReserveChunksRequest) -> Result<pb::ReserveChunksReply, CallError> {
        let meta = self.meta();
        self.leader.call(1, &pb::ReserveChunksRequest { meta, ..request })
    }

    fn reserve(&mut self) -> Result<pb::ReserveChunksReply, CallError> {
        self.ask(pb::ReserveChunksRequest { count: 4, ..Default::default() })
    }

    /// Creates a file with this chunk.
    fn commit(&mut self, chunk: u64) -> pb::BatchAnswer {
        let (meta, name) = (self.meta(), chunk.to_string().into());
        let create = pb::CreateRequest { meta, parent: 1, name, kind: 8, ..Default::default() };
        let inode = self.leader.call(1, &create).unwrap().attr.unwrap().inode;
        let commit = pb::CommitPackedRequest { inode, chunk, length: 20_000 };
        let change = Some(pb::batch_change::Change::CommitPacked(commit));
        let change =
            pb::BatchChange { change, made_ns: Some(1), content_version: Some(0), ..Default::default() };
        let batch = pb::BatchRequest { meta: self.meta(), changes: vec![change] };
        self.leader.call(1, &batch).unwrap().answers.remove(0)
    }

    fn report(&mut self, full: bool, chunks: &[u64]) {
        for server in SERVERS.map(u32::from) {
            let copy = |&chunk| pb::CopyStatus { chunk, version: 1, ..Default::default() };
            let chunks = chunks.iter().map(copy).collect();
            let report = pb::ChunkReportRequest { server, full, last: full, chunks, ..Default::default() };
            self.leader.call(100 + u64::from(server), &report).unwrap();
        }
    }

    /// Lets time pass, and asserts that the leader finds nothing wrong and commands nothing.
    fn stays_quiet(&mut self, time: Duration) {
        for _ in 0..time.as_secs() {
            pass(&mut self.leader, Duration::from_secs(1));
            self.leader.call(1, &pb::ResumeSessionRequest { session: 1, ..Default::default() }).unwrap();
            assert!(health(&mut self.leader).1.iter().all(|count| *count == 0));
        }
        let kinds = [pb::CopyChunk::KIND, pb::DeleteChunks::KIND, pb::QuarantineChunks::KIND];
        assert!(self.leader.pushed.iter().all(|(_, frame)| !kinds.contains(&frame.header.kind)));
    }
}

fn is_refused<T>(reply: &Result<T, CallError>, error: FsError) -> bool {
    matches!(reply, Err(CallError::Refused(found)) if *found == error)
}

#[test]
fn reserved_copies_are_kept_before_and_after_their_commit() {
    let mut it = Writer::of(Leader::new());
    let reserved = it.reserve().unwrap();
    assert_eq!((reserved.count, reserved.version, reserved.servers.len()), (4, 1, 2));
    let [early, late, across] = [0, 1, 2].map(|at| reserved.first + at);
    it.report(false, &[early, across]);
    it.stays_quiet(SETTLE);
    assert_eq!([early, late].map(|chunk| it.commit(chunk).attr.unwrap().size), [20_000; 2]);
    it.stays_quiet(Duration::from_secs(1));
    it.report(false, &[late]);
    it.stays_quiet(SETTLE);
    assert_eq!(health(&mut it.leader).0, [(2, 2, 2)]);

    it.leader.core.flush(it.leader.now.mono);
    it.leader.pass(Duration::from_millis(100));
    it.leader = it.leader.restarted();
    it.leader.pass(Duration::from_secs(2));
    assert_eq!(SERVERS.map(|number| it.leader.serve_chunks(number)), [1, 2]);
    it.report(true, &[early, late, across]);
    pass(&mut it.leader, Duration::from_secs(1));
    it.stays_quiet(SETTLE);
    assert_eq!(it.commit(across).refusal, 0);
    it.stays_quiet(SETTLE);
    assert_eq!(health(&mut it.leader).0, [(2, 2, 3)]);
}

#[test]
fn copies_of_a_returned_reservation_are_removed() {
    let mut it = Writer::of(Leader::new());
    let first = it.reserve().unwrap().first;
    it.report(false, &[first, first + 1, first + 2]);
    it.commit(first);
    it.stays_quiet(SETTLE);
    let returned = vec![pb::ReturnedChunks { first, used: 2 }];
    let request = pb::ReserveChunksRequest { count: 1, class: 99, returned, ..Default::default() };
    assert!(is_refused(&it.ask(request), FsError::NoSpace));
    assert_eq!(it.commit(first + 1).refusal, FsError::LeaseLost.code());
    pass(&mut it.leader, SETTLE);
    let deleted = pushed::<pb::DeleteChunks>(&mut it.leader);
    assert!(deleted.len() >= 2 && deleted.iter().all(|(_, it)| it.chunks == [first + 1]), "{deleted:?}");
    assert_eq!(pushed::<pb::QuarantineChunks>(&mut it.leader).len(), 2, "the copies beyond `used`");
}

#[test]
fn reservation_has_fewer_copies_only_if_no_more_are_possible() {
    let mut it = Writer::of(Leader::new());
    let of_three = pb::ReserveChunksRequest { count: 1, class: 2, ..Default::default() };
    assert_eq!(it.ask(of_three).unwrap().servers.len(), 2);
    let avoiding = pb::ReserveChunksRequest { count: 1, failed_servers: vec![1], ..Default::default() };
    assert!(is_refused(&it.ask(avoiding.clone()), FsError::NoSpace));
    pass_with(&mut it.leader, &[1], SETTLE);
    assert!(is_refused(&it.reserve(), FsError::NoSpace));
    it.leader.serve_chunks(3);
    pass_with(&mut it.leader, &[1, 2, 3], Duration::from_secs(1));
    let servers = it.ask(avoiding).unwrap().servers;
    assert!(servers.len() == 2 && servers.iter().all(|it| it.server != 1), "{servers:?}");
}

#[test]
fn repeated_request_gets_the_same_reservation() {
    let mut it = Writer::of(Leader::new());
    let first = it.reserve().unwrap();
    it.seq -= 1;
    assert_eq!(it.reserve().unwrap(), first);
    assert_eq!(it.ask(pb::ReserveChunksRequest::default()).unwrap(), pb::ReserveChunksReply::default());
    for request in [
        pb::ReserveChunksRequest { count: 257, ..Default::default() },
        pb::ReserveChunksRequest { class: 1 << 16, ..Default::default() },
        pb::ReserveChunksRequest { returned: vec![Default::default(); 65], ..Default::default() },
    ] {
        assert!(matches!(it.ask(request), Err(CallError::Rejected { .. })));
    }
}

#[test]
fn reservations_need_their_format_version() {
    for (highest, is_packed) in [(FormatVersion::SECURITY, false), (FormatVersion::PACKED, true)] {
        let versions = FormatVersions::new(FormatVersion::FIRST, highest).unwrap();
        let mut it = Writer::of(Leader::bootstrapped_by(versions));
        let resume = pb::ResumeSessionRequest { session: 1, ..Default::default() };
        assert_eq!(it.leader.call(1, &resume).unwrap().packed, is_packed);
        assert_eq!(is_refused(&it.reserve(), FsError::NotSupported), !is_packed);
    }
}
