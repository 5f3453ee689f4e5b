//! Prepares a directory as a chunkserver's disk, and lists it in the configuration.

use std::ffi::CStr;
use std::fs::File;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use mooseng_chunkserver::Config;
use mooseng_env::config::{self, Spanned};
use rustix::fs::{AtFlags, Dir, Gid, Mode, OFlags, Uid, chownat, openat};
use rustix::io::Errno;
use serde::Deserialize;
use toml::Value;

use super::files::{self, Owner};
use crate::output;

/// Levels of directories below a disk's root; more than a chunkserver creates.
const DEPTH_MAX: u32 = 8;

type List = Spanned<Vec<Spanned<String>>>;

/// The disks of a configuration, and their places in its text.
#[derive(Deserialize)]
struct Listed {
    disks: Option<List>,
}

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
    let Some(old) = config::parse::<Listed>(text)?.disks else {
        return Ok(Some(format!("{}\ndisks = {list}\n", text.trim_end())));
    };
    let whole = format!("{}{list}{}", &text[..old.span().start], &text[old.span().end..]);
    let in_place =
        if is_listed { appended(text, &old, &Value::try_from(disk)?) } else { without(text, &old, disk) };
    let is_right = |new: &String| Config::parse(new).is_ok_and(|it| it == wanted);
    in_place.into_iter().chain([whole]).find(is_right).map(Some).context("`disks` is not a plain list")
}

/// Adds an entry at the end of the list, so that each comment stays with its disk.
fn appended(text: &str, list: &List, entry: &Value) -> Option<String> {
    let (last, end) = (list.get_ref().last()?.span().end, list.span().end - 1);
    let rest = text.get(last..end)?;
    let comma = if rest.trim_start().starts_with(',') { "" } else { "," };
    let entry = if rest.contains('\n') { format!("  {entry},\n") } else { format!(" {entry}") };
    Some(format!("{}{comma}{rest}{entry}{}", &text[..last], &text[end..]))
}

/// Removes an entry and its comma, and no comment.
fn without(text: &str, list: &List, disk: &Path) -> Option<String> {
    let entry = list.get_ref().iter().find(|it| Path::new(it.get_ref()) == disk)?.span();
    let (before, after) = (&text[..entry.start], text[entry.end..].trim_start_matches(' '));
    let (before, after) = match after.strip_prefix(',') {
        Some(after) => (before, after.trim_start_matches(' ')),
        None => (before.strip_suffix(", ").unwrap_or(before), after),
    };
    Some([if after.starts_with('\n') { before.trim_end() } else { before }, after].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_list_of_disks_changes() {
        let edit = |text, disk, is_listed| with_disk(text, Path::new(disk), is_listed);
        let text = "# ours\ndisks = [\n '/a/',\n '/b'] # bays\nrack = 1\n";
        assert_eq!(edit(text, "/a", false).unwrap().unwrap(), "# ours\ndisks = [\n '/b'] # bays\nrack = 1\n");
        assert_eq!(edit(text, "/a", true).unwrap(), None);
        let with_default = "rack = 1\ndisks = [\"/var/lib/mooseng/chunks\", \"/a\"]\n";
        assert_eq!(edit("rack = 1", "/a", true).unwrap().unwrap(), with_default);
        assert!(edit("disks = '/a'", "/a", false).unwrap_err().to_string().contains("only disk"));
    }

    #[test]
    fn comments_stay_with_their_disks() {
        for (old, is_listed, new) in [
            ("['/a']", true, "['/a', \"/b\"]"),
            ("'/a'", true, "[\"/a\", \"/b\"]"),
            ("[\n  '/a' # x\n]", true, "[\n  '/a', # x\n  \"/b\",\n]"),
            ("[\n  '/#', # x\n  # '/c',\n]", true, "[\n  '/#', # x\n  # '/c',\n  \"/b\",\n]"),
            ("['/a', '/b']", false, "['/a']"),
            ("[\n  '/a', # x\n  '/b',\n]", false, "[\n  '/a', # x\n]"),
            ("[\n  '/b', # y\n  '/a', # x\n]", false, "[\n  # y\n  '/a', # x\n]"),
        ] {
            let edited = with_disk(&format!("Disks = {old}"), Path::new("/b"), is_listed).unwrap();
            assert_eq!(edited, Some(format!("Disks = {new}")));
        }
    }
}
