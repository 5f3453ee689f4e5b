//! The kernel's mount table (`proc(5)`). Unlike `stat(2)`, reading it sends no request to a daemon, which may be stuck,
//! dead or this very process.

use std::ffi::OsString;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// One mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    id: u64,
    /// "major:minor", which identifies the file system.
    pub device: String,
    /// The mount point.
    pub point: PathBuf,
    /// The device file, or the name that the file system gives instead.
    pub source: OsString,
    /// The type of the file system.
    pub kind: String,
    /// The options of the mount, then those of its file system, separated by commas.
    pub options: String,
    /// Whether the file system is MooseNG.
    pub is_mooseng: bool,
    /// Whether it is the trigger of an automounter, which the real file system is mounted over.
    pub is_automount: bool,
}

/// The topmost mount at a canonical path.
#[must_use]
pub fn at(point: &Path) -> Option<Entry> {
    read().ok()?.into_iter().rfind(|entry| entry.point == point)
}

/// The mount that an open file is on.
pub fn of(file: BorrowedFd<'_>) -> io::Result<Option<Entry>> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    Ok(read()?.into_iter().find(|entry| Some(entry.id) == id))
}

/// Reads the mounts that this process sees. A mount follows those that it covers.
pub fn read() -> io::Result<Vec<Entry>> {
    Ok(fs::read("/proc/self/mountinfo")?.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

pub(crate) fn parse(line: &[u8]) -> Option<Entry> {
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let text = |at: usize| str::from_utf8(fields.get(at)?).ok();
    let separator = fields.iter().position(|field| *field == b"-")?;
    // The type has no subtype on old kernels, and if root mounted with an earlier release. The source then identifies
    // MooseNG.
    let kind = text(separator + 1);
    let source = text(separator + 2);
    Some(Entry {
        id: text(0)?.parse().ok()?,
        device: text(2)?.to_owned(),
        point: unescape(fields.get(4)?),
        source: unescape(fields.get(separator + 2)?).into(),
        kind: String::from_utf8_lossy(fields.get(separator + 1)?).into_owned(),
        options: [fields.get(5)?, fields.get(separator + 3)?]
            .map(|list| String::from_utf8_lossy(list))
            .join(","),
        is_automount: kind == Some("autofs"),
        is_mooseng: matches!((kind, source), (Some("fuse.mooseng"), _) | (Some("fuse"), Some("mooseng"))),
    })
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
#[doc(hidden)]
#[must_use]
pub fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::new();
    while let Some((&byte, rest)) = field.split_first() {
        let digits = if byte == b'\\' { rest.get(..3) } else { None };
        let escaped = digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        path.push(escaped.unwrap_or(byte));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn mountinfo_line_is_parsed() {
        let line = "36 35 0:52 / /mnt/a\\040b\\134040 nodev shared:1 - fuse.mooseng mooseng rw";
        let entry = Entry {
            id: 36,
            device: "0:52".into(),
            point: "/mnt/a b\\040".into(),
            source: "mooseng".into(),
            kind: "fuse.mooseng".into(),
            options: "nodev,rw".into(),
            is_mooseng: true,
            is_automount: false,
        };
        assert_eq!(parse(line.as_bytes()), Some(entry));
        for (kind, is_mooseng) in [
            ("fuse.mooseng m1:/a", true),
            ("fuse mooseng", true),
            ("fuse other", false),
            ("ext4 mooseng", false),
        ] {
            let line = line.replace("fuse.mooseng mooseng", kind);
            assert_eq!(parse(line.as_bytes()).unwrap().is_mooseng, is_mooseng, "{kind}");
        }
    }

    #[test]
    fn mount_point_need_not_be_utf8() {
        let entry = parse(b"36 35 0:52 / /mnt/\xff\\012 rw - tmpfs  rw").unwrap();
        assert_eq!(entry.point.as_os_str().as_encoded_bytes(), b"/mnt/\xff\n");
    }

    #[test]
    fn mount_of_open_file_is_found() {
        let entry = of(fs::File::open("/proc/self/status").unwrap().as_fd()).unwrap();
        assert_eq!(entry.as_ref().map(|entry| &*entry.point), Some(Path::new("/proc")));
        assert_eq!(at(Path::new("/proc")), entry);
    }
}
