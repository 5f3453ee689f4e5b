//! The immutable and append-only flags: the ioctls of `chattr(1)` and `lsattr(1)`, and the kernel's write-back.

use fuser::Errno;
use mooseng_types::{Attributes, InodeFlags, InodeId, SetAttr, SetTime};

use crate::Result;
use crate::fuse::FuseFs;
use crate::fuse::serving::caller::Ids;

/// The size of `struct fsxattr`.
const FSXATTR_BYTES: usize = 28;

/// The form in which an ioctl passes the flags (`include/uapi/linux/fs.h`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// `FS_IOC_GETFLAGS` and `FS_IOC_SETFLAGS`: an `int`.
    Flags,
    /// `FS_IOC_FSGETXATTR` and `FS_IOC_FSSETXATTR`: a `struct fsxattr`, which begins with them.
    Fsxattr,
}

/// An ioctl on the flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ioctl {
    Get(Form),
    Set(InodeFlags),
}

impl Form {
    fn bits(self) -> [(InodeFlags, u32); 2] {
        match self {
            Self::Flags => [(InodeFlags::IMMUTABLE, 0x10), (InodeFlags::APPEND, 0x20)],
            Self::Fsxattr => [(InodeFlags::IMMUTABLE, 0x08), (InodeFlags::APPEND, 0x10)],
        }
    }

    fn encode(self, flags: InodeFlags) -> Vec<u8> {
        let bits: u32 = self.bits().iter().filter(|(flag, _)| flags.has(*flag)).map(|(_, bit)| bit).sum();
        let mut value = bits.to_ne_bytes().to_vec();
        if self == Self::Fsxattr {
            value.resize(FSXATTR_BYTES, 0);
        }
        value
    }

    /// Refuses other flags, extent size hints and project ids.
    fn decode(self, value: &[u8]) -> std::result::Result<InodeFlags, Errno> {
        let (words, _) = value.as_chunks::<4>();
        let mut rest = u32::from_ne_bytes(*words.first().ok_or(Errno::EINVAL)?);
        let mut flags = InodeFlags::NONE;
        for (flag, bit) in self.bits() {
            flags = flags.with(flag, rest & bit != 0);
            rest &= !bit;
        }
        // Words 1, 3 and 4 of `struct fsxattr` are the extent size hint, the project id and the copy-on-write extent
        // size hint. Word 2 counts extents, and is ignored.
        let has_settings =
            self == Self::Fsxattr && [1, 3, 4].iter().any(|at| words.get(*at) != Some(&[0; 4]));
        if rest == 0 && !has_settings { Ok(flags) } else { Err(Errno::EOPNOTSUPP) }
    }
}

impl Ioctl {
    /// Decodes a request. The command's size depends on the caller's word size, and its direction bits on the
    /// architecture, so only type and number are compared.
    pub(crate) fn parse(command: u32, input: &[u8], output_bytes: u32) -> std::result::Result<Self, Errno> {
        let [number, kind, ..] = command.to_le_bytes();
        match (kind, number, input.len(), output_bytes as usize) {
            (b'f', 1, 0, 4 | 8) => Ok(Self::Get(Form::Flags)),
            (b'f', 2, 4 | 8, 0) => Form::Flags.decode(input).map(Self::Set),
            (b'X', 31, 0, FSXATTR_BYTES) => Ok(Self::Get(Form::Fsxattr)),
            (b'X', 32, FSXATTR_BYTES, 0) => Form::Fsxattr.decode(input).map(Self::Set),
            _ => Err(Errno::ENOTTY),
        }
    }
}

impl FuseFs {
    /// Serves an ioctl and returns its output.
    pub(crate) fn ioctl(&self, inode: InodeId, ioctl: Ioctl, ids: Ids) -> Result<Vec<u8>> {
        match ioctl {
            Ioctl::Get(form) => Ok(form.encode(self.client.attrs.current_attr(inode)?.flags())),
            Ioctl::Set(flags) => self.posix.set_flags(ids, inode, flags).map(|()| Vec::new()),
        }
    }

    /// Sets the time of the writes that the kernel has cached. If the file has become immutable or append-only since,
    /// this only returns its attributes.
    pub(crate) fn write_back_time(&self, inode: InodeId, change: SetAttr) -> Result<Attributes> {
        match self.posix.known_flags(inode).has(InodeFlags::RESTRICTIONS) {
            true => self.client.attrs.fetch_attr(inode),
            false => self.client.attr_writer.setattr(inode, change),
        }
    }

    /// Returns the change that the program has asked for. A kernel that caches writes replaces "now" by its own time,
    /// which an append-only file would refuse.
    pub(crate) fn as_asked(&self, inode: InodeId, change: SetAttr) -> SetAttr {
        let is_touch = change.atime == Some(SetTime::Now) && change.mtime.is_some();
        match self.features.writes_back && is_touch && self.posix.known_flags(inode).has(InodeFlags::APPEND) {
            true => SetAttr { mtime: change.atime, ..change },
            false => change,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET_FLAGS: u32 = 0x8008_6601;
    const SET_FLAGS: u32 = 0x4008_6602;
    const SET_FSXATTR: u32 = 0x401c_5820;

    fn parse(command: u32, input: &[u8], output_bytes: u32) -> std::result::Result<Ioctl, i32> {
        Ioctl::parse(command, input, output_bytes).map_err(i32::from)
    }

    #[test]
    fn flags_round_trip_in_both_forms() {
        for flags in [InodeFlags::NONE, InodeFlags::IMMUTABLE, InodeFlags::APPEND, InodeFlags::RESTRICTIONS] {
            for (command, form) in [(SET_FLAGS, Form::Flags), (SET_FSXATTR, Form::Fsxattr)] {
                let value = form.encode(flags | InodeFlags::ACCESS_ACL);
                assert_eq!(parse(command, &value, 0), Ok(Ioctl::Set(flags)));
            }
        }
        assert_eq!(parse(GET_FLAGS, &[], 8), Ok(Ioctl::Get(Form::Flags)));
    }

    #[test]
    fn other_flags_and_commands_are_refused() {
        let no_dump = 0x40_u32.to_ne_bytes();
        assert_eq!(parse(SET_FLAGS, &no_dump, 0), Err(libc::EOPNOTSUPP));
        let mut with_project = [0; FSXATTR_BYTES];
        with_project[12] = 1;
        assert_eq!(parse(SET_FSXATTR, &with_project, 0), Err(libc::EOPNOTSUPP));
        assert_eq!(parse(SET_FLAGS, &[0], 0), Err(libc::ENOTTY));
        assert_eq!(parse(libc::TCGETS as u32, &[], 0), Err(libc::ENOTTY));
    }
}
