//! The kernel's steps.
//!
//! A folio is the unit that the kernel reads and locks. A thread's request is *void* if the kernel will discard the
//! length in its reply.

use std::ops::Range;

use super::cache::{FOLIO, FOLIOS, Folio, bytes_of, index_of, indexes};
use super::world::{KernelStep, MountStep, Request, Step, Thread, World};
use super::{Fault, WRITTEN};
use crate::fuse::caches::state::{AttrOutcome, Notice, ReadReply};

fn drops(folios: Range<usize>) -> impl Iterator<Item = Step> {
    folios.map(|index| Step::Kernel(KernelStep::Drop(index)))
}

fn read_request(folios: Range<usize>) -> [Step; 2] {
    [Step::Mount(MountStep::ReceiveRead(folios.clone())), Step::Mount(MountStep::AnswerRead(folios))]
}

impl World {
    /// Returns `None` if the thread has to wait.
    pub(super) fn kernel_step(&mut self, thread: &mut Thread, step: KernelStep) -> Option<()> {
        match step {
            KernelStep::Revalidate(reception) => self.revalidate(thread, reception),
            KernelStep::ApplyAttributes(reception) => self.apply_attributes(thread, reception),
            KernelStep::Pad(end) => {
                self.await_folio(index_of(end))?;
                self.cache.pad(end);
            }
            KernelStep::Drop(index) => self.drop_folio(index)?,
            KernelStep::Notify(notice) => self.notify(thread, notice),
            KernelStep::Store(index) => {
                self.await_folio(index)?;
                if self.cache.folios[index] == Folio::Absent {
                    self.cache.folios[index] = Folio::Unfilled;
                }
            }
            KernelStep::Take(range) => self.take(thread, range)?,
            KernelStep::Copy(range) => self.copy(thread, range),
            KernelStep::ApplyRead(folios, reply) => self.apply_read(thread, folios, reply),
            KernelStep::LockForWrite => {
                // The worst case is a folio that is not cached.
                self.drop_folio(0)?;
                self.cache.folios[0] = Folio::Locked;
                thread.then([Step::Mount(MountStep::Write), Step::Kernel(KernelStep::EndWrite)]);
            }
            KernelStep::EndWrite => {
                self.cache.folios[0] = Folio::Unfilled;
                self.cache.length = self.cache.length.max(WRITTEN.end);
                self.invalidate_attributes();
                self.unfinished_changes -= 1;
            }
            KernelStep::CheckRead(range, fault) => {
                let read = std::mem::take(&mut thread.read);
                if thread.expected.take().is_some_and(|content| read != Self::slice(&content, &range)) {
                    self.fault = Some(fault);
                }
                if read.contains(&0) {
                    self.fault.get_or_insert(Fault::ZerosDuringChange);
                }
            }
            KernelStep::CheckLength => {
                if self.cache.length < thread.size.min(self.content.len() as u64) {
                    self.fault = Some(Fault::UnmappableLength);
                }
            }
        }
        Some(())
    }

    fn await_folio(&self, index: usize) -> Option<()> {
        if self.cache.is_locked(index) { None } else { Some(()) }
    }

    /// Makes the kernel discard the lengths in the replies to all requests so far.
    fn void_requests(&mut self) {
        for thread in &mut self.threads {
            thread.is_void = true;
        }
    }

    fn invalidate_attributes(&mut self) {
        self.void_requests();
        self.cache.has_valid_attributes = false;
    }

    fn revalidate(&self, thread: &mut Thread, reception: AttrOutcome) {
        thread.size = self.cache.length;
        if self.cache.has_valid_attributes {
            return;
        }
        thread.is_void = false;
        let handler = [MountStep::Fetch, MountStep::Plan(reception), MountStep::Record(reception)];
        thread.then(
            handler
                .map(Step::Mount)
                .into_iter()
                .chain([Step::Kernel(KernelStep::ApplyAttributes(reception))]),
        );
    }

    fn apply_attributes(&mut self, thread: &mut Thread, reception: AttrOutcome) {
        let is_applied = reception == AttrOutcome::Applies || !thread.is_void;
        if is_applied {
            self.void_requests();
            self.cache.has_valid_attributes = thread.is_leased && !thread.is_void;
        }
        if is_applied && self.cache.length != thread.size {
            self.cache.length = thread.size;
            thread.then([Step::Kernel(KernelStep::Pad(thread.size))].into_iter().chain(drops(0..FOLIOS)));
        }
        thread.request = Request::None;
        thread.is_void = true;
    }

    fn drop_folio(&mut self, index: usize) -> Option<()> {
        self.await_folio(index)?;
        if let Folio::Filled(bytes) = std::mem::replace(&mut self.cache.folios[index], Folio::Absent) {
            for thread in self.threads.iter_mut().filter(|thread| thread.held == Some((index, None))) {
                thread.held = Some((index, Some(bytes)));
            }
        }
        Some(())
    }

    fn notify(&mut self, thread: &mut Thread, notice: Notice) {
        match notice {
            Notice::Attributes => {}
            Notice::Pages(range) => thread.then(drops(indexes(&range))),
            Notice::Length(length) => {
                thread.then([Step::Kernel(KernelStep::Store(index_of(length - 1)))]);
                if length <= self.cache.length {
                    return;
                }
                self.cache.length = length;
            }
        }
        self.invalidate_attributes();
        // The mount sends it while this thread's own request waits.
        thread.is_void = true;
    }

    /// Takes the first folio of a range for a read, and requests it if it has no content. Returns `None` if the thread
    /// has to wait.
    fn take(&mut self, thread: &mut Thread, range: Range<u64>) -> Option<()> {
        if range.start >= range.end.min(self.cache.length) {
            return Some(());
        }
        let index = index_of(range.start);
        let is_first_absent = self.cache.folios[index] == Folio::Absent;
        let is_next_absent = index + 1 < FOLIOS && self.cache.folios[index + 1] == Folio::Absent;
        // The kernel may read the next folios ahead before it reads an unfilled one.
        if is_first_absent || (self.cache.folios[index] == Folio::Unfilled && is_next_absent) {
            for folios in self.cache.read_ahead(index) {
                let steps = read_request(folios).into();
                let request = Request::Queued;
                self.threads.push(Thread {
                    id: thread.id,
                    steps,
                    is_read_ahead: true,
                    request,
                    ..Thread::default()
                });
            }
        }
        match self.cache.folios[index] {
            // A step that waits is discarded with its effects. One that has just started read-ahead must therefore
            // succeed, and waits in its repetition.
            Folio::Absent | Folio::Locked if !is_first_absent => return None,
            Folio::Absent | Folio::Locked => thread.then([Step::Kernel(KernelStep::Take(range))]),
            Folio::Unfilled => {
                self.cache.folios[index] = Folio::Locked;
                thread.is_void = false;
                thread.request = Request::Queued;
                thread.then(
                    read_request(index..index + 1).into_iter().chain([Step::Kernel(KernelStep::Copy(range))]),
                );
            }
            Folio::Filled(_) => {
                thread.held = Some((index, None));
                thread.then([Step::Kernel(KernelStep::Copy(range))]);
            }
        }
        Some(())
    }

    fn copy(&self, thread: &mut Thread, range: Range<u64>) {
        let bytes = match thread.held.take() {
            Some((_, Some(bytes))) => bytes,
            Some((index, None)) => {
                let Folio::Filled(bytes) = self.cache.folios[index] else {
                    panic!("a held folio has no content")
                };
                bytes
            }
            // The read has failed.
            None => return,
        };
        let folio_end = (range.start / FOLIO + 1) * FOLIO;
        let end = folio_end.min(range.end).min(self.cache.length);
        thread.read.extend((range.start..end).map(|offset| bytes[(offset % FOLIO) as usize]));
        if end == folio_end {
            thread.then([Step::Kernel(KernelStep::Take(end..range.end))]);
        }
    }

    fn apply_read(&mut self, thread: &mut Thread, folios: Range<usize>, reply: ReadReply) {
        let data = std::mem::take(&mut thread.reply);
        thread.request = Request::None;
        if reply == ReadReply::Refusal {
            self.cache.folios[folios].fill(Folio::Unfilled);
            if !thread.is_read_ahead {
                self.fault = Some(Fault::Error);
            }
            return;
        }
        let range = bytes_of(&folios);
        let end = range.start + data.len() as u64;
        // A short read lowers the kernel's length, unless its request is void.
        if end < range.end.min(self.cache.length) && !thread.is_void {
            self.cache.length = end;
            self.void_requests();
        }
        thread.is_void = true;
        thread.held = Some((folios.start, None));
        self.cache.fill(folios, &data);
    }
}
