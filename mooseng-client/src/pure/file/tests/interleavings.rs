//! Runs a stream beside its flushes, recalls and snapshots, while requests and replies are delayed or fail.

use std::sync::LazyLock;
use std::time::Duration;

use mooseng_types::ChunkCause;
use proptest::prelude::*;

use super::*;
use crate::pure::chunk::Fault;

/// What the program writes at once. It leaves an incomplete piece at either end.
const RECORD: usize = 3 * MIB + 1;
const RECORDS: usize = 5;
const TICK: Duration = Duration::from_millis(20);
/// The threads that send full pieces after a write.
const SENDERS: usize = 3;

static DATA: LazyLock<Vec<u8>> = LazyLock::new(|| pattern(RECORDS * RECORD, 1));

/// What begins in a tick.
#[derive(Debug, Clone, Copy)]
enum Start {
    Write,
    Fsync,
    Close,
    MakeSpace,
    Expire,
    Recall(u32),
    Snapshot,
    Nothing,
}

/// What happens to a request.
#[derive(Debug, Clone, Copy)]
struct Fate {
    request_ticks: u32,
    reply_ticks: u32,
    /// Only for a request to a chain.
    fault: Option<ChunkCause>,
}

fn starts() -> impl Strategy<Value = Vec<Start>> {
    let start = prop_oneof![
        4 => Just(Start::Write),
        2 => Just(Start::Fsync),
        1 => Just(Start::Close),
        1 => Just(Start::MakeSpace),
        1 => Just(Start::Expire),
        8 => (0..2u32).prop_map(Start::Recall),
        2 => Just(Start::Snapshot),
        150 => Just(Start::Nothing),
    ];
    prop::collection::vec(start, 300)
}

fn fates() -> impl Strategy<Value = Vec<Fate>> {
    let ticks = || prop_oneof![5 => 0..2u32, 1 => 0..30u32];
    let fault = prop_oneof![
        16 => Just(None),
        3 => Just(Some(ChunkCause::TokenExpired)),
        1 => Just(Some(ChunkCause::Unreachable)),
    ];
    let fate = |(request_ticks, reply_ticks, fault)| Fate { request_ticks, reply_ticks, fault };
    prop::collection::vec((ticks(), ticks(), fault).prop_map(fate), 100)
}

/// Where an operation's request is.
enum Stage {
    Idle,
    Sent(Action, Fate),
    Answered(Event),
}

struct Running {
    operation: Box<dyn Operation<Output = ()>>,
    stage: Stage,
    due: Duration,
}

struct Stream {
    cluster: Cluster,
    file: File,
    offset: usize,
    written: usize,
    running: Vec<Running>,
    fates: Vec<Fate>,
}

impl Stream {
    fn begin(&mut self, operation: impl Operation<Output = ()> + 'static) {
        self.running.push(Running {
            operation: Box::new(operation),
            stage: Stage::Idle,
            due: Duration::ZERO,
        });
    }

    fn start(&mut self, start: Start) {
        let now = self.cluster.now;
        match start {
            Start::Write if self.written < DATA.len() => {
                let offset = (self.offset + self.written) as u64;
                self.cluster.write(&mut self.file, offset, &DATA[self.written..self.written + RECORD]);
                self.file.mark_dirty(offset, RECORD as u64, now);
                self.written += RECORD;
                self.begin(SendFull);
            }
            Start::Fsync => self.begin(Flush::new(&self.file, true, now)),
            Start::Close => self.begin(Flush::new(&self.file, false, now)),
            Start::MakeSpace => self.begin(Flush::only_send(&self.file, now)),
            Start::Expire => {
                if let Some(write_back) = WriteBack::of_expired(&mut self.file, Duration::ZERO, now) {
                    self.begin(write_back);
                }
            }
            Start::Recall(index) => {
                let index = ChunkIndex::from_raw(index);
                if let Some(release) = LeaseRelease::recalled(&mut self.file, index, now) {
                    self.begin(release);
                }
            }
            Start::Snapshot => self.cluster.try_snapshot(),
            Start::Write | Start::Nothing => {}
        }
    }

    fn tick(&mut self) {
        self.cluster.now += TICK;
        for mut running in std::mem::take(&mut self.running) {
            if self.cluster.now < running.due || self.advance(&mut running) {
                self.running.push(running);
            }
        }
    }

    /// Returns whether the operation goes on.
    fn advance(&mut self, running: &mut Running) -> bool {
        let now = self.cluster.now;
        match std::mem::replace(&mut running.stage, Stage::Idle) {
            Stage::Idle => {}
            Stage::Sent(action, fate) => {
                running.stage = Stage::Answered(self.perform(action, fate.fault));
                running.due = now + TICK * fate.reply_ticks;
                return true;
            }
            Stage::Answered(event) => self.cluster.apply(&mut self.file, event),
        }
        match running.operation.next(&mut self.file, now) {
            Step::Do(action) => {
                let fate = self.fates.pop().unwrap_or(Fate { request_ticks: 0, reply_ticks: 0, fault: None });
                running.stage = Stage::Sent(action, fate);
                running.due = now + TICK * fate.request_ticks;
                true
            }
            Step::Wait(_) => true,
            Step::Done(result) => {
                // An operation that hangs fails at its time limit.
                result.unwrap();
                running.operation.abandon(&mut self.file);
                false
            }
        }
    }

    fn perform(&mut self, action: Action, fault: Option<ChunkCause>) -> Event {
        let Some(cause) = fault else { return self.cluster.execute(1, action) };
        let failure = Err(Fault { server: None, cause });
        match action {
            Action::Write(job) => Event::Wrote(job, failure),
            Action::Sync(job) | Action::Adopt(job) => Event::Synced(job, failure),
            Action::Prepare(key, grant, _) => Event::Prepared(key, grant, failure),
            other => self.cluster.execute(1, other),
        }
    }

    /// Returns the first MiB of the stream's committed part that another client reads wrongly.
    fn first_wrong_mib(&mut self) -> Option<usize> {
        let mut other = file();
        self.cluster.open(&mut other);
        let read = self.cluster.read(2, &mut other, self.offset as u64, DATA.len() as u64).unwrap();
        read.chunks(MIB).zip(DATA.chunks(MIB)).position(|(got, wanted)| *got != wanted[..got.len()])
    }
}

fn check(offset: usize, starts: &[Start], fates: Vec<Fate>) -> Result<(), TestCaseError> {
    let mut cluster = Cluster::new(3);
    cluster.copies = 1;
    let mut stream = Stream { cluster, file: file(), offset, written: 0, running: Vec::new(), fates };
    stream.cluster.open(&mut stream.file);
    let mut checked_size = 0;
    for start in starts {
        stream.start(*start);
        for _ in 0..SENDERS {
            stream.begin(SendFull);
        }
        stream.tick();
        // The recall of a chunk does not wait for earlier ones (docs/design/races.md).
        if stream.cluster.size > checked_size && offset == 0 {
            checked_size = stream.cluster.size;
            prop_assert_eq!(stream.first_wrong_mib(), None, "at a length of {}", checked_size);
        }
    }
    while !stream.running.is_empty() {
        stream.tick();
    }
    fsync(&mut stream.cluster, 1, &mut stream.file).unwrap();
    prop_assert!(!stream.file.has_unreported_losses());
    prop_assert!(stream.written == 0 || stream.cluster.size == (offset + stream.written) as u64);
    prop_assert_eq!(stream.first_wrong_mib(), None);
    Ok(())
}

/// A failure is not shrunk, because that takes minutes.
fn config(share_of_cases: u32) -> ProptestConfig {
    let default = ProptestConfig::default();
    ProptestConfig { cases: default.cases.div_ceil(share_of_cases), max_shrink_iters: 0, ..default }
}

proptest! {
    #![proptest_config(config(1))]

    #[test]
    fn stream_within_a_chunk_is_never_committed_with_a_gap(starts in starts(), fates in fates()) {
        check(0, &starts, fates)?;
    }
}

proptest! {
    // The model copies a whole chunk for each sync.
    #![proptest_config(config(8))]

    #[test]
    fn stream_across_chunks_is_stored_whole(starts in starts(), fates in fates()) {
        check(CHUNK_SIZE as usize - 5 * MIB, &starts, fates)?;
    }
}
