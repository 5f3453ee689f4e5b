//! The identity of a caller: that of a thread behind a mount, or one that a program declares.
//!
//! A program that uses the library *declares* its ids, and no kernel checks them. An export may *squash* ids: it
//! replaces those of root, or of all users, with its anonymous identity.

use mooseng_env::procfs::{field, mask, status};
use mooseng_types::{Attributes, Export, Squash};

use super::user_namespace;
use crate::common::types::Caller;

const CAP_DAC_OVERRIDE: u32 = 1;
const CAP_FOWNER: u32 = 3;
const CAP_FSETID: u32 = 4;
const CAP_LINUX_IMMUTABLE: u32 = 9;
const CAP_SYS_ADMIN: u32 = 21;

/// The ids of a caller, after squash.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ids<'a> {
    pub(crate) thread: u32,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    /// Under any squash the caller has no capabilities.
    pub(crate) squash: Squash,
    /// Whether the anonymous identity has replaced one of the ids.
    pub(crate) is_mapped: bool,
    /// Whether it has replaced the uid.
    pub(crate) is_user_mapped: bool,
    anon_gid: u32,
    /// The uid and gid before squash.
    real: [Option<u32>; 2],
    /// The supplementary groups of a declared identity.
    declared: Option<&'a [u32]>,
}

/// What a caller may do with the set-user-ID and set-group-ID bits, inode flags and trusted attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Capabilities {
    pub(crate) groups: Vec<u32>,
    /// `CAP_FSETID`, which keeps the bits through a write.
    pub(crate) keeps_set_id: bool,
    /// `CAP_FSETID` over the object, which stands for its group.
    pub(crate) acts_as_member: bool,
    /// `CAP_FOWNER` over the object.
    pub(crate) acts_as_owner: bool,
    /// `CAP_LINUX_IMMUTABLE`.
    pub(crate) sets_flags: bool,
    /// `CAP_SYS_ADMIN`.
    pub(crate) sees_trusted: bool,
}

/// Whether a caller is exempt from permissions and the sticky bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Privilege {
    None,
    Full,
    /// It has only some capabilities, has them in another user namespace, or does not show in `/proc`.
    Unknown,
}

impl<'a> Ids<'a> {
    /// The identity of a thread, whose groups and capabilities are in `/proc`.
    pub(crate) fn new(thread: u32, uid: Option<u32>, gid: Option<u32>) -> Self {
        Self {
            thread,
            uid,
            gid,
            squash: Squash::None,
            is_mapped: false,
            is_user_mapped: false,
            anon_gid: 0,
            real: [uid, gid],
            declared: None,
        }
    }

    /// An identity that no kernel checks. Root has all capabilities, and other users have none.
    pub(crate) fn declared(uid: u32, gid: u32, groups: &'a [u32]) -> Self {
        Self { declared: Some(groups), ..Self::new(0, Some(uid), Some(gid)) }
    }

    pub(crate) fn is_declared(self) -> bool {
        self.declared.is_some()
    }

    /// Whether this layer checks the caller's permissions. Otherwise a kernel has done so, or the caller is exempt.
    pub(crate) fn needs_checks(self) -> bool {
        self.squash != Squash::None || self.is_declared() && self.uid != Some(0)
    }

    /// Returns the identity before squash, which is the one that a kernel knows.
    pub(crate) fn unsquashed(self) -> Self {
        Self { declared: self.declared, ..Self::new(self.thread, self.real[0], self.real[1]) }
    }

    /// Applies an export's squash, or all squash if `squashes_all`.
    pub(crate) fn squashed(self, export: &Export, squashes_all: bool) -> Self {
        let squash = if squashes_all { Squash::All } else { export.squash };
        if squash == Squash::None {
            return self;
        }
        let uid = match self.uid {
            Some(uid) if !squashes_all => Some(export.squash_uid(uid)),
            _ => Some(export.anon_uid),
        };
        let gid = match self.gid {
            Some(gid) if !squashes_all => Some(export.squash_gid(gid)),
            _ => Some(export.anon_gid),
        };
        let is_user_mapped = squash == Squash::All || uid != self.uid;
        let is_mapped = is_user_mapped || gid != self.gid;
        Self { uid, gid, squash, is_mapped, is_user_mapped, anon_gid: export.anon_gid, ..self }
    }

    /// Returns the owner of a new object, for which the kernel has named `owner`.
    pub(crate) fn owner(self, owner: Caller) -> Caller {
        match (self.uid, self.gid) {
            (Some(uid), Some(gid)) if self.is_mapped => Caller { uid, gid },
            _ => owner,
        }
    }

    /// Whether the caller's supplementary groups and capabilities are unknown, as for one in another pid namespace.
    pub(crate) fn is_hidden(self) -> bool {
        !self.is_declared() && self.squash != Squash::All && status(self.thread).is_empty()
    }

    /// Returns the caller's groups.
    pub(crate) fn groups(self) -> Vec<u32> {
        if self.squash == Squash::All { vec![self.anon_gid] } else { self.capabilities().groups }
    }

    pub(crate) fn privilege(self) -> Privilege {
        if self.is_declared() {
            return if self.needs_checks() { Privilege::None } else { Privilege::Full };
        }
        let full = 1 << CAP_DAC_OVERRIDE | 1 << CAP_FOWNER;
        match mask(&status(self.thread), "CapEff:") {
            Some(0) => Privilege::None,
            Some(mask) if mask & full == full && self.shares_user_namespace() => Privilege::Full,
            _ => Privilege::Unknown,
        }
    }

    /// Capabilities in another user namespace do not count here.
    pub(super) fn shares_user_namespace(self) -> bool {
        user_namespace::is_own(self.thread) == Some(true)
    }

    /// Like `capabilities`, with those that the caller's own user namespace gives it over an object.
    pub(crate) fn capabilities_over(self, object: &Attributes) -> Capabilities {
        let mut caller = self.capabilities();
        if self.is_declared() || self.squash != Squash::None || self.shares_user_namespace() {
            return caller;
        }
        let capabilities = mask(&status(self.thread), "CapEff:").unwrap_or(0);
        let has = |capability: u32| capabilities >> capability & 1 == 1;
        // As in Linux, such a capability applies only to an object whose ids are mapped in the caller's namespace.
        let knows = |table, id| user_namespace::maps(self.thread, table, id);
        let knows_owner = knows("uid_map", object.uid);
        caller.acts_as_owner |= has(CAP_FOWNER) && knows_owner;
        caller.acts_as_member |= has(CAP_FSETID) && knows_owner && knows("gid_map", object.gid);
        caller
    }

    /// Returns the caller's groups and capabilities. Without `/proc`, root has all capabilities and a caller has only
    /// its primary group.
    pub(crate) fn capabilities(self) -> Capabilities {
        let status = if self.is_declared() || self.squash == Squash::All {
            String::new()
        } else {
            status(self.thread)
        };
        let is_root = self.uid == Some(0);
        // The capabilities in `/proc` count only in the mount's own user namespace, and under squash only for uid 0.
        // If the caller's namespace is unknown, only root's count.
        let are_honoured = || match user_namespace::is_own(self.thread) {
            Some(is_own) => is_own && (is_root || self.squash == Squash::None),
            None => is_root,
        };
        // `None` means that there is no status from `/proc`.
        let capabilities = mask(&status, "CapEff:").map(|mask| if are_honoured() { mask } else { 0 });
        let has = |capability: u32| capabilities.map_or(is_root, |mask| mask >> capability & 1 == 1);
        let groups = field(&status, "Groups:").unwrap_or_default().split_whitespace();
        let declared = if self.squash == Squash::All { None } else { self.declared };
        let declared = declared.unwrap_or_default().iter().copied();
        let squash = |gid| if gid == 0 && self.squash != Squash::None { self.anon_gid } else { gid };
        Capabilities {
            groups: groups
                .filter_map(|group| group.parse().ok())
                .chain(declared)
                .map(squash)
                .chain(self.gid)
                .collect(),
            keeps_set_id: has(CAP_FSETID),
            acts_as_member: has(CAP_FSETID),
            acts_as_owner: has(CAP_FOWNER),
            sets_flags: has(CAP_LINUX_IMMUTABLE),
            sees_trusted: has(CAP_SYS_ADMIN),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_thread_falls_back_to_request_ids() {
        let of = |uid| Ids::new(0, Some(uid), Some(5)).capabilities();
        assert_eq!(
            of(0),
            Capabilities {
                groups: vec![5],
                keeps_set_id: true,
                acts_as_member: true,
                acts_as_owner: true,
                sets_flags: true,
                sees_trusted: true
            }
        );
        assert_eq!(
            of(1),
            Capabilities {
                groups: vec![5],
                keeps_set_id: false,
                acts_as_member: false,
                acts_as_owner: false,
                sets_flags: false,
                sees_trusted: false
            }
        );
    }

    #[test]
    fn squash_maps_ids_and_removes_capabilities() {
        let export =
            Export { anon_uid: 7, anon_gid: 8, ..Export::new("a", b"/", mooseng_types::InodeId::ROOT) };
        let ids = |id, all| Ids::new(std::process::id(), Some(id), Some(id)).squashed(&export, all);
        assert_eq!([ids(0, false).uid, ids(5, false).uid, ids(5, true).uid], [7, 5, 7].map(Some));
        let root = ids(0, false).capabilities();
        assert!(!root.acts_as_owner && !root.sets_flags && !root.groups.contains(&0), "{root:?}");
        assert_eq!(ids(5, true).capabilities().groups, [8]);
    }
}
