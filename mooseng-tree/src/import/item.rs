//! An object of the source, and whether it has changed since it was copied.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use mooseng_client::FileSystem;
use mooseng_client::filesystem::{Acl, AclKind, FileKind, Metadata};
use rustix::fs::FileType;
use xxhash_rust::xxh3::xxh3_64;

use super::moosefs::Description;
use super::state::Record;
use crate::attributes::Xattrs;
use crate::claims::Key;
use crate::directory::Directory;
use crate::walk;

/// A directory of the source, and its copy. Both are open, so no symbolic link can redirect the import.
pub(super) struct Level {
    pub(super) source: Directory,
    pub(super) copy: Option<FileSystem>,
    /// Below the source and the destination.
    pub(super) path: PathBuf,
    /// The class that new objects inherit, if it matters.
    pub(super) class: Option<String>,
}

/// An entry of a [`Level`].
pub(super) struct Item<'a> {
    pub(super) level: &'a Level,
    pub(super) name: OsString,
    pub(super) stat: fs::Metadata,
    /// The ACLs on MooseFS, which does not list them among the extended attributes.
    pub(super) acls: Xattrs,
    /// What the state has recorded about the last copy of this source inode.
    pub(super) record: Option<Record>,
    /// What has its name at the destination.
    pub(super) copy: Option<Metadata>,
    pub(super) moosefs: Description,
}

fn hash(numbers: [u64; 8]) -> u64 {
    xxh3_64(numbers.map(u64::to_le_bytes).as_flattened())
}

/// Identifies the state of a source object. The length of a directory is left out, because on MooseFS it changes with
/// anything in its tree.
pub(super) fn stamp(stat: &fs::Metadata) -> u64 {
    hash([
        stat.ctime().cast_unsigned(),
        stat.ctime_nsec().cast_unsigned(),
        stat.mtime().cast_unsigned(),
        stat.mtime_nsec().cast_unsigned(),
        stat.ino(),
        stat.mode().into(),
        stat.uid().into(),
        if stat.is_dir() { 0 } else { stat.len() },
    ])
}

/// Identifies the state of a copy.
pub(super) fn fingerprint(copy: &Metadata) -> u64 {
    let (version, size) = if copy.is_file() { (copy.content_version, copy.size) } else { (0, 0) };
    hash([
        copy.inode.raw(),
        copy.generation,
        version,
        size,
        copy.mtime.raw().cast_unsigned(),
        copy.mode.into(),
        copy.uid.into(),
        copy.gid.into(),
    ])
}

/// Whether an attribute is an ACL that says no more than the mode. A MooseFS mount shows one for as long as it caches it.
pub(super) fn repeats_mode(name: &[u8], value: &[u8]) -> bool {
    name == AclKind::Access.attribute()
        && Acl::parse(value).is_ok_and(|acl| acl.is_none_or(|acl| acl.is_minimal()))
}

fn acl_hash(acls: &Xattrs) -> u64 {
    let effective = acls.iter().filter(|(name, value)| !repeats_mode(name, value));
    effective.fold(0, |sum, (name, value)| sum ^ xxh3_64(&[&name[..], value].concat()))
}

impl Item<'_> {
    /// Returns its path below the source and the destination.
    pub(super) fn path(&self) -> PathBuf {
        self.level.path.join(&self.name).components().collect()
    }

    /// Returns a path for system calls.
    pub(super) fn source(&self) -> PathBuf {
        self.level.source.entry(&self.name)
    }

    /// Returns a path for messages.
    pub(super) fn shown(&self) -> PathBuf {
        self.level.source.shown.join(&self.name).components().collect()
    }

    /// Returns the view in which [`Self::name`] is the copy's path.
    pub(super) fn fs(&self) -> Result<&FileSystem> {
        self.level.copy.as_ref().context("it is missing at the destination")
    }

    pub(super) fn open(&self) -> Result<fs::File> {
        let file = walk::open_source(&self.source())?;
        let stat = file.metadata()?;
        ensure!(stat.is_file() && stat.ino() == self.stat.ino(), "it has just been replaced");
        Ok(file)
    }

    pub(super) fn kind(&self) -> FileKind {
        match FileType::from_raw_mode(self.stat.mode()) {
            FileType::Directory => FileKind::Directory,
            FileType::Symlink => FileKind::Symlink,
            FileType::Fifo => FileKind::Fifo,
            FileType::Socket => FileKind::Socket,
            FileType::CharacterDevice => FileKind::CharDevice,
            FileType::BlockDevice => FileKind::BlockDevice,
            FileType::RegularFile | FileType::Unknown => FileKind::File,
        }
    }

    /// Whether a copy agrees in all that cannot be changed afterwards.
    pub(super) fn is_like(&self, copy: &Metadata) -> Result<bool> {
        Ok(copy.kind == self.kind()
            && u64::from(copy.rdev) == self.stat.rdev()
            && (!copy.is_symlink()
                || self.fs()?.read_link(&self.name)?.as_os_str()
                    == fs::read_link(self.source())?.as_os_str()))
    }

    pub(super) fn acl_hash(&self) -> u64 {
        acl_hash(&self.acls)
    }

    /// Whether its name leads to the recorded copy.
    pub(super) fn has_own_copy(&self) -> bool {
        let (Some(record), Some(copy)) = (&self.record, &self.copy) else { return false };
        record.inode == copy.inode.raw()
    }

    /// Whether the source's stamp and the copy are as recorded.
    pub(super) fn looks_unchanged(&self) -> bool {
        let (Some(record), Some(copy)) = (&self.record, &self.copy) else { return false };
        record.stamp == stamp(&self.stat)
            && record.acls == self.acl_hash()
            && record.fingerprint == Some(fingerprint(copy))
    }

    /// Whether a pass may skip it. A stamp that was recent when it was recorded does not count: timestamps are coarse,
    /// so a second change may have left it as it was.
    pub(super) fn is_unchanged(&self) -> bool {
        self.looks_unchanged() && self.record.as_ref().is_some_and(|record| record.is_settled)
    }

    /// Returns what a thread must claim to copy it.
    pub(super) fn keys(&self) -> Vec<Key> {
        self.moosefs
            .chunks
            .iter()
            .flatten()
            .map(|chunk| Key::Chunk(chunk.id))
            .chain([Key::Inode(self.stat.ino())])
            .chain(self.copy.map(|copy| Key::Copy(copy.inode.raw())))
            .chain(self.record.as_ref().map(|record| Key::Copy(record.inode)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_acl_that_repeats_the_mode_is_no_change() {
        let entries = [0x01, 0x04, 0x20].map(|tag| [tag, 0, 4, 0, 0xff, 0xff, 0xff, 0xff]);
        let minimal = [&[2, 0, 0, 0], entries.as_flattened()].concat();
        let hash = |kind: AclKind| acl_hash(&[(kind.attribute().to_vec(), minimal.clone())].into());
        assert_eq!(hash(AclKind::Access), acl_hash(&Xattrs::new()));
        assert_ne!(hash(AclKind::Default), acl_hash(&Xattrs::new()));
    }
}
