//! The user as whom a program acts.

use std::io;
use std::sync::Arc;

use mooseng_env::procfs;
use mooseng_types::FileKind;
use rustix::process::{getegid, geteuid, getgroups};

use crate::common::program::Program;
use crate::common::types::{Caller, NewNode};
use crate::library::posix::Ids;

const DEFAULT_UMASK: u16 = 0o022;

/// A user, its groups and its umask. Uid 0 is exempt from permissions, unless an export squashes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    owner: Caller,
    groups: Arc<[u32]>,
    pub(super) umask: u16,
}

impl Credentials {
    /// Returns a user without supplementary groups, whose umask is 022.
    #[must_use]
    pub fn new(uid: u32, gid: u32) -> Self {
        Self { owner: Caller { uid, gid }, groups: Arc::default(), umask: DEFAULT_UMASK }
    }

    /// Returns the effective ids, the groups and the umask of this process.
    pub fn of_process() -> io::Result<Self> {
        // `umask(2)` cannot read the mask without changing it for other threads.
        let status = procfs::own_status();
        let umask = procfs::field(&status, "Umask:").and_then(|mask| u16::from_str_radix(mask, 8).ok());
        Ok(Self::new(geteuid().as_raw(), getegid().as_raw())
            .with_groups(getgroups()?.iter().map(|group| group.as_raw()))
            .with_umask(umask.unwrap_or(DEFAULT_UMASK)))
    }

    /// Replaces the supplementary groups.
    #[must_use]
    pub fn with_groups(self, groups: impl IntoIterator<Item = u32>) -> Self {
        Self { groups: groups.into_iter().collect(), ..self }
    }

    /// Replaces the umask.
    #[must_use]
    pub fn with_umask(self, umask: u16) -> Self {
        Self { umask, ..self }
    }

    pub(super) fn ids(&self) -> Ids<'_> {
        Ids::declared(self.owner.uid, self.owner.gid, &self.groups)
    }

    /// Returns the program that a lost lock fences: all calls of this user, so that a gateway's other users go on.
    pub(super) fn program(&self) -> Program {
        Program { process: None, uid: Some(self.owner.uid) }
    }

    pub(super) fn node(&self, kind: FileKind, mode: u16) -> NewNode {
        NewNode { kind, mode: mode & 0o7777, rdev: 0, target: Vec::new(), caller: self.owner }
    }
}
