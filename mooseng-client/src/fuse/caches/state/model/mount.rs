//! The mount's steps, in the order of `coherence.rs` and `invalidator.rs`. All decisions come from [`ObjectState`].
//!
//! [`ObjectState`]: crate::fuse::caches::state::ObjectState

use std::ops::Range;

use super::cache::bytes_of;
use super::world::{KernelStep, MountStep, NOW, Request, Step, Thread, World};
use super::{Rule, WRITTEN};
use crate::fuse::caches::state::{AttrOutcome, Notice, PageRead, ReadReply};
use crate::pure::file::Pages;

fn notify(notice: Notice) -> Step {
    Step::Kernel(KernelStep::Notify(notice))
}

impl World {
    /// Returns `None` if the thread has to wait. `place` is its place among the threads.
    pub(super) fn mount_step(&mut self, thread: &mut Thread, place: usize, step: MountStep) -> Option<()> {
        let size = self.content.len() as u64;
        match step {
            MountStep::Fetch => {
                thread.size = size;
                thread.version = self.version;
            }
            MountStep::BeginSetattr => {
                self.state.begin_setattr_reply(thread.id, NOW);
                thread.request = Request::Unapplied;
            }
            MountStep::Plan(reception) => self.plan(thread, reception),
            MountStep::AwaitRaise => {
                if self.follows(Rule::RaiseAwaitsReply) && self.state.raise_waits_until(thread.size).is_some()
                {
                    self.await_replies()?;
                }
            }
            MountStep::BeginRaise => {
                self.state.begin_raise(NOW);
                let length = thread.size.min(size);
                let [store, drop] = Notice::raise(length);
                thread.then([notify(store), Step::Mount(MountStep::Raised(length)), notify(drop)]);
            }
            MountStep::Raised(length) => self.state.end_raise(length),
            MountStep::AwaitRaises => {
                if self.follows(Rule::TruncationAwaitsRaise) && self.state.truncation_waits_until().is_some()
                {
                    return None;
                }
            }
            MountStep::Record(reception) => {
                self.state.record_reply(&thread.attributes(), reception, thread.id, NOW, NOW);
                thread.is_leased = thread.version == self.version && !self.state.length.is_too_long();
                self.has_kernel_lease |= thread.is_leased;
            }
            MountStep::Open => self.open(thread),
            MountStep::ChooseCaching => {
                let is_unsafe = self.state.length.may_exceed(thread.size) || self.state.is_growing(NOW);
                thread.bypasses_cache = is_unsafe && self.follows(Rule::OpenBypasses);
            }
            MountStep::ReceiveRead(folios) => {
                // The mount receives read-ahead requests in the order in which the kernel has queued them.
                let is_queued_ahead =
                    |other: &Thread| other.is_read_ahead && other.request == Request::Queued;
                if thread.is_read_ahead && self.threads[..place].iter().any(is_queued_ahead) {
                    return None;
                }
                let range = bytes_of(&folios);
                thread.reply = Self::slice(&self.content, &range);
                thread.request = Request::Reading(range.start);
            }
            MountStep::AnswerRead(folios) => self.answer_read(thread, folios)?,
            MountStep::Write => {
                self.begin_change();
                self.state.note_cached_write(WRITTEN, self.page_size);
                self.state.length.note_size(size);
                self.state.begin_write(WRITTEN.end);
                self.content[..WRITTEN.end as usize].fill(2);
                self.state.length.end_write(WRITTEN.end);
            }
            MountStep::DropFrom(from) => self.drop_from(thread, from)?,
            MountStep::EndFullDrop(drop) => self.state.end_full_drop(drop),
            MountStep::Acknowledge => self.unfinished_changes -= 1,
        }
        Some(())
    }

    /// Makes the mount's handling of a recall the thread's next steps, followed by `then`.
    pub(super) fn recall(&mut self, thread: &mut Thread, then: impl IntoIterator<Item = Step>) {
        self.state.note_change(NOW);
        let attributes = std::mem::take(&mut self.has_kernel_lease).then_some(notify(Notice::Attributes));
        thread.then(attributes.into_iter().chain([Step::Mount(MountStep::DropFrom(0))]).chain(then));
    }

    /// A wait for `APPLY_TIME` ends once no reply is unapplied.
    fn await_replies(&self) -> Option<()> {
        if self.has_request(|request| request == Request::Unapplied) { None } else { Some(()) }
    }

    fn plan(&mut self, thread: &mut Thread, reception: AttrOutcome) {
        if reception != AttrOutcome::Applies {
            self.state.note_request(thread.id);
        }
        self.state.length.note_size(thread.size);
        let Some(old_end) = self.state.plan_reply(&thread.attributes(), reception, NOW) else { return };
        if self.follows(Rule::RaiseBeforeReply) {
            let wait = (reception != AttrOutcome::Applies).then_some(Step::Mount(MountStep::AwaitRaise));
            let drop = notify(Notice::Pages(old_end..thread.size));
            thread.then(wait.into_iter().chain([drop, Step::Mount(MountStep::BeginRaise)]));
        }
    }

    fn open(&mut self, thread: &mut Thread) {
        self.state.note_request(thread.id);
        let pages = if thread.version == 0 { Pages::Right } else { Pages::Old };
        let opening = self.state.open(&thread.attributes(), pages, self.later_drop.is_some(), NOW);
        let mut steps = Vec::new();
        if opening.invalidates_attributes {
            steps.push(notify(Notice::Attributes));
        }
        if opening.needs_refresh {
            steps.push(Step::Mount(MountStep::DropFrom(0)));
            if self.state.needs_raise_at_open(thread.size) {
                steps.extend([MountStep::AwaitRaise, MountStep::BeginRaise].map(Step::Mount));
            }
        }
        steps.push(Step::Mount(MountStep::ChooseCaching));
        thread.then(steps);
    }

    fn answer_read(&mut self, thread: &mut Thread, folios: Range<usize>) -> Option<()> {
        let size = self.content.len() as u64;
        let returned = thread.reply.len() as u64;
        let read =
            PageRead { thread: thread.id, range: bytes_of(&folios), returned, page_size: self.page_size };
        let is_earlier = |request| matches!(request, Request::Reading(start) if start < read.range.start);
        if read.is_behind(size) && self.follows(Rule::ReadsInOrder) && self.has_request(is_earlier) {
            return None;
        }
        if read.is_behind(size)
            && self.follows(Rule::ReadAwaitsReply)
            && self.state.read_waits_until(read.range.start).is_some()
        {
            self.await_replies()?;
        }
        let mut reply = self.state.read(&read, size, NOW);
        if reply == ReadReply::Refusal && !self.follows(Rule::RefuseReadAhead) {
            reply = ReadReply::Data;
        }
        if reply == ReadReply::DataThenDropEnd && self.follows(Rule::DropEndLater) {
            self.later_drop = Some(size.min(self.later_drop.unwrap_or(u64::MAX)));
        }
        // The kernel applies the reply to read-ahead while the mount sends it.
        if !thread.is_read_ahead {
            thread.request = Request::Unapplied;
        }
        thread.then([Step::Kernel(KernelStep::ApplyRead(folios, reply))]);
        Some(())
    }

    fn drop_from(&mut self, thread: &mut Thread, from: u64) -> Option<()> {
        if self.has_request(|request| matches!(request, Request::Reading(_))) {
            return None;
        }
        if self.state.drop_waits_until().is_some() {
            self.await_replies()?;
        }
        if from > 0 {
            thread.then([notify(Notice::Pages(from..u64::MAX))]);
        } else if let Some(drop) = self.state.begin_full_drop() {
            thread.then([notify(Notice::ALL_PAGES), Step::Mount(MountStep::EndFullDrop(drop))]);
        }
        self.state.note_change(NOW);
        Some(())
    }
}
