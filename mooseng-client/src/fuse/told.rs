//! What the kernel is told of names and attributes, and for how long it may believe that.

use std::time::Duration;

use fuser::{Errno, Generation, INodeNo, ReplyEntry};
use mooseng_types::{Attr, FileKind, FsError, InodeId};

use super::calls::Call;
use super::convert::{file_attr, id};
use super::stale::Again;
use super::{FuseFs, dir};
use crate::Result;
use crate::session::Sublease;

/// For so long the kernel believes the attributes that come with a name, whatever is configured: until its clock ticks. A program that has looked a file up
/// gets these, and is not told that there is none because another has been put in its place since.
const WITH_A_NAME: Duration = Duration::from_nanos(1);
/// For so long the kernel believes what it is told to forget when that is over.
pub(super) const SUBLEASED: Duration = Duration::from_secs(3600);
/// The same of attributes that programs here are changing.
pub(super) const BRIEFLY: Duration = Duration::from_secs(1);

impl FuseFs {
    /// The kernel is being told these attributes.
    pub(super) fn tell(&self, attr: &Attr) -> fuser::FileAttr {
        self.kernel.tell(attr, self.client.clock.monotonic());
        file_attr(attr)
    }

    pub(super) fn now(&self) -> Duration {
        self.client.clock.monotonic()
    }

    /// The attributes of an object, and for how long they count. Somebody else may have put another one in the place of a name by which the kernel came here, which
    /// then looks the name up anew (`ESTALE`).
    pub(super) fn attributes(&self, inode: InodeId, thread: u32) -> Result<(Attr, Duration)> {
        if let Some(known) = self.client.attr_from_memory(inode) {
            return Ok(known);
        }
        let told = self.client.getattr(inode).map(|attr| (attr, Duration::MAX));
        let is_gone = match &told {
            // Whoever has a directory open that is gone may look at it, and nobody here knows of that.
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

    /// For how long the kernel may believe attributes, and the name that led to them. `left`: for how long they count where nobody says when they change.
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

    /// Names in a directory were changed for a program, which is about to hear of it.
    pub(super) fn names_changed(&self, directory: INodeNo) {
        if self.subleases && self.client.beliefs.may_miss_change(id(directory)) {
            self.kernel.ask_anew(id(directory));
        }
    }

    /// Something was made, or not.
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

    /// There is no such name. The kernel remembers that where it will be told to forget it.
    pub(super) fn absent(&self, parent: INodeNo, name: &[u8], call: &Call<'_, ReplyEntry>) {
        let Some(reply) = call.take() else { return };
        if !self.client.beliefs.sublease_absence(id(parent), name) {
            return reply.error(Errno::ENOENT);
        }
        // Number 0 says that there is nothing.
        let nothing = file_attr(&dir::bare_directory(InodeId::from_raw(0)));
        reply.entry_with_ttls(&Duration::ZERO, &SUBLEASED, &nothing, Generation(0));
    }

    /// A name leads to this, which may be believed for at most so long where nobody says when it changes.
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
            // A name that is believed would lead the next program to them, too.
            let at_least = if of_name == SUBLEASED { Duration::ZERO } else { WITH_A_NAME };
            reply.entry_with_ttls(&of_attributes.max(at_least), &of_name, &told, generation);
        });
    }
}
