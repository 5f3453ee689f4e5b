//! Lists and unmounts mount points.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::{shell, wait};

const UNMOUNT_LIMIT: Duration = Duration::from_secs(10);

/// A line of the mount table.
pub(crate) struct Mount {
    pub(crate) source: String,
    pub(crate) point: PathBuf,
    pub(crate) options: Vec<String>,
}

/// The mounts at or below `top`.
pub(crate) fn table(top: &Path) -> Vec<Mount> {
    parse(&std::fs::read("/proc/self/mounts").unwrap_or_default(), top)
}

/// Every mount point at or below `top`, the deepest first.
pub(crate) fn below(top: &Path) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = table(top).into_iter().map(|mount| mount.point).collect();
    found.sort_by_key(|path| std::cmp::Reverse(path.components().count()));
    found
}

fn parse(table: &[u8], top: &Path) -> Vec<Mount> {
    let mount = |line: &[u8]| {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let [source, point, _kind, options, ..] = fields[..] else { return None };
        Some(Mount {
            source: String::from_utf8_lossy(source).into_owned(),
            point: unescape(point)?,
            options: String::from_utf8_lossy(options).split(',').map(str::to_owned).collect(),
        })
    };
    table
        .split(|byte| *byte == b'\n')
        .filter_map(mount)
        .filter(|mount| mount.point.starts_with(top))
        .collect()
}

/// The kernel writes space, tab, newline and backslash as a backslash and three octal digits.
fn unescape(field: &[u8]) -> Option<PathBuf> {
    let mut pieces = field.split(|byte| *byte == b'\\');
    let mut path = pieces.next()?.to_vec();
    for piece in pieces {
        let (digits, rest) = piece.split_at_checked(3)?;
        path.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()?);
        path.extend(rest);
    }
    Some(OsString::from_vec(path).into())
}

pub(crate) fn is_mounted(point: &Path) -> bool {
    below(point).iter().any(|path| path == point)
}

/// Unmounts one point: normally, then lazily, so that a dead daemon or a busy file cannot block it.
pub(crate) fn unmount(point: &Path) {
    let attempts: [(&str, &[&str]); 3] = [("fusermount3", &["-u"]), ("umount", &[]), ("umount", &["-l"])];
    for (program, flags) in attempts {
        if !is_mounted(point) {
            return;
        }
        // Each tool fails on the other's kind of mount, so errors are ignored.
        drop(shell::clean_up(Command::new(program).args(flags).arg(point), UNMOUNT_LIMIT));
        if wait::quietly(Duration::from_millis(200), || !is_mounted(point)) {
            return;
        }
    }
    eprintln!("xtask: {} is still mounted", point.display());
}

/// Fails the calls that wait for a killed supervisor. A worker that dies in an invalidation would keep them waiting, even
/// after a lazy unmount (docs/mount.md).
pub(crate) fn abort(point: &Path) {
    if is_mounted(point) {
        // It reports a busy target, or lacks the privilege.
        rustix::mount::unmount(point, rustix::mount::UnmountFlags::FORCE).ok();
    }
}

/// Takes down everything mounted at or below `top`.
pub(crate) fn unmount_below(top: &Path) {
    for point in below(top) {
        unmount(&point);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_unescaped_and_filtered() {
        let table =
            b"x /tmp/a/mnt fuse ro,noexec 0 0\ny /tmp/a/\xff\\040c tmpfs rw 0 0\nz /tmp/ab ext4 rw 0 0\n";
        let found = parse(table, Path::new("/tmp/a"));
        let points: Vec<_> = found.iter().map(|mount| mount.point.as_os_str().as_encoded_bytes()).collect();
        assert_eq!(points, [b"/tmp/a/mnt", b"/tmp/a/\xff c"]);
        assert_eq!(found[0].source, "x");
        assert_eq!(found[0].options, ["ro", "noexec"]);
    }
}
