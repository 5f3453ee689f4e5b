//! Checks small files that their creator closed before the masters had the content. Every reader must see the
//! full content as long as the creator stays connected to the masters.

use std::time::Duration;

use mooseng_types::InodeId;

/// Number of most recent small files that clients read.
const OPEN_MAX: usize = 4;

/// A file that was closed.
#[derive(Clone, Debug)]
pub(crate) struct SmallFile {
    /// The client incarnation that created it.
    pub(crate) incarnation: usize,
    /// The path from the root.
    pub(crate) path: Vec<String>,
    pub(crate) inode: InodeId,
    pub(crate) content: Vec<u8>,
    /// When its close began.
    pub(crate) closed: Duration,
    /// Whether the masters have the content.
    is_saved: bool,
    /// What a reader saw instead of the content.
    missed: Option<String>,
}

/// All small files.
#[derive(Debug, Default)]
pub(crate) struct SmallFiles(Vec<Option<SmallFile>>);

impl SmallFiles {
    /// Records that a file was closed at this time.
    pub(crate) fn close(
        &mut self,
        incarnation: usize,
        path: Vec<String>,
        (inode, closed): (InodeId, Duration),
        content: Vec<u8>,
    ) {
        self.0.push(Some(SmallFile {
            incarnation,
            path,
            inode,
            content,
            closed,
            is_saved: false,
            missed: None,
        }));
    }

    fn slot(&mut self, inode: InodeId) -> Option<&mut Option<SmallFile>> {
        self.0.iter_mut().rfind(|slot| slot.as_ref().is_some_and(|small_file| small_file.inode == inode))
    }

    /// Returns the most recent small files.
    pub(crate) fn latest(&self) -> Vec<SmallFile> {
        self.0.iter().rev().take(OPEN_MAX).flatten().cloned().collect()
    }

    /// Records that the masters have the content. Returns any read that missed it, if the creator stayed connected
    /// throughout.
    pub(crate) fn saved(&mut self, inode: InodeId, in_contact: bool) -> Option<String> {
        let small_file = self.slot(inode)?.as_mut()?;
        small_file.is_saved = true;
        small_file.missed.take().filter(|_| in_contact)
    }

    /// Records that a reader did not see the content. Returns the violation if it is already certain.
    pub(crate) fn missed(&mut self, inode: InodeId, seen: String) -> Option<String> {
        let small_file = self.slot(inode)?.as_mut()?;
        if small_file.is_saved {
            return Some(seen);
        }
        small_file.missed = Some(seen);
        None
    }

    /// Records that the creator could not write the file back.
    pub(crate) fn lost(&mut self, inode: InodeId) {
        if let Some(small_file) = self.slot(inode) {
            *small_file = None;
        }
    }

    /// Records that a client died and lost its dirty data.
    pub(crate) fn incarnation_ended(&mut self, incarnation: usize) {
        for small_file in &mut self.0 {
            small_file.take_if(|small_file| small_file.incarnation == incarnation && !small_file.is_saved);
        }
    }
}
