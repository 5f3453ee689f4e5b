//! The attributes of a file: merges those from the masters with local changes. Pure.
//!
//! Replies can overtake each other. A *stamp* is a reading of a counter in the client, taken when a request is sent and
//! when its reply arrives. Attributes that were requested after another reply arrived are the newer ones.

use mooseng_types::Attributes;

use super::content::Pages;
use super::page_version::PageVersion;
use super::{File, piece, seek};
use crate::pure::chunk::Opened;

/// The kind of request whose reply has carried attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyTo {
    /// A change of the content by this client, such as a commit.
    LocalChange,
    /// Any other request. A new content version is then another client's.
    OtherRequest,
}

impl File {
    /// Applies attributes requested at `request_stamp`, which may be older than the cached ones.
    pub(crate) fn apply_attributes(&mut self, attr: Attributes, request_stamp: u64, reply_stamp: u64) {
        self.take_attr(attr, request_stamp, reply_stamp, ReplyTo::OtherRequest);
    }

    /// Like `apply_attributes`, with the content that an open or a locate returned.
    pub(crate) fn apply_content(&mut self, opened: Opened<Attributes>, request_stamp: u64, reply_stamp: u64) {
        let is_current = self.take_attr(opened.attr, request_stamp, reply_stamp, ReplyTo::OtherRequest);
        // The reply's content lacks local writes, so it is cached only if none is buffered, in flight or under a lease.
        if let Some(content) = opened.inline
            && is_current
            && !self.changing
            && self.is_clean()
            && self.leases.is_empty()
        {
            self.content.set_inline(content);
        }
    }

    /// Applies attributes from the masters. Returns `false` if they are outdated or must wait for a local change.
    pub(super) fn take_attr(
        &mut self,
        attr: Attributes,
        request_stamp: u64,
        reply_stamp: u64,
        reply_to: ReplyTo,
    ) -> bool {
        let is_local = reply_to == ReplyTo::LocalChange;

        // The next content version may be that of the local change in flight. Applied now, it would pass for another
        // client's change. So the newest such reply is set aside until that change has ended, except for its mode and
        // owner.
        let next_version = self.content.attr().map(|known| known.content_version.wrapping_add(1));
        if self.changing && !is_local && next_version == Some(attr.content_version) {
            if self.deferred_reply.is_none_or(|(deferred, ..)| deferred.ctime <= attr.ctime) {
                self.deferred_reply = Some((attr, request_stamp, reply_stamp));
                self.content.apply_permissions(&attr);
            }
            return false;
        }
        if !self.content.apply_attr(attr, request_stamp, reply_stamp, is_local) {
            return false;
        }

        // Uncommitted writes extend the file. The previous size is ignored, because the file may have been truncated.
        let size =
            if self.is_clean() { attr.size } else { attr.size.max(self.buffer.end()).max(self.acked_end) };
        // Reads still see the data that a truncation in progress has cut off.
        self.size = size.max(piece::end_of(&self.cut_off));
        true
    }

    /// Whether the length and the data may lack another client's change until the local change in flight has its reply.
    pub(crate) fn may_hide_changes(&self) -> bool {
        self.releasing || self.deferred_reply.is_some()
    }

    /// Returns the attributes that local programs see: the newest known ones plus uncommitted writes. `None` if none
    /// are known.
    #[must_use]
    #[doc(hidden)]
    pub fn attributes(&self) -> Option<Attributes> {
        let mut attr = self.content.attr()?;
        if let Some((deferred, ..)) = &self.deferred_reply {
            // The deferred reply's mode and owner have been applied already, so its change time must show too.
            attr.ctime = attr.ctime.max(deferred.ctime);
        }
        if !self.is_clean() {
            let size = attr.size.max(self.size);
            attr = attr
                .with(|attr| attr.size = size)
                .with_allocated(seek::allocated_with_dirty(self, &attr, size));
            if let Some(mtime) = self.mtime {
                attr.mtime = mtime;
                attr.ctime = attr.ctime.max(mtime);
            }
        }
        Some(attr)
    }

    /// Records an open with fresh attributes and returns the state of the kernel's pages. `remembered` is their content
    /// version from when the file was last cached here.
    pub fn opened(&mut self, remembered: Option<u64>) -> Pages {
        self.content.opened(remembered)
    }

    /// Returns the content version of the kernel's pages.
    #[must_use]
    pub fn pages(&self) -> Option<u64> {
        self.content.pages()
    }

    /// Returns the state of the kernel's pages, if the file has been opened.
    pub(crate) fn page_version(&mut self) -> Option<&mut PageVersion> {
        self.content.pages.as_mut()
    }

    /// Whether another client has changed the content since the last call, so that caches of it must be dropped.
    pub fn take_foreign_change(&mut self) -> bool {
        self.content.take_foreign()
    }
}

/// Follows the reply to a local change. Attributes received meanwhile that are still newer come from another client.
pub(super) fn end_local_change(file: &mut File) {
    // A release of leases ends with the change that carries it.
    file.releasing &= file.changing;
    apply_deferred_reply(file);
}

/// Applies the attributes that arrived while a local change was in flight.
pub(super) fn apply_deferred_reply(file: &mut File) {
    if let Some((attr, request_stamp, reply_stamp)) = file.deferred_reply.take() {
        file.take_attr(attr, request_stamp, reply_stamp, ReplyTo::OtherRequest);
    }
}
