//! File locks: conflicts, delegations, limits, revocation and its fence.

use std::sync::Arc;

use mooseng_types::lock::{FILE_LOCKS_MAX, Lock, LockKind, LockMode, LockOwner, LockRange};
use mooseng_types::{FileKind, FormatVersion, FsError, InodeId, SessionId, TimeNs};

use crate::check::check;
use crate::command::{
    ClusterCommand, Command, CommandBatch, Entry, LockCommand, RepairCommand, TrashCommand,
};
use crate::key;
use crate::reply::Reply;
use crate::state::MetaState;
use crate::testing::{World, again};

/// Returns a namespace with a file, and a second session.
fn world() -> (World, InodeId, SessionId) {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::POSIX });
    let (file, other) = (world.make(InodeId::ROOT, "f", FileKind::File), world.open(9));
    (world, file, other)
}

pub(super) fn byte(session: SessionId, at: u64) -> Lock {
    let owner = LockOwner { session, kind: LockKind::Posix, id: 7 };
    Lock { owner, mode: LockMode::Exclusive, range: LockRange::new(at, at).unwrap(), pid: 42 }
}

fn set(inode: InodeId, lock: Lock) -> LockCommand {
    LockCommand::Set { inode, lock, unlock: false }
}

/// Asserts that the rows are consistent and give the same locks after a restart.
fn assert_stored(world: &mut World) {
    assert_eq!(check(&world.state), []);
    world.flush();
    let reopened = MetaState::open(Arc::clone(world.state.store()), world.state.cell()).unwrap();
    assert_eq!(reopened.session_table().locks(), world.state.session_table().locks());
}

fn has_lock_rows(world: &World) -> bool {
    world.rows().0.keys().any(|key| key.starts_with(key::LOCKS))
}

#[test]
fn locks_exclude_until_their_session_ends() {
    let (mut world, file, other) = world();
    world.done(set(file, byte(other, 5)));
    world.refused(FsError::WouldBlock, set(file, byte(world.session, 5)));
    world.refused(FsError::WouldBlock, LockCommand::Delegate { inode: file, session: world.session });
    assert_stored(&mut world);
    world.done(ClusterCommand::CloseSession { session: other });
    assert!(!has_lock_rows(&world));
    world.done(set(file, byte(world.session, 5)));
    world.run(World::unlink(InodeId::ROOT, "f"));
    world.run(TrashCommand::Purge { inodes: vec![file] });
    world.done(RepairCommand::ReapOrphans { inodes: vec![file] });
    assert!(!has_lock_rows(&world));
    assert_stored(&mut world);
}

#[test]
fn delegation_excludes_others_until_it_is_returned() {
    let (mut world, file, other) = world();
    assert_eq!(world.run(LockCommand::Delegate { inode: file, session: other }), Reply::Delegated);
    assert_eq!(world.run(set(file, byte(other, 1))), Reply::Delegated);
    world.done(LockCommand::Return { session: world.session, files: vec![(file, Vec::new())] });
    world.refused(FsError::WouldBlock, set(file, byte(world.session, 9)));
    assert_stored(&mut world);
    world.done(LockCommand::Return { session: other, files: vec![(file, vec![byte(other, 1)])] });
    world.refused(FsError::WouldBlock, set(file, byte(world.session, 1)));
    world.done(set(file, byte(world.session, 9)));
    assert_stored(&mut world);
}

#[test]
fn create_delegates_only_the_named_files() {
    let (mut world, _, session) = world();
    let creates = ["a", "b"].map(|name| World::create(InodeId::ROOT, name, FileKind::File).into());
    let change = Box::new(CommandBatch::new(creates.into()).unwrap().into());
    world.run(LockCommand::Create { session, positions: vec![1, 2], change });
    let delegate =
        |name| world.state.session_table().locks().delegate(world.lookup(InodeId::ROOT, name).unwrap().inode);
    assert_eq!(["a", "b"].map(delegate), [None, Some(session)]);
}

#[test]
fn locks_of_a_session_on_a_file_are_limited() {
    let (mut world, file, session) = world();
    let locks = (0..FILE_LOCKS_MAX as u64).map(|at| byte(session, 2 * at)).collect();
    world.run(LockCommand::Delegate { inode: file, session });
    world.done(LockCommand::Return { session, files: vec![(file, locks)] });
    world.refused(FsError::NoLocks, set(file, byte(session, 1 << 20)));
    world.done(set(file, byte(session, 1)));
    world.done(set(file, byte(session, 1 << 20)));
    let split = LockCommand::Set { inode: file, lock: byte(session, 1), unlock: true };
    world.refused(FsError::NoLocks, split);
}

#[test]
fn revocation_refuses_every_request_made_before_its_acknowledgement() {
    let (mut world, file, _) = world();
    let (session, create) = (world.session, |name| World::create(InodeId::ROOT, name, FileKind::File));
    let revoke = LockCommand::Revoke { inode: file, session, force: false };
    world.done(set(file, byte(session, 0)));
    assert_eq!(world.run(revoke.clone()), Reply::Changed(0), "the session is active");
    let early = world.numbered(1, 1, create("early"));
    world.done(ClusterCommand::LapseSession { session });
    assert_eq!(world.run(revoke), Reply::Changed(1));
    let client =
        world.state.session_table().sessions().into_iter().find(|row| row.session == session).unwrap().client;
    world.run(ClusterCommand::OpenSession { client, name: String::new() });
    assert_stored(&mut world);

    let refused = Reply::Refused(FsError::LocksRevoked);
    assert_eq!(world.numbered(1, 1, create("early")), again(&early), "it was applied in time");
    assert_eq!(world.numbered(9, 1, create("concurrent")), refused);
    let acknowledge = LockCommand::Acknowledge { session, seq: 5, inodes: vec![file] };
    assert_eq!(world.numbered(5, 1, acknowledge), Reply::Done);
    assert_stored(&mut world);
    assert_eq!(world.numbered(4, 1, create("delayed")), refused);
    assert_eq!(world.numbered(9, 1, create("concurrent")), refused, "the refusal is final");
    assert!(matches!(world.numbered(6, 1, create("later")), Reply::Attr(_)));
    world.done(ClusterCommand::CloseSession { session });
    assert!(!has_lock_rows(&world));
}

#[test]
fn revocation_ends_write_leases_and_notes_their_chunks_until_a_later_commit() {
    let (mut world, file, other) = world();
    let grant = world.grant(file, 0);
    world.attr(world.commit(file, 10, 0, &grant, false));
    let (session, before) =
        (world.session, world.state.namespace().attributes(file).unwrap().content_version);
    world.done(set(file, byte(session, 0)));
    world.run(LockCommand::Revoke { inode: file, session, force: true });
    assert_eq!(world.state.chunk(grant.chunk).unwrap().lease, None);
    assert!(world.state.namespace().attributes(file).unwrap().content_version > before);
    assert!(
        world.state.session_table().has_unfenced_chunks(file)
            && world.state.session_table().is_unfenced(grant.chunk)
    );
    assert_stored(&mut world);
    world.session = other;
    let next = world.grant(file, 0);
    world.attr(world.commit(file, 10, 0, &next, true));
    assert!(!world.state.session_table().has_unfenced_chunks(file));
}

#[test]
fn check_finds_locks_that_conflict_or_have_no_session() {
    let (mut world, file, other) = world();
    world.done(set(file, byte(other, 5)));
    let row = world.state.tables.rows.get(&key::lock_holding(file, other)).unwrap();
    assert_eq!(row[..], [1, 1, 1, 7, 1, 5, 5, 42]);
    assert_eq!(
        key::lock_holding(file, other),
        [&b"Lh"[..], &file.raw().to_be_bytes(), &other.raw().to_be_bytes()].concat()
    );
    world.state.tables.rows.put(&key::lock_holding(file, SessionId::from_raw(77)), row);
    let found = format!("{:?}", check(&world.state));
    assert!(["conflicting locks", "has ended", "differ from"].iter().all(|it| found.contains(it)), "{found}");
}

#[test]
fn commands_round_trip_and_do_not_nest() {
    let (inode, session) = (InodeId::from_raw(5), SessionId::from_raw(3));
    let lock = byte(session, 300);
    let wrap =
        |change: Command| LockCommand::Create { session, positions: vec![0], change: Box::new(change) };
    let entry =
        |command: LockCommand| Entry { stamp: TimeNs::from_raw(0), request: None, command: command.into() };
    let (create, bytes) =
        (World::create(InodeId::ROOT, "a", FileKind::File), [1, 7, 1, 0xac, 2, 0xac, 2, 42]);
    let mut encoded = Vec::new();
    for command in [
        set(inode, lock),
        LockCommand::Set { inode, lock, unlock: true },
        LockCommand::Deny,
        LockCommand::Delegate { inode, session },
        LockCommand::Return { session, files: vec![(inode, vec![lock])] },
        LockCommand::Revoke { inode, session, force: true },
        LockCommand::Acknowledge { session, seq: 9, inodes: vec![inode] },
        wrap(create.into()),
    ] {
        let entry = entry(command);
        assert_eq!(entry.command.format_version(), FormatVersion::POSIX);
        encoded.push(entry.encode()[10..].to_vec());
        assert_eq!(Entry::decode(&entry.encode()), Ok(entry));
    }
    let with_lock = |start: &[u8]| [start, &bytes].concat();
    assert_eq!(encoded[..3], [with_lock(&[120, 3, 5]), with_lock(&[121, 3, 5]), vec![122]]);
    assert_eq!(encoded[3..5], [vec![123, 3, 5], with_lock(&[124, 3, 1, 5, 1])]);
    assert_eq!(encoded[5..7], [vec![125, 3, 5, 1], vec![126, 3, 9, 1, 5]]);
    assert_eq!(encoded[7][..5], [127, 3, 1, 0, 5]);
    assert_eq!(Reply::Delegated.encode(), [1, 20]);
    assert!(Entry::decode(&entry(wrap(LockCommand::Deny.into())).encode()).is_err());
}

#[test]
fn restart_ends_write_leases_and_keeps_locks() {
    let (mut world, locked, other) = world();
    let (session, plain) = (world.session, world.make(InodeId::ROOT, "plain", FileKind::File));
    world.done(set(locked, byte(session, 0)));
    let grants = [locked, plain].map(|file| {
        let grant = world.grant(file, 0);
        world.attr(world.commit(file, 10, 0, &grant, false));
        grant
    });
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
    let restart = ClusterCommand::RestartSession { session };
    assert_eq!(world.numbered(1 << 48, 1 << 48, restart.clone()), Reply::Done);
    for grant in grants {
        let row = world.state.chunk(grant.chunk).unwrap();
        assert!(row.lease.is_none() && row.differs && row.granted > grant.version);
    }
    world.refused(FsError::WouldBlock, set(locked, byte(other, 0)));
    assert_eq!(
        world.numbered(1, 1, restart),
        Reply::Refused(FsError::Invalid),
        "a request of the predecessor"
    );
    assert_stored(&mut world);
}
