//! The names that an entry gives to its versions.
//!
//! An entry holds the concurrent versions of one path in a shared directory, by descending rank. The first gets the
//! path's own name, unless the path is a directory. The others get conflict names.

use mooseng_types::FileName;

use super::{Dot, Entry, Version, conflict_name};

/// What a path contributes to its directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Visible<'a> {
    /// Whether the path's own name is a directory.
    pub is_directory: bool,
    /// The versions that are not directories, by descending rank.
    pub files: Vec<VisibleVersion<'a>>,
}

/// A version and its name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VisibleVersion<'a> {
    /// The path's own name, or a conflict name.
    pub name: FileName,
    /// Whether it is a conflict name.
    pub is_conflict: bool,
    /// The version.
    pub version: &'a Version,
}

impl Entry {
    /// Returns the names of the path `name`. `has_children` is whether any path below it has a version.
    #[must_use]
    pub fn visible(&self, name: &FileName, has_children: bool) -> Visible<'_> {
        let is_directory = has_children || self.has_directory();
        let files = self.versions.iter().enumerate().filter(|(_, version)| !version.is_directory());
        let files = files.map(|(at, version)| {
            let is_conflict = is_directory || at > 0;
            let name = if is_conflict { conflict_name(name, self.tag(at)) } else { name.clone() };
            VisibleVersion { name, is_conflict, version }
        });
        Visible { is_directory, files: files.collect() }
    }

    /// Returns the tag of a version's conflict name. Concurrent edits of one conflict file inherit the same tag, so all
    /// but the first use their own dots.
    pub(super) fn tag(&self, at: usize) -> Dot {
        let version = &self.versions[at];
        let is_taken = self.versions[..at].iter().any(|other| other.rank.dot == version.rank.dot);
        if is_taken { version.dot } else { version.rank.dot }
    }
}
