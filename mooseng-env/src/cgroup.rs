//! The limits of this process's control group (`cgroups(7)`).

use std::fs;
use std::path::Path;

/// Returns the lowest memory limit of the group and its ancestors, in bytes.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    lowest_limit(Path::new("/sys/fs/cgroup"), &fs::read_to_string("/proc/self/cgroup").ok()?)
}

fn lowest_limit(root: &Path, memberships: &str) -> Option<u64> {
    let mut limits = Vec::new();
    for line in memberships.lines() {
        let (hierarchy, files, group): (_, &[&str], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => (root.to_owned(), &["memory.max", "memory.high"], group),
            [_, "memory", group] => (root.join("memory"), &["memory.limit_in_bytes"], group),
            _ => continue,
        };
        for ancestor in Path::new(group.trim_start_matches('/')).ancestors() {
            let read = |file: &&str| fs::read_to_string(hierarchy.join(ancestor).join(file)).ok();
            limits.extend(files.iter().filter_map(read).filter_map(|text| text.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_the_ancestors_counts_in_both_versions() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("a/b/memory.max", "max\n"),
            ("a/b/memory.high", "900\n"),
            ("a/memory.max", "700\n"),
            ("memory/c/memory.limit_in_bytes", "500\n"),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let limits = ["0::/a/b\n", "3:cpu:/a\n2:memory:/c\n0::/\n", "0::/\n"]
            .map(|cgroups| lowest_limit(root.path(), cgroups));
        assert_eq!(limits, [Some(700), Some(500), None]);
    }
}
