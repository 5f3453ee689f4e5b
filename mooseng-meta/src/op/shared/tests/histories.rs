//! Random commands: the tree stays the function of the map, and no change goes without a dot.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::{ChunkIndex, ClassName, InodeFlags, StorageClass};
use proptest::prelude::*;

use super::*;
use crate::command::{ClassCommand, Command, CommandBatch, DelegatedOp, TrashCommand};
use crate::op::class;
use crate::op::fallocate::Fallocate;
use crate::reply::Reply;

/// A kind of step, and three numbers that choose its arguments.
type Step = (u8, [usize; 3]);

const KINDS: u8 = 30;
const NAMES: [&str; 3] = ["a", "b", "c"];

struct History {
    world: World,
    reserved: u64,
    /// The content that each version had when it was first seen.
    contents: BTreeMap<Dot, String>,
}

impl History {
    fn new(format: FormatVersion) -> Self {
        let mut world = member_of_format(format);
        world.state.limit_moved_paths(1);
        let default = world.state.tables.goals().classes().remove(0).1;
        let class = StorageClass { name: ClassName::parse("kept").unwrap(), trash_retention_s: 9, ..default };
        assert!(!matches!(world.run(ClassCommand::Create { class: Box::new(class) }), Reply::Refused(_)));
        let first = crate::op::reserve::reserve(&mut world.state.tables, TimeNs::from_raw(0));
        let Ok(Reply::Inodes(first)) = first else { panic!("{first:?}") };
        Self { world, reserved: first.raw(), contents: BTreeMap::new() }
    }

    /// Chooses among all objects, including orphans.
    fn object(&self, choice: usize, kind: Option<FileKind>) -> InodeId {
        let t = &self.world.state.tables;
        let mut all =
            t.rows.collect(b"i", &[], 999, |key, _| InodeId::from_raw(crate::key::number_at(key, 1)));
        all.retain(|inode| kind.is_none_or(|kind| t.inode(*inode).unwrap().kind == kind));
        all.get(choice % all.len().max(1)).copied().unwrap_or(ROOT)
    }

    /// Chooses an existing entry, which may be a conflict file.
    fn entry(&self, choice: usize) -> (InodeId, String, InodeId) {
        let all = self.world.state.tables.rows.collect(b"d", &[], 999, links::parse_entry);
        all.get(choice % all.len().max(1)).cloned().flatten().map_or((ROOT, "a".into(), ROOT), |it| {
            (it.0, String::from_utf8(it.1.as_bytes().to_vec()).unwrap(), it.2.inode)
        })
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each kind of command")]
    fn command(&mut self, (kind, [x, y, z]): Step) -> Command {
        let (directory, name) = (self.object(y, Some(FileKind::Directory)), NAMES[z % 3]);
        let (file, any) = (self.object(x, Some(FileKind::File)), self.object(x, None));
        let ((parent, old, target), session) = (self.entry(x), self.world.session);
        let (new_name, now) = (World::name(name), TimeNs::from_raw(self.world.state.applied_index() as i64));
        let moved = |mode| rename((parent, &old), (directory, name), mode);
        match kind {
            0..=1 => World::create(directory, name, FileKind::Directory).into(),
            2..=3 => World::create(directory, name, FileKind::File).into(),
            4 => World::create(directory, name, [FileKind::Symlink, FileKind::Fifo][x % 2]).into(),
            5 => [World::unlink, World::rmdir][y % 2](parent, &old).into(),
            6 => moved(RenameMode::Replace).into(),
            7 => rename((parent, &old), (self.entry(y).0, &self.entry(y).1), RenameMode::Exchange).into(),
            8 => {
                let (name, new_parent) = (World::name(&old), directory);
                NameCommand::Whiteout {
                    parent,
                    name,
                    new_parent,
                    new_name,
                    no_replace: false,
                    uid: 0,
                    gid: 0,
                }
                .into()
            }
            9 => {
                let parent = directory;
                NameCommand::CreateUnnamed {
                    parent,
                    mode: 0o600,
                    umasked: 0,
                    uid: 0,
                    gid: 0,
                    is_linkable: true,
                }
                .into()
            }
            10 if z % 2 == 0 => {
                let new = Some((file, "user.a".into(), "b".into()));
                NameCommand::Replace(Box::new(crate::Replacement {
                    parent: directory,
                    name: new_name,
                    expected: None,
                    new,
                }))
                .into()
            }
            10 => NameCommand::Link { inode: file, new_parent: directory, new_name }.into(),
            11..=12 => write(file).into(),
            13 => World::truncate(file, [0, 1, 9000][y % 3], Some(session)).into(),
            14 => World::grant_by(session, file, 0, &[]).into(),
            15 => match self.world.run(World::grant_by(session, file, 0, &[])) {
                Reply::Grant(grant) => self.world.commit(file, 9000, 0, &grant, y % 2 == 0).into(),
                _ => write(file).into(),
            },
            16 => {
                let (keep_size, punch) = (y % 2 == 0, z % 2 == 0);
                let change = Fallocate { session, inode: file, offset: 0, length: 9999, keep_size, punch };
                ContentCommand::Fallocate(change).into()
            }
            17 => set(any, SetAttr { mode: Some(y as u16), ..SetAttr::default() }).into(),
            18 => set_xattr(any, name, y % 3).into(),
            19 => AttrCommand::RemoveXattr { inode: any, name: name.into() }.into(),
            20 => {
                let flags = if y % 4 == 0 { InodeFlags::APPEND } else { InodeFlags::NONE };
                AttrCommand::SetFlags { inode: any, flags }.into()
            }
            21 => {
                let kept = self.world.state.tables.goals().classes().pop().unwrap().0;
                ClassCommand::Set { id: [kept, kept, class::DEFAULT][z % 3], inodes: vec![any, directory] }
                    .into()
            }
            22 => TrashCommand::Restore { inode: any, parent: directory, name: new_name }.into(),
            23 => {
                let parent = [directory, InodeId::LOST_AND_FOUND][x % 2];
                self.reserved += 1;
                let (change, inode) = (World::create(parent, name, FileKind::File), self.reserved);
                DelegatedOp::new(change.into(), (InodeId::from_raw(inode), None), now).unwrap().into()
            }
            24 => {
                let to = ([directory, InodeId::LOST_AND_FOUND][z % 2], name);
                let change = rename((parent, &old), to, RenameMode::Replace);
                DelegatedOp::new(change.into(), (target, None), now).unwrap().into()
            }
            25 => {
                let late = DeferredChange::new(write(file), now, None).unwrap();
                let changes = vec![late.into(), moved(RenameMode::NoReplace).into(), write(file).into()];
                CommandBatch::new(changes).unwrap().into()
            }
            _ => RepairCommand::ReapOrphans { inodes: vec![any] }.into(),
        }
    }

    fn step(&mut self, step: Step) {
        let (.., target) = self.entry(step.1[0]);
        let row = self.world.state.tables.inode(target).unwrap();
        match step.0 {
            27..=28 if target != ROOT && (!row.is_dir() || row.size == 0) => {
                supersede(&mut self.world, target)
            }
            29 => materialize(&mut self.world),
            _ => {
                let command = self.command(step);
                self.world.run(command);
            }
        }
        assert_eq!(check(&self.world.state), []);
        self.check_versions();
    }

    /// Checks that a dot identifies one content, and that the entries have the inodes' attributes.
    fn check_versions(&mut self) {
        let t = &self.world.state.tables;
        for path in t
            .path_table()
            .paths_in(keys::PATHS, None, usize::MAX)
            .iter()
            .map(|key| t.path_table().path_row(key))
        {
            for file in &path.files {
                let row = t.inode(file.inode).unwrap();
                let chunk =
                    t.chunk_at(file.inode, ChunkIndex::from_raw(0)).filter(|it| !it.1.is_uncommitted());
                let chunk = chunk.map(|(id, row)| (id, row.granted, row.committed));
                let content = format!("{:?}", (file.inode, row.size, t.inline(file.inode), chunk));
                assert_eq!(*self.contents.entry(file.dot).or_insert_with(|| content.clone()), content);
                let version = path.entry.version(file.dot).unwrap();
                assert_eq!(path.entry.attributes(version), attributes_of(t, file.inode, &row));
            }
            if let Some(inode) = path.directory {
                let mut actual = attributes_of(t, inode, &t.inode(inode).unwrap());
                let recorded = path.entry.directory_attributes().unwrap();
                actual.mtime = recorded.mtime;
                assert_eq!(actual, *recorded);
            }
        }
    }

    /// Compares a directory with the names that the entries alone give it. Returns the number of versions in it.
    fn check_tree(&self, directory: InodeId, hash: PathHash) -> usize {
        let (t, mut wanted, mut versions) = (&self.world.state.tables, BTreeSet::new(), 0);
        for key in t
            .path_table()
            .paths_in(keys::PATHS, None, usize::MAX)
            .into_iter()
            .filter(|key| key.parent == hash)
        {
            let entry = t.path_table().path_row(&key).entry;
            let inode = t.dentry(directory, &key.name).map_or(InodeId::from_raw(0), |dentry| dentry.inode);
            let below = self.check_tree(inode, key.path_hash());
            let visible = entry.visible(&key.name, below > 0);
            wanted.extend(visible.is_directory.then(|| (key.name.clone(), FileKind::Directory as u8)));
            wanted.extend(visible.files.into_iter().map(|file| (file.name, file.version.kind as u8)));
            versions += below + entry.versions().len();
        }
        let actual = links::entries(t, directory, usize::MAX).into_iter();
        assert_eq!(actual.map(|(name, dentry)| (name, dentry.kind as u8)).collect::<BTreeSet<_>>(), wanted);
        versions
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(100) })]

    #[test]
    fn tree_is_the_function_of_the_map(
        steps in prop::collection::vec((0..KINDS, [0usize..512, 0usize..512, 0usize..512]), 40..120),
        is_old in prop::bool::weighted(0.2),
    ) {
        let mut history = History::new(if is_old { FormatVersion::CELLS } else { FormatVersion::RESILIENCE });
        for step in steps {
            history.step(step);
        }
        materialize(&mut history.world);
        history.check_tree(ROOT, PathHash::ROOT);
    }
}
