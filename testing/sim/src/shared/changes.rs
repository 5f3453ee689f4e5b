//! The workload. A change is made only if POSIX permits it on the member's tree, so it must succeed.

use bytes::Bytes;
use mooseng_meta::conflict::Resolution;
use mooseng_meta::{AttrCommand, INSTALL_ROWS_MAX, NameCommand, RenameMode};
use mooseng_types::{CHUNK_SIZE, FileKind, FileName, InodeId, SetAttr};

use super::history::Change;
use super::member::{Handle, Member, unexpected};
use super::model::{Events, MODE, Model, Version};
use super::tree::{Content, Node, Tree, is_below, is_conflict, original, split};
use super::{Checked, Coverage, Violation, require};
use crate::Bug;

/// Few names and levels, so that changes collide.
const NAMES: [&str; 3] = ["a", "b", "c"];
const DEPTH_MAX: usize = 3;
const HANDLES_MAX: usize = 3;
/// A sparse file of this size ends a step of a merge, which budgets a row for each possible chunk.
const LARGE_SIZE: u64 = INSTALL_ROWS_MAX as u64 * CHUNK_SIZE;

/// One change at one member.
pub(super) struct User<'a> {
    pub(super) member: &'a mut Member,
    pub(super) model: &'a mut Model,
    pub(super) coverage: &'a mut Coverage,
    pub(super) bug: Option<Bug>,
    /// The tree before the change.
    pub(super) tree: &'a Tree,
    pub(super) event: Events,
    /// The byte that it writes.
    pub(super) byte: u8,
    /// The numbers that select its arguments.
    pub(super) choice: [u8; 4],
}

/// A description of what was done; `None` if the tree offered no arguments.
type Done = Checked<Option<String>>;

impl<'a> User<'a> {
    /// Makes the change, or else the first of some others for which the tree has arguments.
    pub(super) fn change(&mut self, change: Change) -> Done {
        let others = [Change::Create, Change::Write, Change::Mkdir, Change::Open];
        let others = others.into_iter().cycle().skip(usize::from(self.byte) % others.len()).take(2);
        std::iter::once(change).chain(others).find_map(|it| self.attempt(it).transpose()).transpose()
    }

    fn attempt(&mut self, change: Change) -> Done {
        let is_file = |_: &str, node: &Node| node.kind == FileKind::File;
        let is_subdirectory = |path: &str, node: &Node| node.is_directory() && !path.is_empty();
        let picked = match change {
            Change::Create => return self.create(FileKind::File),
            Change::Symlink => return self.create(FileKind::Symlink),
            Change::Mkdir => return self.create(FileKind::Directory),
            Change::WriteOpen | Change::Close => return self.use_handle(change),
            Change::Write | Change::WriteDuringMerge | Change::Truncate | Change::Open => {
                self.pick(0, is_file)
            }
            Change::Chmod => self.pick(0, |_, node| node.kind != FileKind::Symlink),
            Change::Unlink | Change::RenameFile => self.pick(0, |_, node| !node.is_directory()),
            Change::Rmdir => self.pick(0, |path, node| is_subdirectory(path, node) && self.is_empty(path)),
            Change::RenameTree => self.pick(0, is_subdirectory),
            Change::EditConflict => self.pick(0, |path, node| is_conflict(path) && is_file(path, node)),
            Change::Resolve | Change::KeepOne => self.pick(0, |path, _| is_conflict(path)),
        };
        let Some((path, node)) = picked.filter(|(path, node)| self.is_distinct(path, node)) else {
            return Ok(None);
        };
        match change {
            Change::KeepOne => self.keep_one(original(path)),
            Change::Write | Change::WriteDuringMerge | Change::EditConflict | Change::Truncate => {
                self.edit(path, node, change == Change::Truncate)
            }
            Change::Chmod => self.chmod(path, node),
            Change::Open => self.open(path, node),
            Change::RenameFile | Change::RenameTree => self.rename(path, node, &self.new_path()),
            Change::Resolve if self.choice[1].is_multiple_of(2) => self.rename(path, node, original(path)),
            Change::Resolve if self.choice[2].is_multiple_of(2) => {
                let rival = self.rivals(path).into_iter().find(|(it, node)| self.is_distinct(it, node));
                let (path, node) = rival.unwrap_or((path, node));
                self.remove(path, node)
            }
            _ => self.remove(path, node),
        }
    }

    fn pick(&self, choice: usize, is_wanted: impl Fn(&str, &Node) -> bool) -> Option<(&'a str, &'a Node)> {
        let all: Vec<_> = self.tree.iter().filter(|(path, node)| is_wanted(path, node)).collect();
        all.get(usize::from(self.choice[choice]) % all.len().max(1))
            .map(|(path, node)| (path.as_str(), *node))
    }

    fn new_path(&self) -> String {
        let parent = self.pick(1, |path, node| node.is_directory() && path.matches('/').count() < DEPTH_MAX);
        format!("{}/{}", parent.map_or("", |it| it.0), NAMES[usize::from(self.choice[2]) % NAMES.len()])
    }

    fn is_empty(&self, directory: &str) -> bool {
        !self.tree.keys().any(|it| is_below(it, directory))
    }

    /// Whether the oracle can tell which version a name shows.
    fn is_distinct(&self, path: &str, node: &Node) -> bool {
        node.is_directory() || self.version(path, node).is_ok()
    }

    fn version(&self, path: &str, node: &Node) -> Checked<usize> {
        self.model.identify(self.member.seen, path, node).ok_or_else(|| unexpected(("ambiguous", path)))
    }

    /// Returns the directory and the name for a command, and records that the directory is used.
    fn locate(&mut self, path: &str) -> Checked<(InodeId, FileName)> {
        let (parent, name) = split(path);
        self.touch(parent);
        Ok((self.tree[parent].inode, FileName::parse(name.as_bytes()).map_err(unexpected)?))
    }

    fn touch(&mut self, path: &str) {
        self.model.touch(self.event, self.member.seen, self.tree, path);
    }

    fn count(&mut self, what: &'static str, has_happened: bool) {
        *self.coverage.entry(what).or_default() += u64::from(has_happened);
    }

    fn create(&mut self, kind: FileKind) -> Done {
        let path = self.new_path();
        if self.tree.contains_key(&path) {
            return Ok(None);
        }
        let (parent, name) = self.locate(&path)?;
        let target = Bytes::from(if kind == FileKind::Symlink { vec![self.byte] } else { Vec::new() });
        let mut content = Content::of(&target);
        let (uid, gid, lookup) = (self.byte.into(), 2, name.clone());
        self.member.must(NameCommand::Create {
            parent,
            name,
            kind,
            mode: MODE,
            umasked: 0,
            uid,
            gid,
            rdev: 0,
            target,
        })?;
        if kind == FileKind::File && !self.choice[0].is_multiple_of(8) {
            let inode = self.member.state.namespace().lookup(parent, &lookup).map_err(unexpected)?.inode;
            self.modify(inode, &mut content, false)?;
            if self.model.is_interleaved {
                self.member.finish_write()?;
                self.resize(inode, &mut content, LARGE_SIZE)?;
            }
        }
        let done = format!("create {kind:?} {path} {:?}", content.bytes);
        self.model.add(self.event, &path, kind, content);
        Ok(Some(done))
    }

    fn resize(&mut self, inode: InodeId, content: &mut Content, size: u64) -> Checked {
        content.truncate(size);
        let change = SetAttr { size: Some(size), ..SetAttr::default() };
        self.member.must(AttrCommand::SetAttr { inode, change, session: None }).map(drop)
    }

    /// Writes to a file or changes its size, and does the same to `content`.
    fn modify(&mut self, inode: InodeId, content: &mut Content, is_resize: bool) -> Checked {
        let [.., place, form] = self.choice;
        let offset = u64::from(place / 4 % 8) + if form.is_multiple_of(5) { CHUNK_SIZE } else { 0 };
        if is_resize {
            self.resize(inode, content, offset + u64::from(offset == content.size))?;
        } else {
            content.write(offset, self.byte);
            let is_cloned = self.member.write(inode, offset, self.byte, form.is_multiple_of(2))?;
            self.count("write to a pinned chunk", is_cloned);
        }
        self.member
            .handles
            .iter_mut()
            .filter(|it| it.inode == inode)
            .for_each(|it| it.content.clone_from(content));
        Ok(())
    }

    fn edit(&mut self, path: &str, node: &Node, is_resize: bool) -> Done {
        let (old, mut content) = (self.version(path, node)?, node.content.clone());
        self.touch(path);
        self.modify(node.inode, &mut content, is_resize)?;
        self.count("edit of a conflict file", is_conflict(path));
        let done = format!("edit {path} to {content:?}");
        self.model.replace(self.event, old, path, content);
        Ok(Some(done))
    }

    fn chmod(&mut self, path: &str, node: &Node) -> Done {
        // It differs from the initial mode and from that of every other event.
        let mode = 0o400 + u16::from(self.byte);
        let change = SetAttr { mode: Some(mode), ..SetAttr::default() };
        self.touch(path);
        self.member.must(AttrCommand::SetAttr { inode: node.inode, change, session: None })?;
        if !node.is_directory() {
            self.model.chmod(self.event, self.member.seen, self.version(path, node)?, mode);
        }
        Ok(Some(format!("chmod {mode:o} {path}")))
    }

    /// Records that the user has removed a name. Later writes to the file are lost, as POSIX specifies.
    fn forget(&mut self, path: &str, node: &Node) -> Checked {
        if node.is_directory() {
            self.model.remove_directory(self.event, self.member.seen | self.event, path);
        } else {
            let version = self.version(path, node)?;
            self.model.versions[version].ended_by |= self.event;
        }
        self.member.handles.retain(|it| it.inode != node.inode);
        self.count("resolution of a conflict", is_conflict(path));
        Ok(())
    }

    /// Returns the other files that are versions of the same path.
    fn rivals(&self, path: &str) -> Vec<(&'a str, &'a Node)> {
        let all = self.tree.iter().map(|(it, node)| (it.as_str(), node));
        all.filter(|(it, node)| *it != path && original(it) == original(path) && !node.is_directory())
            .collect()
    }

    fn has_distinct_rivals(&self, path: &str) -> bool {
        self.rivals(path).iter().all(|(it, node)| self.is_distinct(it, node))
    }

    /// Records that a user who takes one version from a path keeps the best of the others, whatever other regions do to it.
    /// Only the member knows their ranks. If it has no path for them, a pending rename has kept them all.
    fn keep_rival(&mut self, path: &str, node: &Node) -> Checked {
        let (state, rivals) = (&self.member.state, self.rivals(path));
        let row = state
            .path_table()
            .path_of(node.inode)
            .map(|key| state.path_table().path_row(&key))
            .unwrap_or_default();
        let mut ranked = row.entry.versions().iter().filter_map(|it| row.placed(it.dot));
        let Some(&(path, best)) = ranked.find_map(|it| rivals.iter().find(|rival| rival.1.inode == it.inode))
        else {
            return Ok(());
        };
        let version = self.version(path, best)?;
        self.count(
            "choice of a version that another region ended",
            self.model.versions[version].ended_by != 0,
        );
        self.model.replace(self.event, version, path, best.content.clone());
        Ok(())
    }

    fn remove(&mut self, path: &str, node: &Node) -> Done {
        if !self.has_distinct_rivals(path) {
            return Ok(None);
        }
        self.keep_rival(path, node)?;
        let (parent, name) = self.locate(path)?;
        self.forget(path, node)?;
        let command = if node.is_directory() {
            NameCommand::Rmdir { parent, name }
        } else {
            NameCommand::Unlink { parent, name }
        };
        self.member.must(command)?;
        self.keep(split(path).0);
        Ok(Some(format!("remove {path}")))
    }

    fn keep_one(&mut self, path: &str) -> Done {
        self.member.finish_moves()?;
        let files: Vec<_> =
            self.tree.iter().filter(|(it, node)| original(it) == path && !node.is_directory()).collect();
        let conflict = self
            .member
            .state
            .path_table()
            .key_at(path.as_bytes())
            .and_then(|key| self.member.state.path_table().conflict(&key));
        let Some(conflict) = conflict.filter(|_| files.iter().all(|(it, node)| self.is_distinct(it, node)))
        else {
            return Ok(None);
        };
        let mut discard: Vec<_> = conflict.versions.iter().map(|(dot, _, attr)| (*dot, attr.inode)).collect();
        require(discard.len() == files.len(), "conflicts_are_listed", || format!("{conflict:?}"))?;
        let keep =
            (!conflict.is_directory).then(|| discard.remove(usize::from(self.choice[1]) % files.len()));
        let (parent, name) = self.locate(path)?;
        self.member.must(NameCommand::Resolve(Resolution { parent, name, keep, discard }.into()))?;
        for (it, node) in files {
            if keep.is_some_and(|(_, inode)| inode == node.inode) {
                self.model.replace(self.event, self.version(it, node)?, path, node.content.clone());
            } else {
                self.forget(it, node)?;
            }
        }
        Ok(Some(format!("resolve {path}, keeping {keep:?}")))
    }

    /// Records that a directory must outlast the removal of a name from it.
    fn keep(&mut self, directory: &str) {
        let is_it = |it: &Version| it.kind == FileKind::Directory && it.path == directory;
        if !directory.is_empty() && !self.model.live(self.member.seen).any(|(_, it)| is_it(it)) {
            self.model.add(self.event, directory, FileKind::Directory, Content::default());
        }
    }

    fn rename(&mut self, path: &str, node: &Node, to: &str) -> Done {
        let target = self.tree.get(to);
        let is_replaceable = |it: &Node| {
            it.is_directory() == node.is_directory() && self.is_empty(to) && self.is_distinct(to, it)
        };
        let is_traceable =
            self.tree.iter().all(|(it, node)| !is_below(it, path) || self.is_distinct(it, node));
        if (self.model.is_interleaved && !is_traceable)
            || !self.has_distinct_rivals(path)
            || path == to
            || is_below(to, path)
            || !target.is_none_or(is_replaceable)
        {
            return Ok(None);
        }
        let ((parent, name), (new_parent, new_name)) = (self.locate(path)?, self.locate(to)?);
        if original(path) != to {
            self.keep_rival(path, node)?;
        }
        if let Some(target) = target {
            self.forget(to, target)?;
        }
        self.member.must(NameCommand::Rename {
            parent,
            name,
            new_parent,
            new_name,
            mode: RenameMode::Replace,
        })?;
        if node.is_directory() {
            self.move_tree(path, to);
        } else {
            self.model.replace(self.event, self.version(path, node)?, to, node.content.clone());
        }
        self.keep(split(path).0);
        Ok(Some(format!("rename {path} to {to}")))
    }

    fn move_tree(&mut self, from: &str, to: &str) {
        let (seen, moved) = (self.member.seen, |path: &str| format!("{to}{}", &path[from.len()..]));
        let below = self.tree.iter().filter(|(it, node)| !node.is_directory() && is_below(it, from));
        let files: Vec<_> = if self.model.is_interleaved {
            below.filter_map(|(it, node)| self.model.identify(seen, it, node)).collect()
        } else {
            let is_moved = |it: &Version| it.kind != FileKind::Directory && is_below(&it.path, from);
            self.model.live(seen).filter(|(_, it)| is_moved(it)).map(|(at, _)| at).collect()
        };
        self.count("rename of a tree with files", !files.is_empty());
        for old in files {
            let Version { path, content, .. } = self.model.versions[old].clone();
            self.model.replace(self.event, old, &moved(&path), content);
        }
        for (path, _) in
            self.tree.iter().filter(|(it, node)| node.is_directory() && (*it == from || is_below(it, from)))
        {
            self.model.remove_directory(self.event, seen, path);
            self.model.add(self.event, &moved(path), FileKind::Directory, Content::default());
        }
    }

    fn open(&mut self, path: &str, node: &Node) -> Done {
        if self.member.handles.len() == HANDLES_MAX {
            return Ok(None);
        }
        let version = self.version(path, node)?;
        self.member.handles.push(Handle { inode: node.inode, version, content: node.content.clone() });
        Ok(Some(format!("open {path}")))
    }

    fn use_handle(&mut self, change: Change) -> Done {
        let at = usize::from(self.choice[0]) % self.member.handles.len().max(1);
        let Some(Handle { inode, version, mut content }) = self.member.handles.get(at).cloned() else {
            return Ok(None);
        };
        if change == Change::Close {
            self.member.handles.remove(at);
            return Ok(Some(format!("close {inode}")));
        }
        let is_resize = self.choice[1].is_multiple_of(6);
        if let Some((path, node)) = self.tree.iter().find(|(_, node)| node.inode == inode) {
            return if self.is_distinct(path, node) { self.edit(path, node, is_resize) } else { Ok(None) };
        }
        // A merge has replaced or removed the file, so the write must link it again.
        if self.bug != Some(Bug::SkipRelink) {
            self.modify(inode, &mut content, is_resize)?;
        }
        self.member.finish_write()?;
        let tree = self.member.read_tree()?;
        let lost = || Violation {
            invariant: "no_write_is_lost",
            detail: format!("{inode} has no name after a write"),
        };
        let (path, _) = tree.iter().find(|(_, node)| node.inode == inode).ok_or_else(lost)?;
        let lineage = self.model.versions[version].lineage;
        let was_there =
            self.model.versions.iter().any(|it| it.lineage == lineage && it.path == original(path));
        require(was_there, "no_write_is_lost", || format!("{inode} was never at {path}"))?;
        self.model.touch(self.event, self.member.seen, &tree, path);
        self.count("write to a displaced file", true);
        let done = format!("write to the displaced {inode}, now {path} {content:?}");
        let new = self.model.add(self.event, path, FileKind::File, content);
        self.model.versions[new].lineage = lineage;
        Ok(Some(done))
    }
}
