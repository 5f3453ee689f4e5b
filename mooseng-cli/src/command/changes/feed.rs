//! Reads the history of one cell, page by page.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use mooseng_client::{FileRequest, FileRequestError};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::schema::{
    HistoryAction, HistoryChange, HistoryCursor, ListHistoryReply, ListHistoryRequest,
};

use super::change::{Change, Gap};
use crate::admin::{self, Masters, is_at_or_below};
use crate::output;

/// Which of a cell's changes are wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Any,
    /// Not those that it has received from another cell.
    Own,
}

/// Where the pages come from.
pub(super) enum Source {
    Leader(Box<Masters>, Origin),
    /// A directory on a mount, and the inode number that it had last, which is `None` before the first page. The number
    /// changes when the mount switches to another cell, as after the promotion of a mirror.
    Mount(PathBuf, Option<u64>),
}

/// The history of one cell.
pub(super) struct Feed {
    source: Source,
    /// The path of the cell's root, without a final slash. The paths in the pages are below it.
    top: Vec<u8>,
    /// The wanted path below that; empty if the whole cell is wanted.
    path: Vec<u8>,
    since_ns: i64,
    /// Where the next page begins; `None` to begin at `since_ns`.
    next: Option<HistoryCursor>,
    /// Whether its cell is gone, or is a mirror that does not answer. No reader waits for it.
    pub(super) is_unreachable: bool,
}

pub(super) struct Page {
    pub(super) gap: Option<Gap>,
    pub(super) changes: Vec<Change>,
    /// The first log entry that it does not cover in full.
    pub(super) next_index: u64,
    pub(super) has_more: bool,
}

impl Feed {
    pub(super) fn new(source: Source, top: &[u8], wanted: &[u8], since_ns: i64) -> Self {
        let top = top.strip_suffix(b"/").unwrap_or(top).to_vec();
        let path = if is_at_or_below(wanted, &top) { wanted[top.len()..].to_vec() } else { Vec::new() };
        Self { source, top, path, since_ns, next: None, is_unreachable: false }
    }

    pub(super) fn unreachable(self) -> Self {
        Self { is_unreachable: true, ..self }
    }

    /// Takes over the position of an earlier feed, if that has read the same cell. Returns whether it has.
    pub(super) fn continue_from(&mut self, earlier: &Self) -> bool {
        match (&mut self.source, &earlier.source) {
            (Source::Leader(own, _), Source::Leader(other, _)) if own.cell() == other.cell() => {}
            (Source::Mount(own, inode), Source::Mount(other, known)) if own == other => *inode = *known,
            _ => return false,
        }
        self.next = earlier.next;
        self.since_ns = earlier.since_ns;
        true
    }

    /// Returns the report that changes up to a time may be missing.
    pub(super) fn gap(&self, time_ns: i64) -> Gap {
        Gap { time_ns, path: output::raw_name(if self.top.is_empty() { b"/" } else { &self.top }) }
    }

    /// Returns the index of the next log entry, without moving on.
    pub(super) fn end_index(&self) -> anyhow::Result<u64> {
        // The first request learns the epoch. The reply to a cursor beyond the end then names the real end.
        let epoch = self.ask(None, i64::MAX)?.next.unwrap_or_default().epoch;
        let beyond = HistoryCursor { epoch, index: u64::MAX, ordinal: 0 };
        Ok(self.ask(Some(beyond), i64::MAX)?.next.unwrap_or_default().index)
    }

    /// Returns the page after the last one.
    pub(super) fn next_page(&mut self) -> anyhow::Result<Page> {
        let switched_ns = self.follow_switch();
        let reply = self.ask(self.next, self.since_ns)?;
        self.next = reply.next;
        let wanted = reply.changes.into_iter().filter(|change| self.wants(change));
        Ok(Page {
            gap: switched_ns.or(reply.gap_until_ns).map(|time_ns| self.gap(time_ns)),
            changes: wanted.map(|change| Change::new(change, &self.top)).collect(),
            next_index: reply.next.unwrap_or_default().index,
            has_more: reply.has_more,
        })
    }

    /// Begins anew if a mount has switched to another cell, whose history has other positions. Returns the time of that.
    fn follow_switch(&mut self) -> Option<i64> {
        let Source::Mount(directory, known) = &mut self.source else { return None };
        let inode = directory.metadata().ok()?.ino();
        // The first call only records the inode number.
        let earlier = known.replace(inode)?;
        if earlier == inode {
            return None;
        }
        self.next = None;
        self.since_ns = SystemClock::default().wall().raw();
        Some(self.since_ns)
    }

    fn wants(&self, change: &HistoryChange) -> bool {
        // A change above the wanted path, such as the rename of a parent, concerns it too.
        let is_near = |path: &[u8]| {
            !path.is_empty() && (is_at_or_below(path, &self.path) || is_at_or_below(&self.path, path))
        };
        // Only the cell in which a change was made knows its author, so a change without one came from another cell.
        let is_received = matches!(self.source, Source::Leader(_, Origin::Own))
            && change.author.as_ref().is_none_or(|author| author.client.is_empty())
            && change.action() != HistoryAction::Restore;
        (self.path.is_empty() || is_near(&change.path) || is_near(&change.new_path)) && !is_received
    }

    fn ask(&self, from: Option<HistoryCursor>, since_ns: i64) -> anyhow::Result<ListHistoryReply> {
        let path = self.path.clone();
        match &self.source {
            Source::Leader(masters, _) => admin::call_recent(
                masters,
                &ListHistoryRequest { directory: 0, path: path.into(), from, since_ns },
            ),
            Source::Mount(directory, _) => {
                let from = from.map(|position| (position.epoch, position.index, position.ordinal));
                let reply = FileRequest::History { from, since_ns, path }.ask(directory);
                reply.map_err(with_remedy).with_context(|| output::path(directory))
            }
        }
    }
}

fn with_remedy(error: FileRequestError) -> anyhow::Error {
    match error {
        FileRequestError::NotOwner => {
            anyhow!(
                "only root and the user who mounted may list changes: use sudo, or pass --master and --key-file"
            )
        }
        FileRequestError::Unsupported => {
            anyhow!(
                "{error}: run `mooseng upgrade-mount DIR` on its mount point, or pass --master and --key-file"
            )
        }
        FileRequestError::MastersTooOld => anyhow!("{error}: upgrade them"),
        other => other.into(),
    }
}
