//! Looks up file names by inode. The leader scans all directory entries for this in the background.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_protocol::pb;
use serde::Serialize;

use super::{Masters, call_scan};
use crate::output;

/// The leader's limit per request.
const INODES_MAX: usize = 10_000;

/// The names of a file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct File {
    /// Its first paths from the root; for a file in the trash, its last path. They are escaped for JSON.
    pub(crate) paths: Vec<String>,
    /// The link count; 0 if it was deleted and is still open, in the trash or gone.
    pub(crate) links: u32,
    /// It was deleted since its chunk was listed.
    pub(crate) gone: bool,
}

impl File {
    /// Formats one name, with any qualifier, for display.
    pub(crate) fn describe(&self) -> String {
        match &self.paths[..] {
            _ if self.gone => "deleted since it was listed".into(),
            [] if self.links == 0 => "deleted but still open".into(),
            [] => format!("a file with {} names", self.links),
            [last, ..] if self.links == 0 => format!("{}, in the trash", output::printable(last)),
            [only] if self.links == 1 => output::printable(only),
            [first, ..] => format!("{} (1 of {} names)", output::printable(first), self.links),
        }
    }
}

/// Looks up the names of these inodes, without duplicates.
pub(crate) fn find_names(
    masters: &Masters,
    inodes: impl Iterator<Item = u64>,
) -> anyhow::Result<BTreeMap<u64, File>> {
    let inodes: Vec<u64> = inodes.collect::<BTreeSet<_>>().into_iter().collect();
    let mut files = BTreeMap::new();
    let mut remaining = &inodes[..];
    while !remaining.is_empty() {
        let batch = remaining.iter().copied().take(INODES_MAX).collect();
        let reply = call_scan(masters, &pb::FindNamesRequest { inodes: batch }, "finding file names")?;
        anyhow::ensure!(!reply.objects.is_empty(), "the leader returned no file names");
        // The leader omits the last ones if the reply would be too long.
        remaining = remaining.get(reply.objects.len()..).unwrap_or_default();
        files.extend(reply.objects.into_iter().map(|object| (object.inode, File::new(masters, &object))));
    }
    Ok(files)
}

impl File {
    /// Converts the names that the leader of this cell has returned.
    pub(crate) fn new(masters: &Masters, names: &pb::ObjectNames) -> Self {
        let paths = names.paths.iter().map(|path| output::raw_name(&masters.full_path(path)));
        Self { paths: paths.collect(), links: names.links, gone: !names.exists }
    }
}

/// Returns the present paths of directories that have moved, from their cell's root. This takes a scan.
pub(crate) fn moved_directories(
    masters: &Masters,
    inodes: Vec<u64>,
) -> anyhow::Result<BTreeMap<u64, Vec<u8>>> {
    if inodes.is_empty() {
        return Ok(BTreeMap::new());
    }
    let reply = call_scan(masters, &pb::FindNamesRequest { inodes }, "finding renamed directories")?;
    Ok(reply
        .objects
        .iter()
        .filter_map(|object| Some((object.inode, object.paths.first()?.to_vec())))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_shows_first_path_or_deletion_state() {
        let describe = |exists, links, paths: &[&str]| {
            let paths = paths.iter().map(|path| path.as_bytes().to_vec().into()).collect();
            File::new(
                &crate::admin::test_cells(&[]).chosen(),
                &pb::ObjectNames { inode: 7, exists, links, paths },
            )
            .describe()
        };
        assert_eq!(describe(true, 1, &["/a/b"]), "/a/b");
        assert_eq!(describe(true, 3, &["/a/b", "/c"]), "/a/b (1 of 3 names)");
        assert_eq!(describe(true, 0, &[]), "deleted but still open");
        assert_eq!(describe(true, 0, &["/a/b"]), "/a/b, in the trash");
        assert_eq!(describe(false, 0, &[]), "deleted since it was listed");
        assert_eq!(describe(true, 1, &["/a\nb\u{1b}[1m"]), r"/a\x0ab\x1b[1m");
    }
}
