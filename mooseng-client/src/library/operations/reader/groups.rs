//! Reads small files in groups: one request locates them, and one to each chunkserver reads them. Whatever a group does
//! not bring in time is read in the ordinary way, which also handles all faults.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attributes, InodeId};

use super::{READ_AHEAD_TIMEOUT, Reader};
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::pure::cache::inline::{Content, Contents};
use crate::pure::cache::neighbours::Known;
use crate::pure::file::read::group::{Member, by_server};

/// How much longer than for a single read a program waits for a group.
const GROUP_WAIT: Duration = Duration::from_millis(50);

/// Files that readers wait for until this is dropped.
struct Fetch {
    reader: Arc<Reader>,
    files: Vec<InodeId>,
}

impl Drop for Fetch {
    fn drop(&mut self) {
        let mut contents = self.reader.masters.contents.lock();
        for file in &self.files {
            contents.end_fetch(*file);
        }
        drop(contents);
        self.reader.group_fetched.notify_all();
    }
}

impl Reader {
    /// Returns a range of a clean small file, if a group brings it.
    pub(super) fn read_grouped(self: &Arc<Self>, attr: &Attributes, range: Range<u64>) -> Option<Bytes> {
        let now = self.clock.monotonic();
        if range.start == 0 {
            let until = now + GROUP_WAIT + 2 * self.chunks.hedging().delay();
            let group = self.masters.contents.lock().begin_group(attr.inode, until);
            if let Some(group) = group {
                let fetch = Fetch { reader: Arc::clone(self), files: group.files };
                // If the queue is full, `fetch` is dropped, so no reader waits for it.
                self.fetchers.workers.try_submit(move || fetch.run(group.goal));
            }
        }
        let mut contents = self.masters.contents.lock();
        while let Some(until) = contents.awaited_until(attr.inode) {
            // The wait is longer on a slow link, where a separate read would only fetch the file a second time.
            let wait = (until + self.chunks.link_allowance()).saturating_sub(self.clock.monotonic());
            let is_pending = |contents: &mut Contents| contents.awaited_until(attr.inode).is_some();
            if wait.is_zero() || interrupt::check().is_err() {
                break;
            }
            let waited =
                self.group_fetched.wait_while_for(&mut contents, is_pending, wait.min(POLL_INTERVAL));
            // The time is up once the last slice of the wait has passed, unless a slow link extends it.
            let is_time_up = waited.timed_out() && wait <= POLL_INTERVAL;
            if is_time_up && self.chunks.link_allowance().is_zero() {
                break;
            }
        }
        contents.read(attr, range, now)
    }
}

impl Fetch {
    fn run(mut self, goal: Known) {
        let reader = Arc::clone(&self.reader);
        let located =
            |file: &InodeId| -> Option<Content> { reader.masters.contents.lock().get(*file).cloned() };
        let is_unknown = |file: &InodeId| reader.masters.contents.lock().get(*file).is_none();
        let unknown: Vec<InodeId> = self.files.iter().copied().filter(is_unknown).collect();
        if !unknown.is_empty()
            && let Err(error) =
                interrupt::within(READ_AHEAD_TIMEOUT, || reader.masters.namespace().locate_files(&unknown))
        {
            tracing::debug!(%error, "failed to locate a group of files");
        }
        if goal < Known::Data {
            return;
        }
        let members = self.files.iter().filter_map(located).filter_map(Member::of).collect();
        let requests = by_server(members, &reader.chunks.hedging());
        for (server, members) in requests {
            let is_member =
                |file: &mut InodeId| members.iter().any(|member| member.content.0.attr.inode == *file);
            let part =
                Self { reader: Arc::clone(&reader), files: self.files.extract_if(.., is_member).collect() };
            reader.fetchers.workers.try_submit(move || {
                // The job owns all of `part`, so that readers wait for its files until it is dropped at the end.
                let Self { reader, .. } = &part;
                let read = reader.chunks.read_group(&server, &members, READ_AHEAD_TIMEOUT);
                let mut contents = reader.masters.contents.lock();
                let now = reader.clock.monotonic();
                for (member, data) in members.into_iter().zip(read).filter(|(_, data)| data.is_some()) {
                    // A reader that has stopped waiting has taken the file's entry, and reads the data itself.
                    if contents.get(member.content.0.attr.inode).is_some() {
                        contents.keep(member.content, data, now);
                    }
                }
            });
        }
    }
}
