//! Quotas and credit.

use bytes::Bytes;
use mooseng_types::quota::{Account, Amount, ByteCount, UNLIMITED};
use mooseng_types::{CellId, FileKind, FormatVersion, FsError, InodeId, SessionId, SetAttr, TimeNs};

use crate::command::QuotaCommand;
use crate::quota::{CreditRequest, Quota, Shortage};
use crate::testing::World;
use crate::{
    AttrCommand, ClusterCommand, CommandBatch, ContentCommand, MetaState, NameCommand, RenameMode,
    RepairCommand, Reply, check,
};

const FULL: FsError = FsError::QuotaExceeded;
const NOW: TimeNs = TimeNs::from_raw(0);

pub(super) fn hard(inodes: u64, bytes: u64) -> Option<Quota> {
    Some(Quota {
        soft: Amount::UNLIMITED,
        hard: Amount { inodes, bytes },
        grace_s: 60,
        path: Bytes::new(),
        counts: ByteCount::Length,
    })
}

/// Returns a directory with a quota, and an empty file in it.
fn limited(quota: Option<Quota>) -> (World, InodeId, InodeId) {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
    let directory = world.make(InodeId::ROOT, "d", FileKind::Directory);
    let file = world.make(directory, "f", FileKind::File);
    world.done(QuotaCommand::Set(Account::Directory(directory), quota));
    (world, directory, file)
}

fn request(session: SessionId, directory: InodeId, bytes: u64) -> CreditRequest {
    CreditRequest {
        session,
        account: Account::Directory(directory),
        inode: directory,
        need: Amount::of_bytes(bytes),
        unlinked_bytes: 0,
    }
}

fn commit(world: &World, inode: InodeId, size_at_least: u64) -> ContentCommand {
    ContentCommand::CommitWrite {
        session: world.session,
        inode,
        size_at_least,
        mtime: None,
        chunks: Vec::new(),
    }
}

#[test]
fn limits_are_exact_and_deletion_always_works() {
    let (mut world, directory, file) = limited(hard(2, 100));
    let creates = ["a", "b"].map(|name| World::create(directory, name, FileKind::File).into());
    let replies = world.run(CommandBatch::new(creates.to_vec()).unwrap());
    assert!(matches!(&replies, Reply::Batch(it) if it[1] == Reply::Refused(FULL)), "{replies:?}");
    world.refused(FsError::Exists, World::create(directory, "a", FileKind::File));
    world.refused(FULL, World::truncate(file, 101, None));
    world.attr(World::truncate(file, 100, None));
    world.done(QuotaCommand::Set(Account::Directory(directory), hard(0, 0)));
    world.attr(World::truncate(file, 50, None));
    ["a", "f"].into_iter().for_each(|name| world.done(World::unlink(directory, name)));
    world.done(World::rmdir(InodeId::ROOT, "d"));
    world.done(RepairCommand::ReapOrphans { inodes: vec![directory] });
    assert_eq!((world.state.accounts().quota_count(), check(&world.state)), (0, vec![]));
}

#[test]
fn credit_survives_a_restart_and_blocks_others_until_its_session_lapses() {
    let (mut world, directory, file) = limited(hard(UNLIMITED, 100));
    let (session, other) = (world.session, world.open(2));
    world.done(QuotaCommand::Grant(request(session, directory, 100)));
    world.flush();
    world.state = MetaState::open(world.store.clone(), CellId::ROOT).unwrap();
    world.refused(FULL, World::truncate(file, 1, None));
    world.numbered(1, 0, commit(&world, file, 60));
    let assess = |world: &World, bytes| {
        world.state.accounts().assess_credit(&request(other, directory, bytes), NOW).map(|it| it.bytes)
    };
    assert_eq!([assess(&world, 40), assess(&world, 41)], [Err(Shortage::Held), Err(Shortage::Exceeded)]);
    world.done(ClusterCommand::LapseSession { session });
    assert_eq!(assess(&world, 40), Ok(40));
    world.done(ClusterCommand::CloseSession { session });
    assert_eq!(check(&world.state), []);
}

#[test]
fn write_back_without_credit_is_accepted_up_to_the_overdraft() {
    let (mut world, directory, file) = limited(hard(UNLIMITED, 0));
    let refused = (1..100).find(|&chunks| {
        world.done(QuotaCommand::Return(world.session, Account::Directory(directory)));
        world.numbered(chunks, chunks, commit(&world, file, chunks << 26)) == Reply::Refused(FULL)
    });
    assert_eq!(refused, Some(66));
}

#[test]
fn soft_limit_applies_after_the_grace_period_until_usage_falls() {
    let soft = Amount { inodes: UNLIMITED, bytes: 10 };
    let (mut world, directory, file) = limited(hard(UNLIMITED, 100).map(|it| Quota { soft, ..it }));
    let limit = |world: &World, ms| {
        world.state.accounts().quota(Account::Directory(directory), NOW.plus_ms(ms)).unwrap().limit.bytes
    };
    world.attr(World::truncate(file, 11, None));
    assert_eq!([limit(&world, 59_000), limit(&world, 61_000)], [100, 10]);
    world.attr(World::truncate(file, 8, None));
    assert_eq!((limit(&world, 61_000), world.state.accounts().quotas_near_limit(9)), (100, vec![]));
}

#[test]
fn objects_stay_under_their_directory_quota() {
    let (mut world, parent, inode) = limited(hard(9, 9));
    let (name, below) = (World::name("f"), world.make(parent, "below", FileKind::Directory));
    let rename = |new_parent| NameCommand::Rename {
        parent,
        name: name.clone(),
        new_parent,
        new_name: name.clone(),
        mode: RenameMode::Replace,
    };
    world.refused(FsError::CrossDevice, rename(InodeId::ROOT));
    world.refused(
        FsError::CrossDevice,
        NameCommand::Link { inode, new_parent: InodeId::ROOT, new_name: name.clone() },
    );
    world.done(rename(below));
}

#[test]
fn new_owner_needs_room_for_the_whole_file() {
    let (mut world, _, inode) = limited(None);
    world.done(QuotaCommand::Set(Account::Group(7), hard(9, 9)));
    let chgrp =
        AttrCommand::SetAttr { inode, change: SetAttr { gid: Some(7), ..SetAttr::default() }, session: None };
    world.attr(World::truncate(inode, 10, None));
    world.refused(FULL, chgrp.clone());
    world.attr(World::truncate(inode, 9, None));
    world.attr(chgrp);
    world.refused(FULL, World::truncate(inode, 10, None));
}

/// Like `limited`, at format version 21.
fn limited_to(bytes: u64, counts: ByteCount) -> (World, InodeId, InodeId) {
    let (mut world, directory, file) = limited(None);
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::INTEGRITY });
    let quota = hard(UNLIMITED, bytes).map(|it| Quota { counts, ..it });
    world.done(QuotaCommand::Set(Account::Directory(directory), quota));
    (world, directory, file)
}

#[test]
fn quota_on_allocated_bytes_admits_a_thin_image_and_counts_its_data() {
    let (mut world, directory, file) = limited_to(1 << 20, ByteCount::Allocated);
    world.attr(World::truncate(file, 1 << 40, None));
    let used = |world: &World| {
        world.state.accounts().quota(Account::Directory(directory), TimeNs::from_raw(0)).unwrap().used.bytes
    };
    assert_eq!(used(&world), 0);
    let grant = world.grant(file, 0);
    let mut commit = world.commit(file, 1 << 16, 0, &grant, true);
    if let ContentCommand::CommitWrite { chunks, .. } = &mut commit {
        let blocks = chunks[0].blocks.insert(Default::default());
        blocks.written.insert(0..1 << 16);
    }
    world.attr(commit);
    assert_eq!(used(&world), 1 << 16);
}

#[test]
fn open_unlinked_files_shrink_the_credit() {
    let (mut world, directory, _) = limited_to(1000, ByteCount::Length);
    let beside = |need| CreditRequest { unlinked_bytes: 900, ..request(world.session, directory, need) };
    assert_eq!(
        world.state.accounts().assess_credit(&beside(101), TimeNs::from_raw(0)),
        Err(Shortage::Exceeded)
    );
    world.done(QuotaCommand::Grant(beside(50)));
    assert!(
        (50..=100).contains(
            &world.state.accounts().last_credit(Account::Directory(directory), world.session).bytes
        )
    );
}

#[test]
fn prepaid_file_passes_a_full_quota_until_it_has_a_name() {
    let (mut world, parent, file) = limited(hard(9, 100));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::INTEGRITY });
    world.attr(World::truncate(file, 100, None));
    let (mode, umasked, uid, gid) = (0o600, 0, 0, 0);
    let plain =
        world.attr(NameCommand::CreateUnnamed { parent, mode, umasked, uid, gid, is_linkable: true }).inode;
    let prepaid = world.attr(NameCommand::CreatePrepaid { parent, mode, umasked, uid, gid }).inode;
    let link = |inode| NameCommand::Link {
        inode,
        new_parent: parent,
        new_name: mooseng_types::FileName::parse(b"new").unwrap(),
    };
    for inode in [plain, prepaid] {
        world.attr(commit(&world, inode, 100));
    }
    assert!(
        world.state.accounts().quota_charges(prepaid).is_empty()
            && !world.state.accounts().quota_charges(plain).is_empty()
    );
    world.refused(FULL, link(plain));
    assert_eq!(world.attr(link(prepaid)).rdev, 0);
    world.refused(FULL, World::truncate(prepaid, 101, None));
}
