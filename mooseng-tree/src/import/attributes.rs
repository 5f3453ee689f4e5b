//! Selects the attributes that an import can keep, sets them through the client library, and compares them.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use mooseng_client::FileSystem;
use mooseng_client::filesystem::{Acl, AclKind, InodeFlags, Metadata, XattrMode};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use rustix::process::{getegid, geteuid, getgroups};

use super::item::{Item, repeats_mode};
use super::job::Job;
use crate::attributes::{
    Attributes, SET_ID, Target, Xattrs, if_permitted, if_present, read_xattrs, xattr_names,
};
use crate::mark;

/// Reads the ACLs by name, for a file system that does not list them.
pub(super) fn acls(path: &Path, stat: &fs::Metadata) -> io::Result<Xattrs> {
    let kinds = [(!stat.is_symlink()).then_some(AclKind::Access), stat.is_dir().then_some(AclKind::Default)];
    read_xattrs(path, kinds.into_iter().flatten().map(|kind| kind.attribute().to_vec()))
}

/// Whether this user can give a copy the attribute. Apart from ACLs, attributes in `system` are never copied: they
/// control a file system, and MooseNG has such attributes too.
fn is_portable(name: &[u8]) -> bool {
    name.starts_with(b"user.")
        || AclKind::of_attribute(name).is_some()
        || (geteuid().is_root() && !name.starts_with(b"system."))
}

/// Lets an ordinary user change a read-only copy.
pub(super) fn make_writable(fs: &FileSystem, name: &OsStr, copy: &Metadata) -> io::Result<()> {
    let needed = if copy.is_dir() { 0o700 } else { 0o600 };
    if geteuid().is_root() || copy.mode & needed == needed {
        Ok(())
    } else {
        fs.set_mode(name, copy.mode | needed)
    }
}

fn present_xattrs(item: &Item<'_>, copy: &Metadata) -> Result<Xattrs> {
    if copy.no_xattrs && !copy.flags().has(InodeFlags::ACLS) {
        return Ok(Xattrs::new());
    }
    let fs = item.fs()?;
    fs.xattr_names(&item.name)?
        .iter()
        .map(|name| Ok((name.as_bytes().to_vec(), fs.xattr(&item.name, name)?.unwrap_or_default())))
        .collect()
}

/// The attributes of an item that its copy gets, and descriptions of the others.
pub(super) struct Selection {
    kept: Attributes,
    omitted: Vec<&'static str>,
}

impl Selection {
    pub(super) fn of(job: &Job<'_>, item: &Item<'_>) -> Result<Self> {
        let source = item.source();
        let (names, others): (Vec<_>, Vec<_>) =
            if_present(xattr_names(&source))?.into_iter().flatten().partition(|name| is_portable(name));
        let mut xattrs = read_xattrs(&source, names)?;
        xattrs.extend(item.acls.clone());
        xattrs.retain(|name, value| !repeats_mode(name, value));
        let mut kept = Attributes::new(&item.stat, item.stat.mode(), xattrs);
        if !geteuid().is_root() {
            kept.uid = kept.uid.filter(|uid| *uid == geteuid().as_raw());
            kept.gid = kept.gid.filter(|gid| is_member(*gid));
        }
        let mut omitted = Vec::new();
        if kept.uid.is_none() || kept.gid.is_none() {
            kept.drop_privileges();
            omitted.push("owners and set-ID bits; import as root");
        }
        if !others.is_empty() {
            omitted.push("extended attributes in `system`, or that only root can set");
        }
        if !job.hides_acls && is_restricted(&source) {
            omitted.push("the flags immutable and append-only; set them with chattr after the last pass");
        }
        Ok(Self { kept, omitted })
    }

    /// Returns the length of the extended attributes and their names.
    pub(super) fn extended_bytes(&self) -> u64 {
        self.kept.xattrs.iter().map(|(name, value)| (name.len() + value.len()) as u64).sum()
    }

    pub(super) fn report_omissions(&self, job: &Job<'_>, item: &Item<'_>) {
        for what in &self.omitted {
            job.report.omit(what, Some(&item.shown()));
        }
        for flag in item.moosefs.flags().filter(|flag| *flag != "snapshot") {
            job.report.omit(&format!("the extra attribute {flag}"), Some(&item.shown()));
        }
    }

    /// Adds the attribute by which `mfsrmsnapshot` recognises an object that had the flag `snapshot` in MooseFS.
    fn add_mark(&mut self, item: &Item<'_>, copy: &Metadata) {
        if item.moosefs.flags().any(|flag| flag == "snapshot") {
            self.kept.xattrs.insert(mark::NAME.into(), mark::value(copy.inode.raw(), &item.stat));
        }
    }

    /// Gives the copy these attributes, and removes its other extended ones. Its content must be complete by then.
    pub(super) fn apply(mut self, job: &Job<'_>, item: &Item<'_>, copy: &Metadata) -> Result<()> {
        let fs = item.fs()?;
        let name = &item.name;
        self.report_omissions(job, item);
        self.add_mark(item, copy);
        let target = InLibrary { fs, name, copy };
        if !self.kept.set_owners(&target)? {
            job.report.omit("owners and set-ID bits, because the export squashes root", Some(&item.shown()));
            self.kept.mode &= !SET_ID;
        }
        let present = present_xattrs(item, copy)?;
        for other in present.keys().filter(|key| !self.kept.xattrs.contains_key(*key)) {
            fs.remove_xattr(name, OsStr::from_bytes(other))?;
        }
        // An attribute that the copy has already is not set again.
        self.kept.xattrs.retain(|key, value| present.get(key) != Some(value));
        self.kept.complete(&target)
    }

    /// Fails if the copy lacks these attributes.
    pub(super) fn compare(mut self, item: &Item<'_>, copy: &Metadata) -> Result<()> {
        self.add_mark(item, copy);
        ensure!(
            self.kept.uid.is_none_or(|uid| uid == copy.uid)
                && self.kept.gid.is_none_or(|gid| gid == copy.gid),
            "the owners differ"
        );
        ensure!(copy.is_symlink() || self.kept.mode == copy.mode, "the modes differ");
        ensure!(item.stat.modified()? == copy.modified(), "the modification times differ");
        // The cluster returns an ACL in its canonical encoding.
        for (_, value) in
            self.kept.xattrs.iter_mut().filter(|(name, _)| AclKind::of_attribute(name).is_some())
        {
            if let Ok(Some(acl)) = Acl::parse(value) {
                *value = acl.encode();
            }
        }
        ensure!(self.kept.xattrs == present_xattrs(item, copy)?, "the extended attributes or ACLs differ");
        Ok(())
    }
}

/// Whether this process is in a group.
fn is_member(gid: u32) -> bool {
    getgroups().into_iter().flatten().chain([getegid()]).any(|group| group.as_raw() == gid)
}

/// Whether an object is immutable or append-only. Such a copy would refuse the next pass.
fn is_restricted(path: &Path) -> bool {
    rustix::fs::statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty()).is_ok_and(|stat| {
        stat.stx_attributes.intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND)
    })
}

/// A copy in a view of the client library.
struct InLibrary<'a> {
    fs: &'a FileSystem,
    name: &'a OsStr,
    copy: &'a Metadata,
}

impl Target for InLibrary<'_> {
    fn set_owners(&self, uid: Option<u32>, gid: Option<u32>) -> io::Result<bool> {
        match (uid.filter(|uid| *uid != self.copy.uid), gid.filter(|gid| *gid != self.copy.gid)) {
            (None, None) => Ok(true),
            (uid, gid) => if_permitted(self.fs.set_owner(self.name, uid, gid)),
        }
    }

    fn set_xattr(&self, name: &OsStr, value: &[u8]) -> io::Result<()> {
        self.fs.set_xattr(self.name, name, value, XattrMode::Any)
    }

    fn set_mode(&self, mode: u16) -> io::Result<()> {
        self.fs.set_mode(self.name, mode)
    }

    fn set_times(&self, source: &fs::Metadata) -> io::Result<()> {
        self.fs.set_times(self.name, Some(source.accessed()?), Some(source.modified()?))
    }
}
