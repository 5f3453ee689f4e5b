//! Jobs that clone, restore and remove trees, alone and after any history.

mod histories;
mod races;

use std::collections::BTreeMap;

use mooseng_types::quota::{Account, Amount};
use mooseng_types::{CHUNK_SIZE, ChunkIndex, FileKind, FormatVersion, FsError, InodeFlags, InodeId, SetAttr};

use super::pair::{PRIMARY, Pair, assert_clean, find, reap, restart, write};
use super::trees::{create, enable, walk};
use crate::command::{AttrCommand, ClusterCommand, NameCommand, QuotaCommand, RenameMode, TreeCommand};
use crate::quota::CreditRequest;
use crate::testing::World;
use crate::tests::quota::hard;
use crate::tree_job::{Existing, Job, NewJob, Outcome, Scope, Style, Task, User};
use crate::tree_snapshot::Origin;

const ROOT: InodeId = PRIMARY.root();
const DIR: FileKind = FileKind::Directory;
const FILE: FileKind = FileKind::File;

fn pair() -> Pair {
    let mut pair = Pair::new();
    super::trash::enable(&mut pair.primary);
    for world in [&mut pair.primary, &mut pair.mirror] {
        enable(world);
        world.done(ClusterCommand::RaiseLevel { level: FormatVersion::INTEGRITY });
    }
    pair
}

/// Runs a round in few steps.
fn ship(pair: &mut Pair) {
    let round = pair.begin(false);
    pair.stage(1 << 16);
    pair.fetch();
    pair.install(round, 999, |_| ());
}

fn user(uid: u32) -> User {
    User { uid, gid: uid, groups: vec![uid], is_privileged: uid == 0, client: "host".into() }
}

/// Takes a snapshot, and returns its number and its root.
fn snapshot(world: &mut World, root: InodeId) -> (u64, InodeId) {
    world.done(create(root, &world.state.applied_index().to_string(), Origin::Manual));
    let (number, snapshot) = world.state.trees().tree_snapshots().last_key_value().unwrap();
    (*number, snapshot.shown(root).unwrap())
}

fn cloning(source: InodeId, name: &str) -> Task {
    Task::Clone { source, name: World::name(name), existing: Existing::Refuse, style: Style::default() }
}

fn start(world: &mut World, uid: u32, directory: InodeId, task: Task) -> u64 {
    let token = world.state.applied_index();
    world.done(TreeCommand::StartJob(NewJob { token, directory, user: user(uid), task }));
    token
}

/// Runs a job to its end, with a restart before each step.
fn complete(world: &mut World, token: u64) -> Job {
    for _ in 0..200 {
        restart(world);
        world.run(TreeCommand::AdvanceJob(token));
        if let Some(job) = world.state.trees().job(token).filter(|job| job.outcome().is_some()).cloned() {
            assert_clean(world);
            return job;
        }
    }
    panic!("{:?} does not end", world.state.trees().job(token));
}

fn run(world: &mut World, uid: u32, directory: InodeId, task: Task) -> Job {
    let token = start(world, uid, directory, task);
    complete(world, token)
}

fn restore(world: &mut World, directory: InodeId, source: InodeId) -> Job {
    let (safety, _) = snapshot(world, directory);
    run(world, 0, directory, Task::Restore { source, safety })
}

fn error(job: &Job) -> Option<FsError> {
    job.problem.as_ref().map(|it| it.error)
}

/// Describes each path by what a copy keeps, and by the first path of the same object.
fn describe(world: &World, root: InodeId) -> BTreeMap<String, String> {
    let (state, mut paths) = (&world.state, BTreeMap::new());
    let mut open = vec![(root, String::new())];
    while let Some((inode, path)) = open.pop() {
        let entries =
            state.namespace().readdir(inode, 0, usize::MAX).map(|it| it.entries).unwrap_or_default();
        open.extend(entries.iter().map(|it| (it.inode, format!("{path}/{:?}", it.name))));
        paths.insert(path, inode);
    }
    let mut first_paths = BTreeMap::new();
    let described = paths.into_iter().map(|(path, inode)| {
        let attr = state.namespace().attributes(inode).unwrap();
        let extents =
            state.tables.shared_chunks().extents_from(inode, ChunkIndex::from_raw(0), usize::MAX).into_iter();
        let extents: Vec<_> =
            extents.map(|(chunk, row)| (chunk, row.index, row.valid_length, row.holes)).collect();
        let xattrs: Vec<_> = state
            .namespace()
            .listxattr(inode)
            .unwrap()
            .into_iter()
            .map(|name| (state.namespace().getxattr(inode, &name), name))
            .collect();
        let facts = (
            attr.kind,
            attr.mode,
            attr.uid,
            attr.size,
            attr.mtime,
            attr.allocated(),
            state.goals().class_of(inode),
        );
        let first = first_paths.entry(inode).or_insert(path.clone());
        (
            path,
            format!(
                "{first} {facts:?} {extents:?} {xattrs:?} {:?}",
                (state.namespace().inline(inode), state.namespace().readlink(inode))
            ),
        )
    });
    described.collect()
}

fn names(world: &World, directory: InodeId) -> usize {
    world.state.namespace().attributes(directory).unwrap().size as usize
}

fn trashed(world: &World) -> usize {
    world.rows().0.keys().filter(|key| key[0] == b'w').count()
}

fn set(world: &mut World, inode: InodeId, uid: u32, mode: u16) {
    let change = SetAttr { uid: Some(uid), gid: Some(uid), mode: Some(mode), ..SetAttr::default() };
    world.attr(AttrCommand::SetAttr { inode, change, session: None });
}

fn set_flags(world: &mut World, inode: InodeId, flags: InodeFlags) {
    world.attr(AttrCommand::SetFlags { inode, flags });
}

/// Makes a directory that takes several steps.
fn large_tree(world: &mut World) -> InodeId {
    let top = world.make(ROOT, "top", DIR);
    for number in 0..6 {
        let directory = world.make(top, &number.to_string(), DIR);
        (0..150).for_each(|number| _ = world.make(directory, &number.to_string(), FILE));
    }
    let image = world.make(top, "image", FILE);
    (0..600).for_each(|index| write(world, image, 2 * index, 5000));
    world.run(World::truncate(image, 2000 * CHUNK_SIZE, None));
    top
}

#[test]
fn large_clone_gets_its_name_last_and_reaches_the_mirror() {
    let mut pair = pair();
    let top = large_tree(&mut pair.primary);
    let (number, source) = snapshot(&mut pair.primary, top);
    let token = start(&mut pair.primary, 0, ROOT, cloning(source, "copy"));
    pair.primary.run(TreeCommand::AdvanceJob(token));
    assert!(find(&pair.primary, "copy").is_err());
    pair.primary.refused(FsError::InUse, TreeCommand::Remove(number));
    ship(&mut pair);
    assert_eq!(complete(&mut pair.primary, token).objects, 908);
    ship(&mut pair);
    pair.assert_equal();
    let world = &pair.primary;
    assert_eq!(describe(world, find(world, "copy").unwrap()), describe(world, top));
    assert_eq!(names(world, ROOT), 2);
}

#[test]
fn stopped_clone_leaves_nothing_at_any_step() {
    let world = &mut pair().primary;
    let top = large_tree(world);
    let (_, source) = snapshot(world, top);
    let image = world.lookup(source, "image").unwrap().inode;
    for (source, steps) in [(source, 1), (source, 2), (source, 3), (image, 1)] {
        let token = start(world, 0, ROOT, cloning(source, "copy"));
        (0..steps).for_each(|_| _ = world.run(TreeCommand::AdvanceJob(token)));
        assert_eq!(names(world, ROOT), 2);
        world.run(TreeCommand::StopJob(token, None));
        assert_eq!(complete(world, token).outcome(), Some(Outcome::Cancelled));
        assert_eq!((names(world, ROOT), trashed(world)), (1, 0));
    }
    assert!(world.rows().0.keys().all(|key| !key.starts_with(b"Vk")));
}

#[test]
fn clone_keeps_to_its_quota_and_waits_for_credit() {
    let world = &mut pair().primary;
    let (top, limited) = (world.make(ROOT, "top", DIR), world.make(ROOT, "limited", DIR));
    (0..99).for_each(|number| _ = world.make(top, &number.to_string(), FILE));
    let (account, (_, source)) = (Account::Directory(limited), snapshot(world, top));
    world.done(QuotaCommand::Set(account, hard(99, 0)));
    assert_eq!(error(&run(world, 0, limited, cloning(source, "copy"))), Some(FsError::QuotaExceeded));
    assert_eq!(names(world, limited), 0);

    world.done(QuotaCommand::Set(account, hard(100, 0)));
    let (session, need) = (world.session, Amount::object(0));
    world.done(QuotaCommand::Grant(CreditRequest {
        session,
        account,
        inode: limited,
        need,
        unlinked_bytes: 0,
    }));
    let token = start(world, 0, limited, cloning(source, "copy"));
    world.run(TreeCommand::AdvanceJob(token));
    assert_eq!(world.state.trees().job(token).unwrap().short_of, Some(account));
    world.done(QuotaCommand::Return(session, account));
    assert_eq!(complete(world, token).objects, 100);
}

#[test]
fn user_gets_no_secret_no_privilege_and_no_foreign_directory() {
    let world = &mut pair().primary;
    let (top, home) = (world.make(ROOT, "top", DIR), world.make(ROOT, "home", DIR));
    let (program, secret) = (world.make(top, "program", FILE), world.make(top, "secret", FILE));
    let pipe = world.make(top, "pipe", FileKind::Fifo);
    [(top, 0, 0o755), (home, 7, 0o755), (pipe, 0, 0o200), (program, 0, 0o4755), (secret, 0, 0o600)]
        .into_iter()
        .for_each(|(inode, uid, mode)| set(world, inode, uid, mode));
    let (_, source) = snapshot(world, top);
    let failed = run(world, 7, home, cloning(source, "copy"));
    assert_eq!(
        failed.problem.map(|it| (it.error, it.path)),
        Some((FsError::AccessDenied, b"copy/secret".into()))
    );
    let source = world.lookup(source, "program").unwrap().inode;
    assert_eq!(error(&run(world, 7, top, cloning(source, "copy"))), Some(FsError::AccessDenied));
    for (uid, name, mode) in [(7, "own", 0o755), (0, "kept", 0o4755)] {
        run(world, uid, home, cloning(source, name));
        assert_eq!(world.lookup(home, name).map(|attr| (attr.uid, attr.mode)), Ok((uid, mode)));
    }
    let removal = run(world, 7, ROOT, Task::Remove { name: World::name("top"), scope: Scope::All });
    assert_eq!((removal.objects, error(&removal), names(world, top)), (0, Some(FsError::AccessDenied), 3));
}

#[test]
fn only_marked_objects_bypass_the_trash() {
    let world = &mut pair().primary;
    let top = world.make(ROOT, "top", DIR);
    [("f", FILE), ("l", FileKind::Symlink)]
        .into_iter()
        .for_each(|(name, kind)| _ = world.make(top, name, kind));
    let (number, source) = snapshot(world, top);
    let style = Style { marks: true, ..Style::default() };
    run(world, 0, ROOT, Task::Clone { source, name: World::name("s"), existing: Existing::Merge, style });
    world.done(TreeCommand::Remove(number));
    let copy = find(world, "s").unwrap();
    world.make(copy, "mine", FileKind::Symlink);
    let removal = |name, scope| Task::Remove { name: World::name(name), scope };
    assert_eq!(error(&run(world, 0, ROOT, removal("s", Scope::Marked))), Some(FsError::NotPermitted));
    assert_eq!(names(world, copy), 3);
    assert_eq!(run(world, 0, ROOT, removal("s", Scope::MarkedPart)).objects, 2);
    assert_eq!((world.lookup(copy, "mine").is_ok(), trashed(world)), (true, 0));
    assert_eq!((run(world, 0, ROOT, removal("top", Scope::All)).objects, trashed(world)), (3, 3));
    assert_eq!(
        world.state.tables.trashed(top).unwrap().deleter,
        crate::history::Author::new("host", Some(0))
    );
}

#[test]
fn mark_of_a_directory_survives_a_merge_but_not_a_removal_in_it() {
    let world = &mut pair().primary;
    let top = world.make(ROOT, "top", DIR);
    world.make(top, "f", FILE);
    let (_, source) = snapshot(world, top);
    let style = Style { marks: true, ..Style::default() };
    for name in ["merged", "merged", "changed"].map(World::name) {
        let clone = Task::Clone { source, name, existing: Existing::Overwrite, style };
        assert_eq!(error(&run(world, 0, ROOT, clone)), None);
    }
    let mut remove = |directory: &str, name| {
        let directory = find(world, directory).unwrap_or(ROOT);
        error(&run(world, 0, directory, Task::Remove { name: World::name(name), scope: Scope::Marked }))
    };
    assert_eq!([remove("none", "merged"), remove("changed", "f")], [None; 2]);
    assert_eq!(remove("none", "changed"), Some(FsError::NotPermitted));
}

#[test]
fn removal_spares_a_directory_that_is_moved_away() {
    let world = &mut pair().primary;
    let top = large_tree(world);
    let token = start(world, 0, ROOT, Task::Remove { name: World::name("top"), scope: Scope::All });
    world.run(TreeCommand::AdvanceJob(token));
    let (name, new_name) = (World::name("top"), World::name("saved"));
    world.done(NameCommand::Rename {
        parent: ROOT,
        name,
        new_parent: ROOT,
        new_name,
        mode: RenameMode::Replace,
    });
    let before = walk(world, top).len();
    complete(world, token);
    assert_eq!(walk(world, top).len(), before);
}

#[test]
fn restore_brings_back_flags_and_quotas_and_spares_newer_files() {
    let world = &mut pair().primary;
    let top = world.make(ROOT, "top", DIR);
    let (log, limited) = (world.make(top, "log", FILE), world.make(top, "limited", DIR));
    set_flags(world, log, InodeFlags::APPEND);
    world.done(QuotaCommand::Set(Account::Directory(limited), hard(5, 5)));
    let (_, source) = snapshot(world, top);
    set_flags(world, log, InodeFlags::NONE);
    write(world, log, 0, 9);
    world.done(World::rmdir(top, "limited"));
    world.run(crate::TrashCommand::Purge { inodes: vec![limited] });
    reap(world);
    let added = world.make(top, "added", FILE);
    [log, added, top].into_iter().for_each(|inode| set_flags(world, inode, InodeFlags::IMMUTABLE));
    let (safety, _) = snapshot(world, top);
    set_flags(world, top, InodeFlags::NONE);
    world.make(top, "newer", FILE);

    let job = run(world, 0, top, Task::Restore { source, safety });
    assert_eq!((job.outcome(), job.left, trashed(world)), (Some(Outcome::Done), 1, 2));
    assert_eq!(world.lookup(top, "log").map(|it| (it.size, it.flags())), Ok((0, InodeFlags::APPEND)));
    assert_eq!(["added", "newer"].map(|name| world.lookup(top, name).is_ok()), [false, true]);
    let account = Account::Directory(world.lookup(top, "limited").unwrap().inode);
    assert_eq!(world.state.tables.quotas.limits.get(&account), hard(5, 5).as_ref());
}

#[test]
fn restore_keeps_to_the_quota_of_a_successor_and_ignores_one_outside() {
    let world = &mut pair().primary;
    let top = world.make(ROOT, "top", DIR);
    let old = world.make(top, "d", DIR);
    ["a", "b"].into_iter().for_each(|name| _ = world.make(old, name, FILE));
    let (_, source) = snapshot(world, top);
    let (name, mode) = (World::name("d"), RenameMode::Replace);
    world.done(NameCommand::Rename {
        parent: top,
        name: name.clone(),
        new_parent: ROOT,
        new_name: name,
        mode,
    });
    world.done(World::unlink(old, "a"));
    let new = world.make(top, "d", DIR);
    [old, new].into_iter().for_each(|it| world.done(QuotaCommand::Set(Account::Directory(it), hard(1, 0))));
    assert_eq!(world.state.trees().quota_in_way_of_restore(source, mooseng_types::TimeNs::from_raw(0)), None);
    assert_eq!((error(&restore(world, top, source)), names(world, new)), (Some(FsError::QuotaExceeded), 0));
    world.done(QuotaCommand::Set(Account::Directory(new), hard(2, 0)));
    assert_eq!((error(&restore(world, top, source)), names(world, new)), (None, 2));
}

fn rename(world: &mut World, (parent, name): (InodeId, &str), (new_parent, new_name): (InodeId, &str)) {
    let [name, new_name] = [name, new_name].map(World::name);
    world.done(NameCommand::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace });
}

#[test]
fn restore_spares_what_is_moved_in_after_its_safety_snapshot() {
    let world = &mut pair().primary;
    let top = world.make(ROOT, "top", DIR);
    [("directory", DIR), ("file", FILE)].into_iter().for_each(|(name, kind)| _ = world.make(top, name, kind));
    let (_, source) = snapshot(world, top);
    world.done(World::rmdir(top, "directory"));
    world.done(World::unlink(top, "file"));
    let outside = [("directory", DIR), ("other directory", DIR), ("file", FILE), ("other file", FILE)];
    let moved = outside.map(|(name, kind)| world.make(ROOT, name, kind));
    moved[..2].iter().for_each(|directory| _ = world.make(*directory, "inner", FILE));
    let (safety, _) = snapshot(world, top);
    outside.into_iter().for_each(|(name, _)| rename(world, (ROOT, name), (top, name)));
    assert_eq!(run(world, 0, top, Task::Restore { source, safety }).left, 4);
    assert_eq!(outside.map(|(name, _)| world.lookup(top, name).unwrap().inode), moved);
    assert_eq!([moved[0], moved[1]].map(|directory| names(world, directory)), [1, 1]);
    assert_eq!(
        world
            .state
            .trees()
            .directory_in_snapshot(moved[1], &world.state.trees().tree_snapshots()[&safety].wanted.name),
        None
    );
}

#[test]
fn pruned_directory_keeps_the_path_of_a_deleted_file() {
    let world = &mut pair().primary;
    let top = world.make(ROOT, "top", DIR);
    let (_, source) = snapshot(world, top);
    let added = world.make(top, "added", DIR);
    world.make(added, "deleted", FILE);
    world.done(World::unlink(added, "deleted"));
    restore(world, top, source);
    assert!(names(world, top) == 0 && world.state.tables.trashed(added).is_some());
}

#[test]
fn removal_passes_over_the_stage_of_a_clone() {
    let world = &mut pair().primary;
    let (top, around) = (large_tree(world), world.make(ROOT, "around", DIR));
    let (_, source) = snapshot(world, top);
    let token = start(world, 0, around, cloning(source, "copy"));
    world.run(TreeCommand::AdvanceJob(token));
    let removal = run(world, 0, ROOT, Task::Remove { name: World::name("around"), scope: Scope::All });
    assert_eq!((removal.objects, error(&removal)), (0, Some(FsError::InUse)));
    complete(world, token);
    assert_eq!(describe(world, find(world, "around/copy").unwrap()), describe(world, top));
}

#[test]
fn restore_visits_only_what_has_changed() {
    let world = &mut pair().primary;
    let top = large_tree(world);
    let (_, source) = snapshot(world, top);
    world.done(World::unlink(find(world, "top/3").unwrap(), "7"));
    let (safety, _) = snapshot(world, top);
    let token = start(world, 0, top, Task::Restore { source, safety });
    world.run(TreeCommand::AdvanceJob(token));
    world.run(TreeCommand::AdvanceJob(token));
    assert_eq!(
        world.state.trees().job(token).map(|it| (it.outcome(), it.objects)),
        Some((Some(Outcome::Done), 1))
    );
}

#[test]
fn restore_reaches_below_the_levels_that_snapshots_examine() {
    let world = &mut pair().primary;
    let top = world.make(ROOT, "top", DIR);
    let bottom = (0..1100).fold(top, |parent, _| world.make(parent, "d", DIR));
    let (_, source) = snapshot(world, top);
    world.make(bottom, "added", FILE);
    let (safety, _) = snapshot(world, top);
    let token = start(world, 0, top, Task::Restore { source, safety });
    while world.state.trees().job(token).unwrap().outcome().is_none() {
        world.run(TreeCommand::AdvanceJob(token));
    }
    assert_eq!((error(world.state.trees().job(token).unwrap()), names(world, bottom)), (None, 0));
}

#[test]
fn job_in_a_restored_backup_does_not_go_on() {
    let world = &mut pair().primary;
    let top = world.make(ROOT, "top", DIR);
    let token = start(world, 0, ROOT, Task::Remove { name: World::name("top"), scope: Scope::All });
    world.state.tables.timeline.holds_deletions = true;
    world.run(TreeCommand::AdvanceJob(token));
    assert_eq!(
        (world.state.trees().job(token).and_then(Job::outcome), find(world, "top")),
        (Some(Outcome::Failed), Ok(top))
    );
}
