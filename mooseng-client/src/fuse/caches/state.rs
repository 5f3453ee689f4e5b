//! What the kernel may have cached of one object, and what the mount must do about it. Pure.
//!
//! Each method is an event or a question. The rule numbers are those of docs/design/kernel-cache.md.

pub(crate) mod bypass;
mod length;
#[cfg(test)]
mod model;
mod sent;
pub(crate) mod table;
mod unfilled;

use std::ops::Range;
use std::time::Duration;

use mooseng_types::Attributes;

use self::length::Length;
use self::sent::Sent;
use self::unfilled::Unfilled;
use crate::pure::file::Pages;
use crate::runtime::stale_pages::APPLY_TIME;

/// A file counts as just changed for this long.
pub(crate) const JUST_CHANGED: Duration = Duration::from_secs(1);

/// A notification to the kernel. Each makes it discard the attributes and lengths in earlier requests' replies.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Notice {
    /// Invalidates the attributes. It never waits.
    Attributes,
    /// Also drops the pages in a range. It waits for those that are being read or written.
    Pages(Range<u64>),
    /// Raises the length.
    Length(u64),
}

impl Notice {
    pub(crate) const ALL_PAGES: Self = Self::Pages(0..u64::MAX);

    /// Returns the notices that raise the length, once the old last page is gone.
    pub(crate) fn raise(length: u64) -> [Self; 2] {
        // The first leaves an empty page. Its reader would hold on to it, and see zeros if the file grew again.
        [Self::Length(length), Self::Pages(length.saturating_sub(1)..length)]
    }
}

/// What the kernel does with the attributes in a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum AttrOutcome {
    /// It discards them after a notice or a write since the request. It may check permissions against them.
    MayDiscard,
    /// The same, for a caller that needs the length and not new permissions.
    NeedsLength,
    /// It applies them in any case, as for `SETATTR`.
    Applies,
}

/// What an open needs before its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Opening {
    /// The kernel may have cached other attributes.
    pub(crate) invalidates_attributes: bool,
    /// The old pages must be gone, and the length raised.
    pub(crate) needs_refresh: bool,
}

/// A read into the page cache.
#[derive(Debug, Clone)]
pub(crate) struct PageRead {
    pub(crate) thread: u32,
    pub(crate) range: Range<u64>,
    /// The bytes of the range that the file had.
    pub(crate) returned: u64,
    pub(crate) page_size: u64,
}

impl PageRead {
    /// Whether it starts behind the end of a file. The kernel would take that start for the length, and ignore the read of
    /// the true end. Such a read is therefore answered after those before it, or refused.
    pub(crate) fn is_behind(&self, size: u64) -> bool {
        self.returned == 0 && self.range.start > size
    }
}

/// The reply to a read into the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ReadReply {
    Data,
    /// The kernel may ignore the lower length and keep the padding, so the pages from the end on are dropped later.
    DataThenDropEnd,
    /// An error, which the kernel hides. It reads the pages again if a program needs them.
    Refusal,
}

/// A reply that takes effect only when its caller runs. The kernel does not say when that is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Unapplied {
    thread: u32,
    until: Duration,
    /// The length that it gives the kernel. No greater one may overtake it.
    length: u64,
}

impl Unapplied {
    fn new(thread: u32, length: u64, now: Duration) -> Self {
        Self { thread, until: now + APPLY_TIME, length }
    }

    /// Returns until when the kernel must not get this length.
    fn holds_up(self, length: u64) -> Option<Duration> {
        if length > self.length { Some(self.until) } else { None }
    }
}

/// The drop of all pages of a file, from its start to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct FullDrop(u32);

/// The state of one object in the kernel's cache.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ObjectState {
    pub(crate) sent: Sent,
    pub(crate) length: Length,
    unfilled: Unfilled,
    /// Whether the kernel may have got pages, or attributes that it caches, since all pages were last dropped.
    needs_notice: bool,
    /// The bytes that a read has put in the last page past the kernel's length.
    past_end: Option<Range<u64>>,
    /// Such bytes that a truncation has made the kernel zero, until it has dropped their page.
    zeroed: Option<Range<u64>>,
    handles: u32,
    /// Until this time, an open may arrive whose attributes the kernel has discarded.
    suspect_until: Duration,
    /// The last two times at which another client had extended the file.
    grown_at: [Option<Duration>; 2],
    unapplied_attributes: Option<Unapplied>,
    unapplied_read: Option<Unapplied>,
    /// The raises in progress, and until when a truncation waits for them.
    raises: u32,
    raises_until: Duration,
}

impl ObjectState {
    fn new(sent: Sent, length: Length) -> Self {
        Self {
            sent,
            length,
            unfilled: Unfilled::default(),
            needs_notice: true,
            past_end: None,
            zeroed: None,
            handles: 0,
            suspect_until: Duration::ZERO,
            grown_at: [None; 2],
            unapplied_attributes: None,
            unapplied_read: None,
            raises: 0,
            raises_until: Duration::ZERO,
        }
    }

    /// Rule 1: decides what an open with these attributes needs. `is_dropping` tells whether old pages have yet to go.
    pub(crate) fn open(
        &mut self,
        attr: &Attributes,
        pages: Pages,
        is_dropping: bool,
        now: Duration,
    ) -> Opening {
        let has_grown = self.note_growth(attr.size, now);
        let may_be_shorter = pages != Pages::Right && self.length.old_end(attr.size).is_some();
        let is_outdated = self.sent.may_differ(attr, now);
        let is_suspect = is_dropping || now <= self.suspect_until;
        // With the right pages, only local programs have changed the file, and the kernel has followed them.
        let is_changed = pages == Pages::Old || (is_outdated && pages != Pages::Right);
        if is_changed {
            // This open drops the pages, but another may arrive before that is done.
            self.note_change(now);
        }
        if !is_suspect && !is_outdated {
            self.length.confirm(attr.size);
        } else {
            self.length.open_unconfirmed(attr.size);
        }
        Opening {
            invalidates_attributes: is_outdated,
            needs_refresh: is_suspect || is_changed || has_grown || may_be_shorter,
        }
    }

    /// Rule 1: whether a refresh must raise the length. After a truncation, its notices could only make the kernel miss the
    /// lower one.
    pub(crate) fn needs_raise_at_open(&self, size: u64) -> bool {
        self.length.old_end(size).is_some() || !self.length.was_greater_than(size)
    }

    /// Rule 1: whether another client keeps extending the file. The kernel takes a page before it reads the length, so no
    /// order of notices is then safe.
    pub(crate) fn is_growing(&self, now: Duration) -> bool {
        self.grown_at[0].is_some_and(|at| now < at + JUST_CHANGED)
    }

    pub(crate) fn add_handle(&mut self) {
        self.handles += 1;
    }

    /// Adds a handle of an earlier process, which may have left the kernel with any length.
    pub(crate) fn inherit_handle(&mut self) {
        self.add_handle();
        self.length = Length::INHERITED;
    }

    pub(crate) fn remove_handle(&mut self) {
        self.handles = self.handles.saturating_sub(1);
    }

    pub(crate) fn is_open(&self) -> bool {
        self.handles > 0
    }

    /// Rule 2: records that the kernel's cache is being invalidated after another client's change.
    pub(crate) fn note_change(&mut self, now: Duration) {
        self.suspect_until = now + JUST_CHANGED;
    }

    /// Rule 2: begins to drop all pages. Returns `None` if there are none, and a notice could only make the kernel miss a
    /// lower length.
    pub(crate) fn begin_full_drop(&mut self) -> Option<FullDrop> {
        self.past_end = None;
        let needs_notice = std::mem::take(&mut self.needs_notice);
        if !needs_notice && self.length.is_too_long() {
            return None;
        }
        Some(FullDrop(self.unfilled.additions()))
    }

    pub(crate) fn end_full_drop(&mut self, drop: FullDrop) {
        self.unfilled.clear_unless_added_since(drop.0);
    }

    /// Rule 3: returns where the kernel's pages may end, if its length must be raised before it gets these attributes.
    pub(crate) fn plan_reply(
        &mut self,
        attr: &Attributes,
        reception: AttrOutcome,
        now: Duration,
    ) -> Option<u64> {
        self.note_growth(attr.size, now);
        if self.sends_permissions_first(attr, reception) {
            return None;
        }
        self.length.old_end(attr.size)
    }

    /// A raise would make the kernel discard the reply, and check the caller against the old mode.
    fn sends_permissions_first(&self, attr: &Attributes, reception: AttrOutcome) -> bool {
        reception == AttrOutcome::MayDiscard && self.sent.former_access(attr).is_some()
    }

    /// Records the attributes that are about to be sent to a thread, which the kernel caches until `until` without a lease.
    pub(crate) fn record_reply(
        &mut self,
        attr: &Attributes,
        reception: AttrOutcome,
        thread: u32,
        now: Duration,
        until: Duration,
    ) {
        if self.is_open() && self.sends_permissions_first(attr, reception) {
            self.unapplied_attributes = Some(Unapplied::new(thread, 0, now));
        }
        self.sent.record(attr, reception, until);
        self.length.send(attr.size);
        if reception == AttrOutcome::Applies {
            self.length.set(attr.size);
            self.unapplied_attributes = Some(Unapplied::new(thread, attr.size, now));
        }
    }

    /// Rule 5: records that the length for the reply to a thread's `SETATTR` is about to be chosen.
    pub(crate) fn begin_setattr_reply(&mut self, thread: u32, now: Duration) {
        self.unapplied_attributes = Some(Unapplied::new(thread, 0, now));
    }

    /// Rule 5: records a thread's request, which shows that it has applied its earlier replies. Thread 0 stands for many.
    pub(crate) fn note_request(&mut self, thread: u32) {
        let is_applied = |reply: &mut Unapplied| thread != 0 && reply.thread == thread;
        self.unapplied_attributes.take_if(is_applied);
        self.unapplied_read.take_if(is_applied);
    }

    /// Rule 5: returns until when a raise to this length must wait. The late reply to a `SETATTR` would undo it, and pad
    /// a page that is being read.
    pub(crate) fn raise_waits_until(&self, length: u64) -> Option<Duration> {
        self.unapplied_attributes?.holds_up(length)
    }

    /// Rule 5: records that a raise is about to choose its length.
    pub(crate) fn begin_raise(&mut self, now: Duration) {
        self.raises += 1;
        self.raises_until = now + APPLY_TIME;
    }

    pub(crate) fn end_raise(&mut self, length: u64) {
        self.raises = self.raises.saturating_sub(1);
        self.length.raised(length);
    }

    /// Rule 5: returns until when the reply to a truncation must wait. A raise to the former length would undo it.
    pub(crate) fn truncation_waits_until(&self) -> Option<Duration> {
        if self.raises > 0 { Some(self.raises_until) } else { None }
    }

    /// Rule 5: returns until when a drop must wait, which would make the kernel ignore a lower length.
    pub(crate) fn drop_waits_until(&self) -> Option<Duration> {
        self.unapplied_read.map(|reply| reply.until)
    }

    /// Rule 5: the same for a read behind the end that starts at this offset.
    pub(crate) fn read_waits_until(&self, start: u64) -> Option<Duration> {
        self.unapplied_read?.holds_up(start)
    }

    /// Rule 4: chooses the reply to a read from a file of this size.
    pub(crate) fn read(&mut self, read: &PageRead, size: u64, now: Duration) -> ReadReply {
        self.needs_notice = true;
        self.length.note_size(size);
        let end = read.range.start + read.returned;
        self.take_zeroed(&read.range);
        if let Some(old_end) = self.length.old_end(end)
            && old_end > read.range.start
        {
            self.past_end = Some(old_end..end);
        }
        if end == read.range.end {
            return ReadReply::Data;
        }
        if read.is_behind(size) && self.may_refuse(read) {
            self.unfilled.add_refusal(read.range.clone());
            return ReadReply::Refusal;
        }
        if !self.length.end_read(end, size) {
            return ReadReply::Data;
        }
        if self.unfilled.overlaps(&read.range) {
            self.unapplied_read = Some(Unapplied::new(read.thread, end, now));
        }
        ReadReply::DataThenDropEnd
    }

    fn may_refuse(&self, read: &PageRead) -> bool {
        // Such a single page is synchronous only if the kernel has skipped read-ahead. An error then beats zeros.
        let accompanies_end = self.length.is_too_long() && self.unfilled.may_accompany_written(&read.range);
        accompanies_end || self.is_read_ahead(&read.range, read.page_size)
    }

    /// Whether the kernel hides an error of this read.
    pub(crate) fn is_read_ahead(&self, range: &Range<u64>, page_size: u64) -> bool {
        self.unfilled.is_read_ahead(range, page_size)
    }

    /// Records that the kernel has copied a program's write into its pages.
    pub(crate) fn note_cached_write(&mut self, range: Range<u64>, page_size: u64) {
        self.needs_notice = true;
        self.unfilled.add_write(range, page_size);
    }

    /// Records that the kernel may keep something that no read has fetched: a page that it writes back, which a program may
    /// dirty again, or the attributes that come with a name.
    pub(crate) fn note_cached(&mut self) {
        self.needs_notice = true;
    }

    /// Returns the cached bytes to drop before the reply to a call that extends the file from `start` on. The kernel zeroes
    /// its last page up to there, although that may hold another client's append. A mapping would write the zeros back.
    pub(crate) fn take_bytes_in_gap(&mut self, start: u64) -> Option<Range<u64>> {
        let end = self.past_end.as_ref()?.end;
        self.length.old_end(start.min(end))?;
        self.past_end.take()
    }

    /// Records a truncation to this size. It can extend the kernel's file too, but no page can be dropped before its reply.
    pub(crate) fn note_truncation(&mut self, size: u64) {
        self.zeroed = self.take_bytes_in_gap(size);
        self.past_end = None;
    }

    /// Returns the bytes that the write-back of a range must leave out, because only the kernel has zeroed them.
    pub(crate) fn take_zeroed(&mut self, range: &Range<u64>) -> Option<Range<u64>> {
        self.zeroed.take_if(|zeroed| range.contains(&zeroed.start))
    }

    /// Records the start of a call that extends the kernel's file to at least `end`. Returns whether it may do so.
    pub(crate) fn begin_write(&mut self, end: u64) -> bool {
        // The call has the kernel's lock on the file, which a `SETATTR` keeps until its reply is applied.
        self.unapplied_attributes = None;
        self.length.begin_write(end);
        self.sent.size().is_none_or(|size| size < end)
    }

    /// Records that another client has extended the file, if so, and returns whether it has.
    fn note_growth(&mut self, size: u64, now: Duration) -> bool {
        let was_shorter = self.sent.size().is_some_and(|sent| sent < size);
        let has_grown = was_shorter && self.length.old_end(size).is_some();
        if has_grown {
            self.grown_at = [self.grown_at[1], Some(now)];
        }
        has_grown
    }
}

#[cfg(test)]
mod tests;
