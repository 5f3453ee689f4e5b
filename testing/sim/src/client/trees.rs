//! Changes a tree, takes snapshots and clones of it, and compares all of them and their totals with models.
//!
//! A client that dies abandons its tree. Its successors go on to check its snapshots.

use mooseng_client::file::Syscall;
use mooseng_protocol::pb;
use mooseng_types::{FsError, InodeId, snapshot};

use super::data::Written;
use super::{Client, Expired, RETRY, Size};
use crate::invariants::{check_tree, same_reply};
use crate::oracle::{Model, NodeId, Op, PrivateDir};

const SNAPSHOTS_MAX: usize = 5;

/// A snapshot's directory and token.
type Key = (u64, u64);

impl Client {
    fn draw(&self, below: usize) -> usize {
        self.call.port.rng(|rng| rng.below(below.max(1) as u64)) as usize
    }

    fn pick<T: Clone>(&self, all: impl IntoIterator<Item = T>) -> Option<T> {
        let all: Vec<T> = all.into_iter().collect();
        self.call.port.rng(|rng| rng.pick(&all).cloned())
    }

    fn must<T>(&self, what: &str, result: Result<T, FsError>) -> Result<T, Expired> {
        result
            .map_err(|error| self.report_violation(format!("trees_match: {what}: {error}")))
            .or(Err(Expired))
    }

    fn snapshots(&self) -> Vec<(Key, Option<Model>)> {
        self.oracle.borrow().trees.snapshots.clone().into_iter().collect()
    }

    /// Each incarnation of a client has its own tree.
    async fn ensure_tree(&mut self) -> Result<(), Expired> {
        if self.tree.inode(0) == 0 {
            self.oracle.borrow_mut().trees.wanted = None;
            let made = self.call.create(self.call.root(), &format!("tree{}", self.incarnation), true).await?;
            self.tree.set_inode(0, self.must("mkdir", made)?.inode);
        }
        Ok(())
    }

    pub(super) async fn use_tree(&mut self) -> Result<(), Expired> {
        self.ensure_tree().await?;
        let Some(node) = self.pick(self.tree.files()) else { return self.write_packed().await };
        match self.draw(24) {
            0..=3 => self.replace_snapshot().await,
            4..=6 => self.clone_into(node).await,
            7..=8 => self.punch_file(node).await,
            9 => self.write_packed().await,
            10 => self.trash_and_restore().await,
            11..=12 => {
                let (offset, length) = [(0, 70_000), (self.draw(70_000), 2000)][self.draw(2)];
                self.change_tree(Op::Write {
                    node,
                    offset,
                    data: self.call.port.rng(|rng| rng.bytes(length)),
                })
                .await
            }
            _ => match self.choose(&self.tree) {
                Some(op) => self.change_tree(op).await,
                None => Ok(()),
            },
        }
    }

    async fn change_tree(&mut self, op: Op) -> Result<(), Expired> {
        self.call.port.note(|| format!("tree: {op:?}"));
        let answer = match &op {
            Op::Write { node, offset, data } => {
                match self.call.write_synced(self.tree.inode(*node), *offset, data).await? {
                    Written::Yes(attr) => Ok(Some(attr)),
                    Written::Lost => return Err(Expired),
                }
            }
            op => self.perform(&self.tree.clone(), op).await?,
        };
        if let Op::Rmdir { dir, name } | Op::Rename { new_dir: dir, new_name: name, .. } = &op
            && let Some(removed) = self.tree.find(*dir, name).filter(|_| answer == Err(FsError::InUse))
            && self.snapshots().iter().any(|((root, _), _)| *root == self.tree.inode(removed))
        {
            return Ok(());
        }
        let expected = self.tree.apply(&op);
        if let (Ok(Some(attr)), Ok(Some(node))) = (&answer, &expected) {
            self.tree.set_inode(*node, attr.inode);
        }
        same_reply(&op, &answer, &expected, &self.tree).into_iter().for_each(|it| self.report_violation(it));
        Ok(())
    }

    /// Adds a file that exists already to the model.
    fn adopt(&mut self, (dir, name): (NodeId, String), inode: u64, data: Vec<u8>) -> Result<Op, Expired> {
        let made = self.tree.apply(&Op::Create { dir, name });
        let node = self.must("model", made)?.ok_or(Expired)?;
        self.tree.set_inode(node, inode);
        let write = Op::Write { node, offset: 0, data };
        self.tree.apply(&write).ok();
        Ok(write)
    }

    async fn write_packed(&mut self) -> Result<(), Expired> {
        let (name, data) = (["a", "b", "c"][self.draw(3)], Size::Packed.draw(&self.call.port));
        self.change_tree(Op::Unlink { dir: 0, name: name.into() }).await?;
        let inode = self.write_and_close((self.tree.inode(0), name), &data).await?.ok_or(Expired)?.inode;
        self.flush().await?;
        let write = self.adopt((0, name.into()), inode.raw(), data)?;
        // Only packed content is durable without a sync.
        let is_durable =
            self.call.process.is_undisturbed() && !self.oracle.borrow().unsynced.contains(&inode);
        if is_durable { Ok(()) } else { self.change_tree(write).await }
    }

    async fn punch_file(&mut self, node: NodeId) -> Result<(), Expired> {
        let Some(size) = self.tree.file(node).map(|it| it.0.len()).filter(|size| *size > 0) else {
            return Ok(());
        };
        let offset = self.draw(2) * self.draw(size);
        let end = size - self.draw(2) * self.draw(size - offset);
        let (process, inode) = (&self.call.process, InodeId::from_raw(self.tree.inode(node)));
        let mut errors = process.open(inode).await.or(Err(Expired))?;
        process.punch(inode, offset as u64..end as u64).await.or(Err(Expired))?;
        process.with(inode, |file| file.report_error(&mut errors, Syscall::Sync)).or(Err(Expired))?;
        process.close(inode);
        self.tree.apply(&Op::Write { node, offset, data: vec![0; end - offset] }).ok();
        Ok(())
    }

    /// Deletes a file, takes a snapshot without it, and has it restored in any directory.
    async fn trash_and_restore(&mut self) -> Result<(), Expired> {
        let Some((name, node)) = self.pick(self.tree.entries(0)) else { return Ok(()) };
        let Some(data) =
            self.tree.file(node).filter(|it| it.1 == 1 && !it.0.is_empty()).map(|it| it.0.clone())
        else {
            return Ok(());
        };
        let (inode, dir) = (self.tree.inode(node), self.pick(self.tree.dirs()).unwrap_or(0));
        self.change_tree(Op::Unlink { dir: 0, name: name.clone() }).await?;
        self.change_tree(Op::Unlink { dir, name: name.clone() }).await?;
        self.replace_snapshot().await?;
        let parent = self.tree.inode(dir);
        self.oracle.borrow_mut().trees.wanted =
            Some(pb::RestoreTrashRequest { inode, parent, name: name.clone().into() });
        while self.call.lookup(parent, &name).await.is_err() {
            self.call.port.sleep(RETRY).await;
        }
        self.oracle.borrow_mut().trees.wanted = None;
        self.adopt((dir, name), inode, data).map(drop)
    }

    /// Replaces a file's content by that of a file in the tree or in a snapshot.
    async fn clone_into(&mut self, node: NodeId) -> Result<(), Expired> {
        let (mut source, model) = match self.pick(self.snapshots()).filter(|_| self.draw(2) == 0) {
            Some((key, Some(model))) => (self.must("open", self.root_of(key).await)?, model),
            _ => (self.tree.inode(0), self.tree.clone()),
        };
        let files = model.paths().into_iter().filter_map(|(path, it)| Some((path, model.file(it)?.0)));
        let Some((path, data)) = self.pick(files.filter(|it| !it.1.is_empty())) else { return Ok(()) };
        for name in path.split('/').skip(1) {
            source = self.must("lookup", self.call.lookup(source, name).await)?.inode;
        }
        if self.tree.file(node).is_some_and(|it| it.0.len() > data.len()) {
            self.change_tree(Op::Truncate { node, size: data.len() }).await?;
        }
        let (inode, length) = (self.tree.inode(node), data.len() as u64);
        for file in [source, inode] {
            self.call.process.release_file_leases(InodeId::from_raw(file)).await;
        }
        let request =
            |meta| pb::ShareChunksRequest { meta: Some(meta), inode, source, length, ..Default::default() };
        let write = Op::Write { node, offset: 0, data: data.clone() };
        match self.call.change(inode, request).await? {
            Err(FsError::NotSupported) => return self.change_tree(write).await,
            shared => self.must("share", shared)?,
        };
        self.tree.apply(&write).ok();
        self.oracle.borrow_mut().trees.cloned += 1;
        Ok(())
    }

    /// Returns whether the snapshot exists.
    async fn hold(&self, (inode, token): Key, release: bool) -> Result<bool, Expired> {
        let reply =
            self.call.query(|_| pb::HoldSnapshotRequest { inode, token, release, dry_run: false }).await;
        Ok(self.must("hold", reply)?.is_taken)
    }

    /// Removes any one snapshot if there are many.
    async fn make_room_for_snapshot(&self) -> Result<(), Expired> {
        match self.snapshots().get(self.draw(SNAPSHOTS_MAX)).filter(|_| self.snapshots().len() > 2) {
            Some((key, model)) => self.remove_snapshot(*key, model.as_ref()).await,
            None => Ok(()),
        }
    }

    /// Takes a snapshot of any directory.
    async fn replace_snapshot(&self) -> Result<(), Expired> {
        self.make_room_for_snapshot().await?;
        self.take_snapshot(self.draw(2) * self.pick(self.tree.dirs()).unwrap_or(0)).await
    }

    pub(super) async fn patch_tree(&mut self) -> Result<(), Expired> {
        const NAME: &str = "patched";
        self.ensure_tree().await?;
        self.change_tree(Op::Create { dir: 0, name: NAME.into() }).await?;
        let (node, data) =
            (self.tree.find(0, NAME).ok_or(Expired)?, self.call.port.rng(|rng| rng.bytes(70_000)));
        self.change_tree(Op::Write { node, offset: 0, data }).await?;
        self.take_snapshot(0).await?;
        self.change_tree(Op::Write { node, offset: 100, data: b"patch".into() }).await
    }

    /// Fills a stack of patches twice. Each patch is small and hides no other, so only merges bound the stack.
    pub(super) async fn roll_tree(&mut self) -> Result<(), Expired> {
        const NAME: &str = "rolled";
        self.ensure_tree().await?;
        self.change_tree(Op::Unlink { dir: 0, name: NAME.into() }).await?;
        self.change_tree(Op::Create { dir: 0, name: NAME.into() }).await?;
        let (node, data) =
            (self.tree.find(0, NAME).ok_or(Expired)?, self.call.port.rng(|rng| rng.bytes(70_000)));
        self.change_tree(Op::Write { node, offset: 0, data }).await?;
        for _ in 0..36 {
            self.make_room_for_snapshot().await?;
            self.take_snapshot(0).await?;
            let (offset, data) = (self.draw(70_000), self.call.port.rng(|rng| rng.bytes(200)));
            self.change_tree(Op::Write { node, offset, data }).await?;
        }
        Ok(())
    }

    async fn take_snapshot(&self, dir: NodeId) -> Result<(), Expired> {
        let key = (self.tree.inode(dir), self.call.port.rng(|rng| rng.below(u64::MAX)));
        self.oracle.borrow_mut().trees.snapshots.insert(key, None);
        while !self.hold(key, false).await? {
            self.call.port.sleep(RETRY).await;
        }
        self.oracle.borrow_mut().trees.snapshots.insert(key, Some(self.tree.below(dir)));
        Ok(())
    }

    async fn remove_snapshot(&self, key: Key, model: Option<&Model>) -> Result<(), Expired> {
        if let Some(model) = model {
            self.compare_snapshot(key, model).await;
        }
        self.oracle.borrow_mut().trees.snapshots.insert(key, None);
        self.hold(key, true).await?;
        self.oracle.borrow_mut().trees.snapshots.remove(&key);
        Ok(())
    }

    async fn root_of(&self, (directory, token): Key) -> Result<u64, FsError> {
        let lookup = |parent: u64, name: String| {
            self.call.query(move |_| pb::LookupRequest {
                parent,
                name: name.clone().into(),
                ..Default::default()
            })
        };
        let all = lookup(directory, snapshot::DIRECTORY.into()).await?.attr.unwrap_or_default();
        Ok(lookup(all.inode, snapshot::temporary_name(token)).await?.attr.unwrap_or_default().inode)
    }

    async fn compare_snapshot(&self, key: Key, model: &Model) {
        let compared = async { self.compare(self.root_of(key).await?, model).await };
        self.must("a snapshot", compared.await).ok();
        self.oracle.borrow_mut().trees.compared += 1;
    }

    async fn compare(&self, inode: u64, model: &Model) -> Result<(), FsError> {
        let found = self.call.walk(inode).await?.into_iter();
        let found =
            found.map(|(path, content)| (path, content.map(|it| it.excuse(&self.oracle.borrow())))).collect();
        let expected = PrivateDir {
            name: String::new(),
            is_created: true,
            model: model.clone(),
            earlier: Vec::new(),
            pending: None,
        };
        let mut problems = check_tree(&expected, &found);

        let usage = self.call.query(|_| pb::GetUsageRequest { inode }).await?;
        // A file with a name outside the tree may count there.
        let total = |with_outside: bool| {
            let names = |node: NodeId| model.paths().into_values().filter(|it| *it == node).count() as u32;
            let files = model
                .files()
                .into_iter()
                .filter_map(|node| model.file(node).filter(|it| with_outside || it.1 == names(node)));
            files.fold((0, 0), |(count, bytes), it| (count + 1, bytes + it.0.len() as u64))
        };
        let (least, most) = (total(false), total(true));
        if usage.directories != model.dirs().len() as u64
            || !(least.0..=most.0).contains(&usage.files)
            || !(least.1..=most.1).contains(&usage.length_bytes)
        {
            problems.push(format!("{usage:?}, expected {least:?} to {most:?}"));
        }
        problems
            .into_iter()
            .for_each(|problem| self.report_violation(format!("trees_match: {inode}: {problem}")));
        Ok(())
    }

    pub(super) async fn check_trees(&self) {
        if self.tree.inode(0) != 0 {
            self.must("the tree", self.compare(self.tree.inode(0), &self.tree).await).ok();
        }
        for (key, model) in self.snapshots().into_iter().filter_map(|(key, model)| Some((key, model?))) {
            self.compare_snapshot(key, &model).await;
        }
    }

    /// Removes files and snapshots in a random order.
    pub(super) async fn remove_trees(&self) -> Result<(), Expired> {
        let mut open = vec![self.call.root()];
        while let Some(dir) = open.pop() {
            for (name, inode, is_dir) in self.must("list", self.call.pages(dir, 100).await)? {
                if is_dir {
                    open.push(inode)
                } else {
                    self.must("unlink", self.call.unlink(dir, &name).await?)?
                }
                if let Some((key, model)) = self.snapshots().get(self.draw(4 * SNAPSHOTS_MAX)) {
                    self.remove_snapshot(*key, model.as_ref()).await?;
                }
            }
        }
        self.remove_snapshots().await
    }

    pub(super) async fn remove_snapshots(&self) -> Result<(), Expired> {
        while let Some((key, model)) = self.pick(self.snapshots()) {
            self.remove_snapshot(key, model.as_ref()).await?;
        }
        Ok(())
    }
}
