//! Tests of ACLs and of the immutable and append-only flags.

use bytes::Bytes;
use mooseng_types::{
    Acl, AclKind, CHUNK_SIZE, FileKind, FormatVersion, FsError, InodeFlags, InodeId, SetAttr, TimeNs,
};

use crate::check::check;
use crate::command::{
    AttrCommand, ClusterCommand, Command, ContentCommand, DeferredChange, DelegatedOp, NameCommand,
    RenameMode, RepairCommand, XattrMode,
};
use crate::key;
use crate::reply::Reply;
use crate::testing::World;

const ROOT: InodeId = InodeId::ROOT;
const REFUSED: FsError = FsError::NotPermitted;
/// `u::rwx,u:9:rwx,g::r-x,m::rwx,o::---`
const SHARED: &[u8] =
    b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x07\0\x09\0\0\0\x04\0\x05\0\xff\xff\xff\xff\
    \x10\0\x07\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";

fn world() -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::POSIX });
    world
}

fn set_acl(inode: InodeId, kind: AclKind, value: &'static [u8]) -> AttrCommand {
    AttrCommand::SetAcl { inode, kind, value: Bytes::from_static(value), clears_set_gid: true }
}

fn set_xattr(inode: InodeId, name: &'static [u8], value: &'static [u8]) -> AttrCommand {
    AttrCommand::SetXattr { inode, name: name.into(), value: value.into(), mode: XattrMode::Any }
}

fn chmod(inode: InodeId, mode: u16) -> AttrCommand {
    AttrCommand::SetAttr { inode, change: SetAttr { mode: Some(mode), ..SetAttr::default() }, session: None }
}

fn create(name: &str, mode: u16, umasked: u16) -> NameCommand {
    let (name, kind, target) = (World::name(name), FileKind::File, Bytes::new());
    NameCommand::Create { parent: ROOT, name, kind, mode, umasked, uid: 1, gid: 2, rdev: 0, target }
}

fn rename((parent, name): (InodeId, &str), to: (InodeId, &str), mode: RenameMode) -> NameCommand {
    NameCommand::Rename {
        parent,
        name: World::name(name),
        new_parent: to.0,
        new_name: World::name(to.1),
        mode,
    }
}

fn write(inode: InodeId, offset: u32, append: bool) -> ContentCommand {
    ContentCommand::WriteInline { inode, offset, append, data: Bytes::from_static(b"data") }
}

fn access_acl(world: &World, inode: InodeId) -> Option<Acl> {
    Acl::parse(&world.state.namespace().getxattr(inode, AclKind::Access.attribute()).ok()?).unwrap()
}

fn shared_with_mode(mode: u16) -> Option<Acl> {
    Acl::parse(SHARED).unwrap().map(|acl| acl.with_mode(mode))
}

#[test]
fn acl_and_mode_follow_each_other() {
    let mut world = world();
    let file = world.attr(create("f", 0o6600, 0)).inode;
    assert_eq!(world.attr(set_acl(file, AclKind::Access, SHARED)).mode, 0o4770);
    world.attr(chmod(file, 0o640));
    assert_eq!(access_acl(&world, file), shared_with_mode(0o640));
    assert_eq!(world.state.namespace().listxattr(file).unwrap(), [AclKind::Access.attribute()]);
    world.refused(FsError::AccessDenied, set_acl(file, AclKind::Default, SHARED));
    world.refused(FsError::Invalid, set_xattr(file, AclKind::Access.attribute(), &SHARED[..20]));
    world.done(AttrCommand::RemoveXattr { inode: file, name: AclKind::Access.attribute().into() });
    assert_eq!(
        (access_acl(&world, file), world.state.namespace().attributes(file).unwrap().mode),
        (None, 0o640)
    );
    assert_eq!(check(&world.state), []);
}

#[test]
fn default_acl_replaces_umask_and_is_inherited_by_delegated_creates() {
    let mut world = world();
    assert_eq!(world.attr(create("plain", 0o600, 0o066)).mode, 0o600);
    world.attr(set_acl(ROOT, AclKind::Default, SHARED));
    let direct = world.attr(create("direct", 0o600, 0o066));
    assert_eq!((direct.mode, access_acl(&world, direct.inode)), (0o660, shared_with_mode(0o660)));

    let Reply::Inodes(first) = world.run(ClusterCommand::ReserveInodes) else { panic!() };
    let op = DelegatedOp::new(create("late", 0o660, 0).into(), (first, None), TimeNs::from_raw(99)).unwrap();
    let created = world.attr(op.clone());
    assert_eq!((world.attr(op), access_acl(&world, first)), (created, shared_with_mode(0o660)));

    world.done(World::unlink(ROOT, "late"));
    world.done(RepairCommand::ReapOrphans { inodes: vec![first] });
    assert_eq!(check(&world.state), []);
    world.state.tables.rows.delete(&key::acl(direct.inode, AclKind::Access));
    world.state.tables.rows.put(&key::acl(first, AclKind::Access), Bytes::from_static(b"x"));
    assert_eq!(check(&world.state).len(), 3, "a missing row, and a malformed one without an inode");
}

#[test]
fn nothing_new_is_stored_below_the_format_version() {
    let mut world = World::new();
    let flags = AttrCommand::SetFlags { inode: ROOT, flags: InodeFlags::APPEND };
    for command in [set_acl(ROOT, AclKind::Access, SHARED), flags] {
        assert_eq!(Command::from(command.clone()).format_version(), FormatVersion::POSIX);
        world.refused(FsError::NotSupported, command);
    }
    assert_eq!(Command::from(create("f", 0o600, 0o066)).format_version(), FormatVersion::POSIX);
    world.done(set_xattr(ROOT, AclKind::Default.attribute(), SHARED));
    assert!(world.attr(create("f", 0o666, 0)).flags().is_empty());
}

#[test]
fn restricted_file_refuses_changes_from_any_client() {
    for flags in [InodeFlags::IMMUTABLE, InodeFlags::APPEND] {
        let mut world = world();
        let [file, _] = ["f", "g"].map(|name| world.make(ROOT, name, FileKind::File));
        world.attr(write(file, 0, false));
        world.attr(AttrCommand::SetFlags { inode: file, flags });
        let (f, g, later) = ((ROOT, "f"), (ROOT, "g"), TimeNs::from_raw(99));
        let changes: [Command; 13] = [
            write(file, 3, false).into(),
            World::truncate(file, 3, None).into(),
            chmod(file, 0).into(),
            set_acl(file, AclKind::Access, SHARED).into(),
            set_xattr(file, b"user.a", b"").into(),
            NameCommand::Link { inode: file, new_parent: ROOT, new_name: World::name("h") }.into(),
            World::unlink(ROOT, "f").into(),
            rename(f, (ROOT, "h"), RenameMode::Replace).into(),
            rename(f, (InodeId::LOST_AND_FOUND, "h"), RenameMode::Replace).into(),
            rename(g, f, RenameMode::Replace).into(),
            rename(g, f, RenameMode::Exchange).into(),
            DelegatedOp::new(World::unlink(ROOT, "f").into(), (file, None), later).unwrap().into(),
            DeferredChange::new(write(file, 0, false), later, None).unwrap().into(),
        ];
        changes.into_iter().for_each(|change| world.refused(REFUSED, change));
        let additions: [Command; 2] =
            [write(file, 0, true).into(), World::grant_by(world.session, file, 0, &[]).into()];
        for addition in additions {
            let is_refused = world.run(addition) == Reply::Refused(REFUSED);
            assert_eq!(is_refused, flags == InodeFlags::IMMUTABLE);
        }
    }
}

#[test]
fn restricted_directory_keeps_its_entries() {
    for flags in [InodeFlags::IMMUTABLE, InodeFlags::APPEND] {
        let mut world = world();
        let dir = world.make(ROOT, "d", FileKind::Directory);
        world.make(dir, "sub", FileKind::Directory);
        let full = world.make(ROOT, "full", FileKind::Directory);
        world.make(full, "f", FileKind::File);
        let [_, other] = [dir, ROOT].map(|parent| world.make(parent, "f", FileKind::File));
        world.attr(AttrCommand::SetFlags { inode: dir, flags });
        for change in [
            World::unlink(dir, "f"),
            World::rmdir(dir, "sub"),
            World::rmdir(ROOT, "d"),
            rename((ROOT, "d"), (ROOT, "full"), RenameMode::Replace),
            rename((dir, "f"), (dir, "g"), RenameMode::Replace),
            rename((ROOT, "f"), (dir, "f"), RenameMode::Replace),
        ] {
            world.refused(REFUSED, change);
        }
        for addition in [
            World::create(dir, "new", FileKind::File),
            NameCommand::Link { inode: other, new_parent: dir, new_name: World::name("link") },
            rename((ROOT, "f"), (dir, "moved"), RenameMode::Replace),
        ] {
            let is_refused = world.run(addition) == Reply::Refused(REFUSED);
            assert_eq!(is_refused, flags == InodeFlags::IMMUTABLE);
        }
    }
}

#[test]
fn new_flag_waits_for_write_leases_and_appender_keeps_its_chunk() {
    let mut world = world();
    let file = world.make(ROOT, "f", FileKind::File);
    let set = AttrCommand::SetFlags { inode: file, flags: InodeFlags::APPEND };
    let grant = world.grant(file, 0);
    assert!(world.state.session_table().lease_conflict(&set.clone().into()).is_some());
    world.refused(FsError::LeaseHeld, set.clone());
    world.attr(world.commit(file, 10, 0, &grant, true));
    world.attr(set);

    let grant = world.grant(file, 0);
    world.attr(world.commit(file, CHUNK_SIZE, 0, &grant, false));
    assert_eq!(world.grant(file, 0).version, grant.version);
    world.attr(world.commit(file, CHUNK_SIZE, 0, &grant, true));
    world.refused(REFUSED, World::grant_by(world.session, file, 0, &[]));
    world.grant(file, 1);
}
