//! Extra attributes: how an [`Attr`] holds inode flags, allocated space and storage class.
//!
//! Programs build and destructure [`Attr`], so it cannot grow. Released methods and stored replies keep these three
//! fields of [`Attributes`] in the upper bits of its `generation`:
//!
//! ```text
//! bits 0-7 generation | 8-15 flags | 16-63 allocated 512-byte blocks plus 1, or 0 for a fully allocated object
//! ```
//!
//! The highest 65,536 values of bits 16-63 stand for a fully allocated object of a class other than the default.
//!
//! Only this file knows the layout. An ordinary object has none of the upper bits set.

pub use crate::flags::InodeFlags;
use crate::{AsAttributes, Attr, Attributes, ClassId};

const FLAGS_SHIFT: u32 = 8;
const BLOCKS_SHIFT: u32 = 16;
/// Bits 16-63 hold this value plus the id of a class.
const CLASS_BASE: u64 = (u64::MAX >> BLOCKS_SHIFT) - u16::MAX as u64;
const GENERATION_MASK: u64 = (1 << FLAGS_SHIFT) - 1;
const _: () = assert!(Attr::BLOCKS_MAX + 2 == CLASS_BASE, "counts of blocks end where classes begin");

impl From<Attr> for Attributes {
    fn from(attr: Attr) -> Self {
        Self {
            inode: attr.inode,
            kind: attr.kind,
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            nlink: attr.nlink,
            rdev: attr.rdev,
            size: attr.size,
            atime: attr.atime,
            mtime: attr.mtime,
            ctime: attr.ctime,
            btime: attr.btime,
            content_version: attr.content_version,
            generation: attr.without_extra().generation,
            no_xattrs: attr.bare,
            flags: attr.flags(),
            allocated: attr.allocated(),
            class: attr.class(),
        }
    }
}

/// Loses the class of a sparse file. Any other unknown class becomes the default class.
impl From<Attributes> for Attr {
    fn from(attr: Attributes) -> Self {
        Self {
            inode: attr.inode,
            kind: attr.kind,
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            nlink: attr.nlink,
            rdev: attr.rdev,
            size: attr.size,
            atime: attr.atime,
            mtime: attr.mtime,
            ctime: attr.ctime,
            btime: attr.btime,
            content_version: attr.content_version,
            generation: attr.generation & GENERATION_MASK,
            bare: attr.no_xattrs,
        }
        .with_flags(attr.flags)
        .with_class(attr.class.unwrap_or(ClassId::from_raw(0)))
        .with_allocated(attr.allocated)
    }
}

impl AsAttributes for Attr {
    fn attributes(&self) -> Attributes {
        (*self).into()
    }
}

impl Attr {
    /// The unit of [`Attr::blocks`], in bytes.
    pub const BLOCK_BYTES: u64 = Attributes::BLOCK_BYTES;
    /// The highest count of allocated blocks, about twice that of the largest file.
    pub const BLOCKS_MAX: u64 = Attributes::BLOCKS_MAX;

    /// Returns the inode's flags.
    #[must_use]
    pub const fn flags(&self) -> InodeFlags {
        InodeFlags::from_raw((self.generation >> FLAGS_SHIFT) as u8)
    }

    /// Returns the attributes with these flags instead of their own.
    #[must_use]
    pub const fn with_flags(self, flags: InodeFlags) -> Self {
        let others = self.generation & !(0xff << FLAGS_SHIFT);
        Self { generation: others | (flags.raw() as u64) << FLAGS_SHIFT, ..self }
    }

    /// Returns the allocated bytes, a multiple of 512, or `None` if the object counts as fully allocated.
    #[must_use]
    pub const fn allocated(&self) -> Option<u64> {
        match self.generation >> BLOCKS_SHIFT {
            0 | CLASS_BASE.. => None,
            stored => Some((stored - 1) * Self::BLOCK_BYTES),
        }
    }

    /// Returns the attributes with this many allocated bytes, rounded up to a multiple of 512.
    #[must_use]
    pub fn with_allocated(self, bytes: Option<u64>) -> Self {
        match bytes {
            Some(bytes) => self.with_upper_bits(bytes.div_ceil(Self::BLOCK_BYTES).min(Self::BLOCKS_MAX) + 1),
            // The upper bits are cleared only if they hold a count of blocks. Otherwise they may hold the class,
            // which stays.
            None if self.allocated().is_some() => self.with_upper_bits(0),
            None => self,
        }
    }

    /// Returns the storage class, which new objects in a directory inherit. It is unknown for a sparse file, and
    /// reliable only from [`FormatVersion::PACKED`](crate::FormatVersion::PACKED) on.
    #[must_use]
    pub const fn class(&self) -> Option<ClassId> {
        match self.generation >> BLOCKS_SHIFT {
            0 => Some(ClassId::from_raw(0)),
            stored @ CLASS_BASE.. => Some(ClassId::from_raw((stored - CLASS_BASE) as u16)),
            _ => None,
        }
    }

    /// Returns the attributes with this storage class. Those of a sparse file stay unchanged.
    #[must_use]
    pub const fn with_class(self, class: ClassId) -> Self {
        match class.raw() {
            _ if self.allocated().is_some() => self,
            0 => self.with_upper_bits(0),
            id => self.with_upper_bits(CLASS_BASE + id as u64),
        }
    }

    const fn with_upper_bits(self, stored: u64) -> Self {
        Self { generation: self.generation & ((1 << BLOCKS_SHIFT) - 1) | stored << BLOCKS_SHIFT, ..self }
    }

    /// Returns `st_blocks`: the allocated space in units of 512 bytes.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.allocated().unwrap_or(self.size).div_ceil(Self::BLOCK_BYTES)
    }

    /// Returns the attributes without flags, allocated space and class. Their `generation` is constant for one object.
    #[must_use]
    pub const fn without_extra(self) -> Self {
        Self { generation: self.generation & GENERATION_MASK, ..self }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{FILE_SIZE_MAX, FileKind, InodeId, NewObject, TimeNs};

    fn file(size: u64) -> Attr {
        let new = NewObject { kind: FileKind::File, mode: 0o644, uid: 0, gid: 0, rdev: 0, target_bytes: 0 };
        Attr { size, ..new.attr(InodeId::from_raw(7), (0, 0), TimeNs::default()) }
    }

    #[test]
    fn ordinary_file_is_fully_allocated_and_has_no_flags() {
        let attr = file(513);
        assert_eq!((attr.flags(), attr.allocated(), attr.blocks()), (InodeFlags::NONE, None, 2));
        assert_eq!(attr.with_allocated(Some(0)).blocks(), 0);
        assert_eq!(attr.with_allocated(Some(FILE_SIZE_MAX)).allocated(), Some(FILE_SIZE_MAX));
        assert_eq!(attr.with_allocated(Some(u64::MAX)).blocks(), Attr::BLOCKS_MAX);
    }

    proptest! {
        #[test]
        fn every_packed_value_survives_conversion(generation: u64, is_class: bool, bare: bool) {
            let generation = if is_class { generation | (CLASS_BASE + 1) << BLOCKS_SHIFT } else { generation };
            let attr = Attr { generation, bare, ..file(9) };
            prop_assert_eq!(Attr::from(Attributes::from(attr)), attr);
        }

        #[test]
        fn only_packing_loses_the_class_of_a_sparse_file(id: u16, bytes: u64) {
            let class = ClassId::from_raw(id);
            let sparse = Attributes::from(file(9)).with_class(class).with_allocated(Some(bytes));
            prop_assert_eq!(sparse.class, Some(class));
            prop_assert_eq!(Attr::from(sparse), file(9).with_allocated(Some(bytes)));
            prop_assert_eq!(Attributes::from(Attr::from(sparse)), sparse.with(|attr| attr.class = None));
        }

        #[test]
        fn class_is_known_unless_the_file_is_sparse(id: u16, raw: u8, bytes: u64) {
            let class = ClassId::from_raw(id);
            let flags = InodeFlags::from_raw(raw);
            let attr = file(9).with_class(class).with_flags(flags).with_allocated(None);
            prop_assert_eq!((attr.class(), attr.flags(), attr.blocks()), (Some(class), flags, 1));
            prop_assert_eq!(attr.without_extra(), file(9));
            let sparse = attr.with_allocated(Some(bytes));
            prop_assert_eq!((sparse.class(), sparse.with_class(class)), (None, sparse));
        }

        #[test]
        fn extra_attributes_are_independent(raw: u8, bytes in proptest::option::of(0..=FILE_SIZE_MAX)) {
            let plain = file(9);
            let flags = InodeFlags::from_raw(raw);
            let attr = plain.with_allocated(Some(7)).with_flags(flags).with_allocated(bytes);
            prop_assert_eq!(attr.flags(), flags);
            prop_assert_eq!(attr.allocated(), bytes.map(|bytes| bytes.next_multiple_of(512)));
            prop_assert_eq!(attr.with_flags(InodeFlags::NONE).allocated(), attr.allocated());
            prop_assert_eq!(attr.without_extra(), plain);
        }
    }
}
