//! The mount points of this machine, to tell a disk from the empty directory that it should be mounted on.

use std::path::{Path, PathBuf};

use crate::mount_table::{self, Entry};

/// What is mounted, and what should be.
#[derive(Debug)]
pub struct Mounts {
    mounted: Vec<PathBuf>,
    planned: Vec<PathBuf>,
    /// The mounts of MooseNG itself.
    own: Vec<PathBuf>,
}

impl Mounts {
    /// Reads the mount table of this process, and `/etc/fstab`. A file that cannot be read has no entries.
    #[must_use]
    pub fn read() -> Self {
        Self::new(&mount_table::read().unwrap_or_default(), &std::fs::read("/etc/fstab").unwrap_or_default())
    }

    fn new(table: &[Entry], fstab: &[u8]) -> Self {
        let point = |entry: &Entry| entry.point.clone();
        Self {
            // The table of a process in a chroot lacks its root.
            mounted: table.iter().map(point).chain(["/".into()]).collect(),
            planned: fstab.split(|byte| *byte == b'\n').filter_map(planned_point).collect(),
            own: table.iter().filter(|entry| entry.is_mooseng).map(point).collect(),
        }
    }

    /// Whether `path` is in a mount of MooseNG.
    #[must_use]
    pub fn is_mooseng(&self, path: &Path) -> bool {
        self.own.contains(&self.point_of(path))
    }

    /// Returns the mount point of the file system that holds `path`.
    #[must_use]
    pub fn point_of(&self, path: &Path) -> PathBuf {
        let path = resolve(path);
        // All matching points are prefixes of `path`, so the greatest is the deepest.
        self.mounted.iter().filter(|point| path.starts_with(point)).max().cloned().unwrap_or_default()
    }

    /// Returns a mount point at or above `path` that should have a file system, but has none. It should have one if
    /// `fstab` names it, or if it is `before`, the mount point that the caller has seen earlier.
    #[must_use]
    pub fn missing(&self, path: &Path, before: Option<&Path>) -> Option<PathBuf> {
        let current = self.point_of(path);
        let path = resolve(path);
        let mut expected = self.planned.iter().map(PathBuf::as_path).chain(before);
        expected.find(|point| path.starts_with(point) && !current.starts_with(point)).map(Path::to_owned)
    }
}

/// Follows the symbolic links in the part of `path` that exists.
fn resolve(path: &Path) -> PathBuf {
    let through = |start: &Path| Some(start.canonicalize().ok()?.join(path.strip_prefix(start).ok()?));
    path.ancestors().find_map(through).unwrap_or_else(|| path.to_owned())
}

/// Returns the mount point in a line of `fstab(5)`.
fn planned_point(line: &[u8]) -> Option<PathBuf> {
    let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
    let source = fields.next()?;
    if source.starts_with(b"#") {
        return None;
    }
    fields.next().map(mount_table::unescape)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(point: &str, kind: &str) -> Entry {
        mount_table::parse(format!("2 1 0:1 / {point} rw - {kind} source rw").as_bytes()).unwrap()
    }

    #[test]
    fn bare_mount_point_is_recognized() {
        let fstab = b"a /bay/1/ xfs\r\n  b\t/bay/no\\0402 xfs\n#c /bay/3 xfs\nd none swap\n\n";
        let mounts = Mounts::new(&[entry("/bay", "xfs"), entry("/bay/1", "xfs")], fstab);
        let missing = |path, before: Option<&str>| mounts.missing(Path::new(path), before.map(Path::new));
        assert_eq!(mounts.point_of(Path::new("/bay/1/chunks")), Path::new("/bay/1"));
        assert_eq!(missing("/bay/1/chunks", Some("/bay")), None);
        assert_eq!(missing("/bay/no 2/chunks", None), Some("/bay/no 2".into()));
        assert_eq!(missing("/bay/3", None), None);
        assert_eq!(missing("/bay/3", Some("/bay/3")), Some("/bay/3".into()));
    }

    #[test]
    fn own_file_system_is_recognized() {
        let mounts = Mounts::new(&[entry("/bay", "fuse.mooseng"), entry("/bay/1", "xfs")], b"");
        assert_eq!(
            ["/bay/x", "/bay/1/x", "/x"].map(|path| mounts.is_mooseng(Path::new(path))),
            [true, false, false]
        );
    }
}
