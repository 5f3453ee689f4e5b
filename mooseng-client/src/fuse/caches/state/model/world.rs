//! One file, its kernel cache, its mount, and the threads that use them. Each step of a thread is atomic.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use mooseng_types::{Attributes, FileKind, InodeId};

use super::cache::{Bytes, Cache, FOLIOS, Folio};
use super::{Call, Fault, Pace, Rule};
use crate::fuse::caches::state::table::Table;
use crate::fuse::caches::state::{AttrOutcome, FullDrop, Notice, ObjectState, ReadReply};

/// Time stands still, so every change counts as recent.
pub(super) const NOW: Duration = Duration::from_secs(10);
/// The id of the mount's thread that drops pages later.
const INVALIDATOR: u32 = 0;
const FILE: InodeId = InodeId::from_raw(7);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Step {
    Begin(Call),
    Kernel(KernelStep),
    Mount(MountStep),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum KernelStep {
    /// Asks for the attributes unless they are valid.
    Revalidate(AttrOutcome),
    ApplyAttributes(AttrOutcome),
    Pad(u64),
    Drop(usize),
    Notify(Notice),
    /// A failing store takes the folio, and leaves it without content.
    Store(usize),
    /// Takes the next folio of a read.
    Take(Range<u64>),
    /// Reads the length, and copies from the folio that was taken.
    Copy(Range<u64>),
    ApplyRead(Range<usize>, ReadReply),
    LockForWrite,
    EndWrite,
    CheckRead(Range<u64>, Fault),
    CheckLength,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum MountStep {
    Fetch,
    BeginSetattr,
    Plan(AttrOutcome),
    AwaitRaise,
    BeginRaise,
    Raised(u64),
    AwaitRaises,
    Record(AttrOutcome),
    Open,
    ChooseCaching,
    ReceiveRead(Range<usize>),
    AnswerRead(Range<usize>),
    Write,
    /// Drops the pages from an offset on.
    DropFrom(u64),
    EndFullDrop(FullDrop),
    Acknowledge,
}

/// Where a thread's request stands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Request {
    #[default]
    None,
    /// A read that the mount has yet to receive.
    Queued,
    /// A read from this offset that the mount has received.
    Reading(u64),
    /// A reply is being prepared or has been sent, and takes effect when the thread runs.
    Unapplied,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Thread {
    /// The id of the program's thread, which its read-ahead requests share.
    pub(super) id: u32,
    pub(super) steps: VecDeque<Step>,
    pub(super) is_read_ahead: bool,
    pub(super) request: Request,
    /// Whether the kernel will discard the length in the reply.
    pub(super) is_void: bool,
    /// The length and the version that the mount has fetched.
    pub(super) size: u64,
    pub(super) version: u64,
    pub(super) is_leased: bool,
    /// The data of the reply to a read.
    pub(super) reply: Vec<u8>,
    /// The folio that the thread has taken, and its content if it has been dropped since.
    pub(super) held: Option<(usize, Option<Bytes>)>,
    pub(super) bypasses_cache: bool,
    /// What the call has read so far.
    pub(super) read: Vec<u8>,
    /// The content that the call must read from; `None` if the call overlaps a change of the content.
    pub(super) expected: Option<Vec<u8>>,
}

impl Thread {
    /// Makes these the next steps.
    pub(super) fn then(&mut self, steps: impl IntoIterator<Item = Step>) {
        let later = std::mem::take(&mut self.steps);
        self.steps = steps.into_iter().chain(later).collect();
    }

    pub(super) fn attributes(&self) -> Attributes {
        let mut attr = Attributes::new(FILE, FileKind::File);
        attr.size = self.size;
        attr.content_version = self.version;
        attr
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) content: Vec<u8>,
    pub(super) version: u64,
    /// The changes of the content whose calls have not returned.
    pub(super) unfinished_changes: u32,
    pub(super) cache: Cache,
    pub(super) state: ObjectState,
    pub(super) has_kernel_lease: bool,
    /// The offset from which the mount drops the pages later.
    pub(super) later_drop: Option<u64>,
    pub(super) threads: Vec<Thread>,
    pub(super) page_size: u64,
    pace: Pace,
    pub(super) omitted: Option<Rule>,
    pub(super) fault: Option<Fault>,
}

impl World {
    /// A file that has been open for a while, without pages.
    pub(super) fn new(size: u64, page_size: u64, pace: Pace, omitted: Option<Rule>) -> Self {
        let attr = Thread { size, ..Thread::default() }.attributes();
        let mut state = Table::default().state(FILE, Duration::ZERO).clone();
        state.record_reply(&attr, AttrOutcome::MayDiscard, 0, Duration::ZERO, Duration::ZERO);
        state.add_handle();
        Self {
            content: vec![1; size as usize],
            version: 0,
            unfinished_changes: 0,
            cache: Cache { length: size, has_valid_attributes: true, folios: [Folio::Absent; FOLIOS] },
            state,
            has_kernel_lease: true,
            later_drop: None,
            threads: Vec::new(),
            page_size,
            pace,
            omitted,
            fault: None,
        }
    }

    pub(super) fn follows(&self, rule: Rule) -> bool {
        self.omitted != Some(rule)
    }

    pub(super) fn has_request(&self, matches: impl Fn(Request) -> bool) -> bool {
        self.threads.iter().any(|thread| matches(thread.request))
    }

    /// Returns the bytes of a range that the file has.
    pub(super) fn slice(content: &[u8], range: &Range<u64>) -> Vec<u8> {
        content.iter().copied().take(range.end as usize).skip(range.start as usize).collect()
    }

    /// Records a change of the content, which the reads in progress may or may not show.
    pub(super) fn begin_change(&mut self) {
        self.unfinished_changes += 1;
        for thread in &mut self.threads {
            thread.expected = None;
        }
    }

    /// Returns the worlds that can follow this one.
    pub(super) fn successors(&self) -> Vec<Self> {
        let mut worlds: Vec<Self> =
            (0..self.threads.len()).filter_map(|index| self.after_step(index)).collect();
        // A delayed drop may begin once no reply is unapplied and no earlier such drop is running. The first condition
        // is the model's only assumption about time: every thread applies its reply within `APPLY_TIME`.
        if let Some(from) = self.later_drop
            && !self.has_request(|request| request == Request::Unapplied)
            && self.threads.iter().all(|thread| thread.id != INVALIDATOR)
            && (self.pace == Pace::Any || self.threads.is_empty())
        {
            let mut world = self.clone();
            world.later_drop = None;
            world
                .threads
                .push(Thread { steps: [Step::Mount(MountStep::DropFrom(from))].into(), ..Thread::default() });
            worlds.push(world);
        }
        worlds
    }

    /// Returns `None` if the thread has to wait.
    fn after_step(&self, index: usize) -> Option<Self> {
        let mut world = self.clone();
        let mut thread = std::mem::take(&mut world.threads[index]);
        match thread.steps.pop_front()? {
            Step::Begin(call) => world.begin(&mut thread, call),
            Step::Kernel(step) => world.kernel_step(&mut thread, step)?,
            Step::Mount(step) => world.mount_step(&mut thread, index, step)?,
        }
        world.threads[index] = thread;
        world.threads.retain(|thread| !thread.steps.is_empty());
        Some(world)
    }

    fn begin(&mut self, thread: &mut Thread, call: Call) {
        use KernelStep::{ApplyAttributes, CheckLength, LockForWrite, Revalidate};
        use Step::{Kernel, Mount};

        match call {
            Call::Read(range) => self.begin_read(thread, range, Fault::WrongBytes),
            Call::ReadAgain(range) => self.begin_read(thread, range, Fault::StaysWrong),
            Call::Stat => thread.then([Kernel(Revalidate(AttrOutcome::MayDiscard)), Kernel(CheckLength)]),
            Call::Open => thread.then([
                Kernel(Revalidate(AttrOutcome::MayDiscard)),
                Mount(MountStep::Fetch),
                Mount(MountStep::Open),
            ]),
            Call::Touch => thread.then([
                Mount(MountStep::BeginSetattr),
                Mount(MountStep::Fetch),
                Mount(MountStep::Plan(AttrOutcome::Applies)),
                Mount(MountStep::Record(AttrOutcome::Applies)),
                Kernel(ApplyAttributes(AttrOutcome::Applies)),
            ]),
            Call::Truncate(size) => {
                self.begin_change();
                self.content.truncate(size as usize);
                thread.then([
                    Mount(MountStep::BeginSetattr),
                    Mount(MountStep::AwaitRaises),
                    Mount(MountStep::Fetch),
                    Mount(MountStep::Record(AttrOutcome::Applies)),
                    Kernel(ApplyAttributes(AttrOutcome::Applies)),
                    Mount(MountStep::Acknowledge),
                ]);
            }
            Call::Write => thread.then([Kernel(LockForWrite)]),
            Call::RemoteResize(size) => {
                self.begin_change();
                self.content.resize(size as usize, 1);
                self.version += 1;
                self.recall(thread, [Mount(MountStep::Acknowledge)]);
            }
            Call::RemoteTouch => self.recall(thread, []),
        }
    }

    fn begin_read(&self, thread: &mut Thread, range: Range<u64>, fault: Fault) {
        thread.expected = if self.unfinished_changes == 0 { Some(self.content.clone()) } else { None };
        let mut steps = Vec::new();
        if thread.bypasses_cache {
            thread.read = Self::slice(&self.content, &range);
        } else {
            if range.end > self.cache.length {
                steps.push(KernelStep::Revalidate(AttrOutcome::NeedsLength));
            }
            steps.push(KernelStep::Take(range.clone()));
        }
        steps.push(KernelStep::CheckRead(range, fault));
        thread.then(steps.into_iter().map(Step::Kernel));
    }
}
