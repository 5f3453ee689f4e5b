//! Reads, sets and compares owners, modes, times and extended attributes.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use mooseng_client::FileSystem;
use mooseng_client::filesystem::{Acl, AclKind, InodeFlags, Metadata, XattrMode};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid, getgroups};

use super::item::{Item, Xattrs};
use super::job::Job;
use crate::output;
use crate::tree::attributes::{if_permitted, xattr, xattr_names};
use crate::tree::mark;

const SET_ID: u16 = 0o6000;

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NODATA | Errno::OPNOTSUPP)) => {
            Ok(None)
        }
        other => other.map(Some),
    }
}

fn read(path: &Path, names: impl Iterator<Item = Vec<u8>>) -> io::Result<Xattrs> {
    names
        .filter_map(|name| if_present(xattr(path, &name)).map(|value| Some((name, value?))).transpose())
        .collect()
}

pub(super) fn acls(path: &Path, stat: &fs::Metadata) -> io::Result<Xattrs> {
    let kinds = [(!stat.is_symlink()).then_some(AclKind::Access), stat.is_dir().then_some(AclKind::Default)];
    read(path, kinds.into_iter().flatten().map(|kind| kind.attribute().to_vec()))
}

/// Whether this user can give a copy the attribute. Others in `system` control a file system, also this one.
fn is_portable(name: &[u8]) -> bool {
    name.starts_with(b"user.")
        || AclKind::of_attribute(name).is_some()
        || (geteuid().is_root() && !name.starts_with(b"system."))
}

/// What a copy gets from its source.
pub(super) struct Attributes {
    xattrs: Xattrs,
    uid: Option<u32>,
    gid: Option<u32>,
    mode: u16,
    omitted: Vec<&'static str>,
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

impl Attributes {
    pub(super) fn of(job: &Job<'_>, item: &Item<'_>) -> Result<Self> {
        let (source, stat, is_root) = (item.source(), &item.stat, geteuid().is_root());
        let (names, others): (Vec<_>, Vec<_>) =
            if_present(xattr_names(&source))?.into_iter().flatten().partition(|name| is_portable(name));
        let mut xattrs = read(&source, names.into_iter())?;
        xattrs.extend(item.acls.clone());
        // MooseFS stores an ACL that only repeats the mode.
        xattrs.retain(|name, value| {
            name != AclKind::Access.attribute()
                || !Acl::parse(value).is_ok_and(|acl| acl.is_none_or(|it| it.is_minimal()))
        });
        let uid = Some(stat.uid()).filter(|uid| is_root || *uid == geteuid().as_raw());
        let gid = Some(stat.gid()).filter(|gid| {
            is_root || getgroups().into_iter().flatten().chain([getegid()]).any(|it| it.as_raw() == *gid)
        });
        let has_owners = uid.and(gid).is_some();
        let mode = (stat.mode() & 0o7777) as u16 & if has_owners || stat.is_dir() { !0 } else { !SET_ID };
        let is_restricted = !job.hides_acls
            && rustix::fs::statx(CWD, &source, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty()).is_ok_and(
                |it| it.stx_attributes.intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND),
            );
        let omitted = [
            (!has_owners, "owners and set-ID bits; import as root"),
            (!others.is_empty(), "extended attributes in `system`, or that only root can set"),
            (is_restricted, "the flags immutable and append-only; set them with chattr after the last pass"),
        ];
        Ok(Self {
            xattrs,
            uid,
            gid,
            mode,
            omitted: omitted.iter().filter(|it| it.0).map(|it| it.1).collect(),
        })
    }

    pub(super) fn report_omissions(&self, job: &Job<'_>, item: &Item<'_>) {
        self.omitted.iter().for_each(|what| job.report.omit(what, Some(&item.shown())));
        for flag in item.moosefs.flags().filter(|flag| *flag != "snapshot") {
            job.report.omit(&format!("the extra attribute {flag}"), Some(&item.shown()));
        }
    }

    fn add_mark(&mut self, item: &Item<'_>, copy: &Metadata) {
        if item.moosefs.flags().any(|flag| flag == "snapshot") {
            self.xattrs.insert(mark::NAME.into(), mark::value(copy.inode.raw(), &item.stat));
        }
    }

    /// Sets them, after the content.
    pub(super) fn apply(mut self, job: &Job<'_>, item: &Item<'_>, copy: &Metadata) -> Result<()> {
        let (fs, name) = (item.fs()?, &item.name);
        self.report_omissions(job, item);
        self.add_mark(item, copy);
        let (uid, gid) = (self.uid.filter(|it| *it != copy.uid), self.gid.filter(|it| *it != copy.gid));
        if uid.or(gid).is_some() && !if_permitted(fs.set_owner(name, uid, gid))? {
            job.report.omit("owners and set-ID bits, because the export squashes root", Some(&item.shown()));
            self.mode &= !SET_ID;
        }
        let present = present_xattrs(item, copy)?;
        for other in present.keys().filter(|it| !self.xattrs.contains_key(*it)) {
            fs.remove_xattr(name, OsStr::from_bytes(other))?;
        }
        // An ACL may take away the write permission that `user.*` needs.
        for (key, value) in self.xattrs.iter().rev().filter(|(key, value)| present.get(*key) != Some(value)) {
            fs.set_xattr(name, OsStr::from_bytes(key), value, XattrMode::Any)
                .with_context(|| format!("set {}", output::raw_name(key)))?;
        }
        if !copy.is_symlink() {
            fs.set_mode(name, self.mode)?;
        }
        Ok(fs.set_times(name, Some(item.stat.accessed()?), Some(item.stat.modified()?))?)
    }

    pub(super) fn compare(mut self, item: &Item<'_>, copy: &Metadata) -> Result<()> {
        self.add_mark(item, copy);
        ensure!(
            self.uid.is_none_or(|it| it == copy.uid) && self.gid.is_none_or(|it| it == copy.gid),
            "the owners differ"
        );
        ensure!(copy.is_symlink() || self.mode == copy.mode, "the modes differ");
        ensure!(item.stat.modified()? == copy.modified(), "the modification times differ");
        for (_, value) in self.xattrs.iter_mut().filter(|(name, _)| AclKind::of_attribute(name).is_some()) {
            if let Ok(Some(acl)) = Acl::parse(value) {
                *value = acl.encode();
            }
        }
        ensure!(self.xattrs == present_xattrs(item, copy)?, "the extended attributes or ACLs differ");
        Ok(())
    }
}
