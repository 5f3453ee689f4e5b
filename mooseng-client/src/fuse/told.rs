//! Entry and attribute replies to the kernel, and their cache timeouts.

use std::time::Duration;

use fuser::{Errno, Generation, INodeNo, ReplyEntry};
use mooseng_types::{Attr, FileKind, FsError, InodeId};

use super::calls::Call;
use super::convert::{file_attr, id};
use super::stale::Again;
use super::{FuseFs, dir};
use crate::Result;
use crate::session::Sublease;

/// The minimum timeout of attributes that come with a name, whatever is configured: one kernel clock tick. A program
/// that has looked up a file gets these, instead of an error because another file has replaced it since.
const WITH_A_NAME: Duration = Duration::from_nanos(1);
/// The timeout under a kernel lease, which is invalidated explicitly when it ends.
pub(super) const SUBLEASED: Duration = Duration::from_secs(3600);
/// The kernel lease timeout for attributes that local programs are changing.
pub(super) const BRIEFLY: Duration = Duration::from_secs(1);

impl FuseFs {
    /// Records and converts attributes sent to the kernel.
    pub(super) fn tell(&self, attr: &Attr) -> fuser::FileAttr {
        self.kernel.tell(attr, self.client.clock.monotonic());
        file_attr(attr)
    }

    pub(super) fn now(&self) -> Duration {
        self.client.clock.monotonic()
    }

    /// Returns an object's attributes and their timeout. If another client may have replaced the name that the kernel
    /// used, `ESTALE` makes it look the name up again.
    pub(super) fn attributes(&self, inode: InodeId, thread: u32) -> Result<(Attr, Duration)> {
        if let Some(known) = self.client.attr_from_memory(inode) {
            return Ok(known);
        }
        let told = self.client.getattr(inode).map(|attr| (attr, Duration::MAX));
        let is_gone = match &told {
            // A program may stat an open directory that was removed, and the client does not track such opens.
            Ok((attr, _)) => {
                attr.nlink == 0 && attr.kind != FileKind::Directory && self.client.known(inode).is_none()
            }
            Err(error) => error.is(FsError::NotFound),
        };
        if !is_gone {
            return told;
        }
        match self.told_stale.again(thread, inode, self.now()) {
            Some(Again::ByName(found)) => Ok((found, Duration::ZERO)),
            Some(Again::Directly) => told,
            None => {
                self.told_stale.note(thread, self.now());
                Err(FsError::Stale.into())
            }
        }
    }

    /// Returns the kernel's timeouts for attributes and for the name that led to them. `left` is their remaining
    /// validity without a lease.
    pub(super) fn believed(
        &self,
        attr: &Attr,
        name: Option<(InodeId, &[u8])>,
        left: Duration,
    ) -> (Duration, Duration) {
        let sublease = if left.is_zero() { Sublease::default() } else { self.sublease(attr, name) };
        let ttl = |is_subleased, timeout: Duration| if is_subleased { SUBLEASED } else { timeout.min(left) };
        let at_least = if sublease.attributes_briefly { BRIEFLY } else { Duration::ZERO };
        (ttl(sublease.attributes, self.attr_timeout).max(at_least), ttl(sublease.name, self.entry_timeout))
    }

    pub(super) fn sublease(&self, attr: &Attr, name: Option<(InodeId, &[u8])>) -> Sublease {
        if self.subleases { self.client.beliefs.sublease(attr, name) } else { Sublease::default() }
    }

    /// Handles a change of names in a directory, before the program gets the reply.
    pub(super) fn names_changed(&self, directory: INodeNo) {
        if self.subleases && self.client.beliefs.may_miss_change(id(directory)) {
            self.kernel.ask_anew(id(directory));
        }
    }

    /// Replies to a request that creates an entry.
    pub(super) fn entry(
        &self,
        parent: INodeNo,
        name: &[u8],
        result: Result<Attr>,
        call: &Call<'_, ReplyEntry>,
    ) {
        self.names_changed(parent);
        self.entry_until(parent, name, result.map(|attr| (attr, Duration::MAX)), call);
    }

    /// Replies that the name does not exist. The kernel caches this under a kernel lease.
    pub(super) fn absent(&self, parent: INodeNo, name: &[u8], call: &Call<'_, ReplyEntry>) {
        let Some(reply) = call.take() else { return };
        if !self.client.beliefs.sublease_absence(id(parent), name) {
            return reply.error(Errno::ENOENT);
        }
        // Inode number 0 denotes a negative entry.
        let nothing = file_attr(&dir::bare_directory(InodeId::from_raw(0)));
        reply.entry_with_ttls(&Duration::ZERO, &SUBLEASED, &nothing, Generation(0));
    }

    /// Replies with an entry, which without a lease may be cached for at most the given time.
    pub(super) fn entry_until(
        &self,
        parent: INodeNo,
        name: &[u8],
        result: Result<(Attr, Duration)>,
        call: &Call<'_, ReplyEntry>,
    ) {
        call.finish(result, |reply, (attr, left)| {
            let (of_attributes, of_name) = self.believed(&attr, Some((id(parent), name)), left);
            let told = self.tell(&attr);
            let generation = Generation(attr.generation);
            // A cached name would expose these attributes to the next program too.
            let at_least = if of_name == SUBLEASED { Duration::ZERO } else { WITH_A_NAME };
            reply.entry_with_ttls(&of_attributes.max(at_least), &of_name, &told, generation);
        });
    }
}
