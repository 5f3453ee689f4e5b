//! Prepares a directory as a chunkserver's disk, and lists it in the configuration.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs::File;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use mooseng_chunkserver::Config;
use rustix::fs::{AtFlags, Dir, Gid, Mode, OFlags, Uid, chownat, openat};
use rustix::io::Errno;
use toml::{Spanned, Value};

use super::files::{self, Owner};
use crate::output;

/// Levels of directories below a disk's root; more than a chunkserver creates.
const DEPTH_MAX: u32 = 8;

/// Gives a new or used disk to the chunkserver's user, whose number may differ after a reinstallation. The root
/// changes last, so that an interrupted call is repeated.
pub(crate) fn hand_over(root: &Path, user: Option<Owner>) -> anyhow::Result<()> {
    let is_foreign = |user: &Owner| {
        [root, &root.join("identity")].iter().any(|path| path.metadata().is_ok_and(|it| it.uid() != user.uid))
    };
    if let Some(user) = user.filter(is_foreign) {
        let changed = File::open(root).and_then(|root| {
            std::os::unix::fs::fchown(&root, Some(0), None)?;
            Ok(own_content(root.as_fd(), user, DEPTH_MAX)?)
        });
        changed.with_context(|| format!("set the owner of the files in {}", output::path(root)))?;
    }
    files::private_dir(root, user)
}

/// Follows no symbolic link, because the previous owner controls the tree.
fn own_content(directory: BorrowedFd<'_>, user: Owner, depth: u32) -> Result<(), Errno> {
    const SKIPPED: [&CStr; 3] = [c".", c"..", c"lost+found"];
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if SKIPPED.contains(&name) {
            continue;
        }
        match openat(directory, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
            Ok(inner) if depth > 0 => own_content(inner.as_fd(), user, depth - 1)?,
            Ok(_) | Err(Errno::NOTDIR | Errno::LOOP) => {}
            Err(error) => return Err(error),
        }
        let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
        chownat(directory, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

/// Returns a configuration with or without a disk, and all other text kept; `None` if it needs no change.
pub(crate) fn with_disk(text: &str, disk: &Path, is_listed: bool) -> anyhow::Result<Option<String>> {
    let mut wanted = Config::parse(text)?;
    if wanted.disks.iter().any(|other| other == disk) == is_listed {
        return Ok(None);
    }
    wanted.disks.retain(|other| other != disk);
    wanted.disks.extend(is_listed.then(|| disk.to_owned()));
    ensure!(!wanted.disks.is_empty(), "this is the only disk: add another first, or remove the whole server");
    wanted.check()?;
    let list = Value::try_from(&wanted.disks)?;
    let keys: BTreeMap<String, Spanned<Value>> = toml::from_str(text).unwrap_or_default();
    let new = match keys.iter().find(|(key, _)| key.eq_ignore_ascii_case("disks")) {
        Some((_, old)) => format!("{}{list}{}", &text[..old.span().start], &text[old.span().end..]),
        None => format!("{}\ndisks = {list}\n", text.trim_end()),
    };
    ensure!(Config::parse(&new) == Ok(wanted), "it is not plain TOML: put its strings in quotes");
    Ok(Some(new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_list_of_disks_changes() {
        let edit = |text, disk, is_listed| with_disk(text, Path::new(disk), is_listed);
        let text = "# ours\ndisks = [\n '/a/',\n '/b'] # bays\nrack = 1\n";
        assert_eq!(edit(text, "/a", false).unwrap().unwrap(), "# ours\ndisks = [\"/b\"] # bays\nrack = 1\n");
        assert_eq!(edit(text, "/a", true).unwrap(), None);
        let with_default = "rack = 1\ndisks = [\"/var/lib/mooseng/chunks\", \"/a\"]\n";
        assert_eq!(edit("rack = 1", "/a", true).unwrap().unwrap(), with_default);
        assert!(edit("disks = '/a'", "/a", false).unwrap_err().to_string().contains("only disk"));
    }
}
