//! The oracle. It knows nothing of dots, vectors, stamps or tombstones.
//!
//! Every change is a numbered event, and a member has *seen* its own events and those that a source had seen at the cut
//! of an installed round. A member must show exactly the versions whose creation it has seen, and whose replacement or
//! removal it has not.
//!
//! The oracle cannot tell what a part of a merge contains. In an *interleaved* history it therefore checks only that
//! every file was written as it is, until the faults have healed and every member has seen everything.

use std::collections::BTreeSet;

use mooseng_types::FileKind;

use super::tree::{Content, Node, Tree, describe, is_below, is_conflict, original};
use super::{Checked, require};

/// A set of events. A history has fewer than 128.
pub(super) type Events = u128;

/// The mode of every new object.
pub(super) const MODE: u16 = 0o755;

#[derive(Clone, Debug)]
pub(super) struct Version {
    pub(super) path: String,
    pub(super) kind: FileKind,
    pub(super) content: Content,
    /// The event that created the object. Edits and renames keep it.
    pub(super) lineage: Events,
    /// A removed directory that a concurrent change has kept may be created again by any change in it.
    pub(super) is_optional: bool,
    pub(super) made_by: Events,
    pub(super) ended_by: Events,
}

#[derive(Debug)]
struct Chmod {
    event: Events,
    seen: Events,
    version: usize,
    mode: u16,
}

#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) versions: Vec<Version>,
    chmods: Vec<Chmod>,
    events: u8,
    pub(super) is_interleaved: bool,
    pub(super) is_healed: bool,
}

impl Model {
    pub(super) fn new(is_interleaved: bool) -> Self {
        Self { is_interleaved, ..Self::default() }
    }

    /// Returns a new event, and a byte that no other event writes.
    pub(super) fn next_event(&mut self) -> (Events, u8) {
        self.events += 1;
        (1 << self.events, self.events)
    }

    pub(super) fn live(&self, seen: Events) -> impl Iterator<Item = (usize, &Version)> {
        self.versions.iter().enumerate().filter(move |(_, it)| it.is_live(seen))
    }

    /// Returns the version that a name shows; `None` if several are indistinguishable.
    pub(super) fn identify(&self, seen: Events, path: &str, node: &Node) -> Option<usize> {
        let is_it = |it: &Version| (self.is_interleaved || it.is_live(seen)) && it.is(path, node);
        let mut matching = (0..self.versions.len()).filter(|at| is_it(&self.versions[*at]));
        matching.next().filter(|_| matching.next().is_none())
    }

    /// Records a new object, and returns its version.
    pub(super) fn add(&mut self, event: Events, path: &str, kind: FileKind, content: Content) -> usize {
        let path = original(path).to_owned();
        let (lineage, made_by) = (event, event);
        self.versions.push(Version {
            path,
            kind,
            content,
            lineage,
            is_optional: false,
            made_by,
            ended_by: 0,
        });
        self.versions.len() - 1
    }

    /// Records an edit or a rename of a version.
    pub(super) fn replace(&mut self, event: Events, old: usize, path: &str, content: Content) {
        self.versions[old].ended_by |= event;
        let new = self.add(event, path, self.versions[old].kind, content);
        self.versions[new].lineage = self.versions[old].lineage;
    }

    pub(super) fn remove_directory(&mut self, event: Events, seen: Events, path: &str) {
        let is_it = |it: &&mut Version| it.kind == FileKind::Directory && it.path == path;
        self.versions
            .iter_mut()
            .filter(is_it)
            .filter(|it| it.made_by & seen != 0)
            .for_each(|it| it.ended_by |= event);
    }

    /// Records a change at `path`, which may create the directories that only their content has kept.
    pub(super) fn touch(&mut self, event: Events, seen: Events, tree: &Tree, path: &str) {
        for (directory, _) in
            tree.iter().filter(|(it, node)| node.is_directory() && (*it == path || is_below(path, it)))
        {
            let is_it =
                |it: &Version| it.kind == FileKind::Directory && it.path == *directory && !it.is_optional;
            if !directory.is_empty() && !self.live(seen).any(|(_, it)| is_it(it)) {
                let new = self.add(event, directory, FileKind::Directory, Content::default());
                self.versions[new].is_optional = true;
            }
        }
    }

    pub(super) fn chmod(&mut self, event: Events, seen: Events, version: usize, mode: u16) {
        self.chmods.push(Chmod { event, seen, version, mode });
    }

    /// Checks a member's tree. Unless it `is_settled`, conflict names and empty directories may still have to change.
    pub(super) fn check(&self, seen: Events, tree: &Tree, is_settled: bool) -> Checked {
        let shows = |what: String| format!("{what}; the tree is {}", describe(tree));
        if self.is_interleaved && !self.is_healed {
            let was_written =
                |path, node: &Node| node.is_directory() || self.versions.iter().any(|it| it.is(path, node));
            let is_right = tree.iter().all(|(path, node)| was_written(path, node));
            return require(is_right, "bytes_never_mix", || shows("a file is no version".to_owned()));
        }
        let mut missing: Vec<_> = self.live(seen).filter(|(_, it)| it.kind != FileKind::Directory).collect();
        for (path, node) in tree.iter().filter(|(_, node)| !node.is_directory()) {
            if let Some(at) = missing.iter().position(|(_, it)| it.is(path, node)) {
                missing.swap_remove(at);
                self.check_mode(seen, path, node)?;
                continue;
            }
            let was_written = self.versions.iter().any(|it| it.is(path, node));
            let invariant = if was_written { "nothing_revives" } else { "bytes_never_mix" };
            return require(false, invariant, || shows(format!("{path} is no current version")));
        }
        require(missing.is_empty(), "no_version_is_lost", || {
            shows(format!("{} lacks {:?}", missing[0].1.path, missing[0].1.content))
        })?;
        let directories = || self.live(seen).map(|(_, it)| it).filter(|it| it.kind == FileKind::Directory);
        for version in directories().filter(|it| !it.is_optional && !self.is_interleaved) {
            let exists = tree.get(&version.path).is_some_and(Node::is_directory);
            require(exists, "no_version_is_lost", || shows(format!("{} is no directory", version.path)))?;
        }
        let permitted: BTreeSet<&str> = directories().map(|it| it.path.as_str()).chain([""]).collect();
        for (path, node) in tree.iter().filter(|_| is_settled) {
            let has_reason = || permitted.contains(path.as_str()) || tree.keys().any(|it| is_below(it, path));
            require(!node.is_directory() || self.is_interleaved || has_reason(), "nothing_revives", || {
                shows(format!("the directory {path} was removed"))
            })?;
            require(!is_conflict(path) || tree.contains_key(original(path)), "name_is_kept", || {
                shows(format!("{path} conflicts with nothing"))
            })?;
        }
        Ok(())
    }

    /// A file has a mode that it was given: that of a `chmod` of this version which followed all others, if there is one.
    fn check_mode(&self, seen: Events, path: &str, node: &Node) -> Checked {
        let Some(version) = self.identify(seen, path, node).filter(|_| node.kind == FileKind::File) else {
            return Ok(());
        };
        let lineage = self.versions[version].lineage;
        let known = || {
            self.chmods
                .iter()
                .filter(|it| it.event & seen != 0 && self.versions[it.version].lineage == lineage)
        };
        let follows_all =
            |last: &Chmod| known().all(|it| it.event == last.event || it.event & last.seen != 0);
        let is_right = match known().find(|it| it.version == version && follows_all(it)) {
            Some(last) => node.mode == last.mode,
            None => node.mode == MODE || known().any(|it| it.mode == node.mode),
        };
        require(is_right, "mode_is_kept", || format!("{path} has mode {:o}", node.mode))
    }
}

impl Version {
    fn is_live(&self, seen: Events) -> bool {
        self.made_by & seen != 0 && self.ended_by & seen == 0
    }

    fn is(&self, path: &str, node: &Node) -> bool {
        self.kind == node.kind && self.content == node.content && self.path == original(path)
    }
}
