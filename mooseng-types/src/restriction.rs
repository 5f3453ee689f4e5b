//! What the immutable and append-only flags forbid (`ioctl_iflags(2)`). Clients and masters apply the same rules.

use crate::{FsError, InodeFlags, SetAttr, SetTime};

fn permit(is_permitted: bool) -> Result<(), FsError> {
    if is_permitted { Ok(()) } else { Err(FsError::NotPermitted) }
}

impl InodeFlags {
    /// The flags that restrict changes.
    pub const RESTRICTIONS: Self = Self::IMMUTABLE.with(Self::APPEND, true);

    /// Returns only the flags that restrict changes.
    #[must_use]
    pub const fn restrictions(self) -> Self {
        Self::from_raw(self.raw() & Self::RESTRICTIONS.raw())
    }

    /// Checks a change that only adds: a new entry of a directory, an append, or allocated space.
    pub fn check_mutable(self) -> Result<(), FsError> {
        permit(!self.has(Self::IMMUTABLE))
    }

    /// Checks any other change: of the object's names, permissions, extended attributes or existing content, or the
    /// removal of a directory's entry.
    pub fn check_unrestricted(self) -> Result<(), FsError> {
        permit(!self.has(Self::RESTRICTIONS))
    }

    /// Checks a write at `offset` to a file of this size.
    pub fn check_write(self, offset: u64, size: u64) -> Result<(), FsError> {
        if offset >= size { self.check_mutable() } else { self.check_unrestricted() }
    }

    /// Checks a change of attributes. An append-only object of this size may grow, get an access time, and get the
    /// current time as its modification time.
    pub fn check_set_attr(self, change: &SetAttr, size: u64) -> Result<(), FsError> {
        match *change {
            _ if *change == SetAttr::default() => Ok(()),
            SetAttr { mode: None, uid: None, gid: None, mtime: None | Some(SetTime::Now), .. } => {
                self.check_write(change.size.unwrap_or(size), size)
            }
            _ => self.check_unrestricted(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TimeNs;

    #[test]
    fn append_only_permits_growth_and_touch() {
        let none = SetAttr::default();
        let now = Some(SetTime::Now);
        for (change, is_permitted) in [
            (SetAttr { size: Some(11), ..none }, true),
            (SetAttr { atime: now, mtime: now, ..none }, true),
            (SetAttr { size: Some(9), ..none }, false),
            (SetAttr { mtime: Some(SetTime::At(TimeNs::default())), ..none }, false),
            (SetAttr { mode: Some(0), ..none }, false),
            (SetAttr { uid: Some(0), ..none }, false),
            (SetAttr { gid: Some(0), ..none }, false),
        ] {
            assert_eq!(InodeFlags::APPEND.check_set_attr(&change, 10).is_ok(), is_permitted, "{change:?}");
            assert_eq!(InodeFlags::IMMUTABLE.check_set_attr(&change, 10), Err(FsError::NotPermitted));
            assert_eq!(InodeFlags::ACCESS_ACL.check_set_attr(&change, 10), Ok(()));
        }
    }
}
