//! Tests of write leases, commits and chunk removal.

mod inline;
mod repair;
mod truncate;

use bytes::Bytes;
use mooseng_types::{
    CHUNK_SIZE, ChunkId, ChunkIndex, ChunkVersion, FILE_SIZE_MAX, FileKind, FormatVersion, FsError, InodeId,
    ReplicaId, ServerId,
};

use crate::check::check;
use crate::command::{AttrCommand, ClusterCommand, ContentCommand, RepairCommand};
use crate::layout::{Layout, Stripe};
use crate::testing::World;

const ROOT: InodeId = InodeId::ROOT;
const FULL: u32 = 64 << 20;

fn world() -> (World, InodeId) {
    let mut world = World::new();
    let file = world.make(ROOT, "f", FileKind::File);
    (world, file)
}

fn servers(ids: &[u32]) -> Vec<ServerId> {
    ids.iter().copied().map(ServerId::from_raw).collect()
}

fn version(raw: u32) -> ChunkVersion {
    ChunkVersion::from_raw(raw)
}

fn write(inode: InodeId, offset: u32, data: &'static [u8]) -> ContentCommand {
    ContentCommand::WriteInline { inode, offset, append: false, data: Bytes::from_static(data) }
}

#[test]
fn first_grant_creates_chunk_and_commit_publishes_it() {
    let (mut world, file) = world();
    let grant = world.grant(file, 1);
    assert!(grant.fresh && grant.inline.is_none());
    assert_eq!((grant.base_version, grant.version), (version(0), version(1)));
    assert_eq!((grant.servers.clone(), grant.valid_length), (servers(&[1, 2, 3]), FULL));
    let attr = world.attr(world.commit(file, CHUNK_SIZE + 10, 1, &grant, false));
    assert_eq!(attr.size, CHUNK_SIZE + 10);
    assert_eq!(attr.mtime, attr.ctime);
    let row = world.state.chunk(grant.chunk).unwrap();
    assert_eq!((row.committed, row.granted, row.lease), (version(1), version(1), Some(world.session)));
    let attr = world.attr(world.commit(file, 5, 1, &grant, true));
    assert_eq!(attr.size, CHUNK_SIZE + 10);
    assert_eq!(world.state.chunk(grant.chunk).unwrap().lease, None);
    world.refused(FsError::LeaseLost, world.commit(file, 5, 1, &grant, true));
    let located = world.state.chunk_table().locate(file, ChunkIndex::from_raw(0), 2).unwrap();
    assert_eq!(
        located.iter().map(|(index, chunk, _)| (index.raw(), *chunk)).collect::<Vec<_>>(),
        [(1, grant.chunk)]
    );
    assert_eq!(world.state.chunk_table().locate(file, ChunkIndex::from_raw(0), 1), Ok(vec![]));
    assert_eq!(world.state.chunk_table().locate(ROOT, ChunkIndex::from_raw(0), 1), Err(FsError::IsDirectory));
    assert_eq!(check(&world.state), []);
}

#[test]
fn invalid_grant_is_refused() {
    let (mut world, file) = world();
    let none = |inode, index| {
        let index = ChunkIndex::from_raw(index);
        ContentCommand::GrantWrite {
            session: world.session,
            inode,
            index,
            candidates: vec![],
            failed: vec![],
            up: vec![],
            nothing_written: false,
            renew: false,
        }
    };
    let (empty, beyond) = (none(file, 0), none(file, 1 << 30));
    world.refused(FsError::NoSpace, empty);
    world.refused(FsError::FileTooLarge, beyond);
    world.refused(FsError::IsDirectory, World::grant_by(world.session, ROOT, 0, &[]));
    world.refused(
        FsError::SessionExpired,
        World::grant_by(mooseng_types::SessionId::from_raw(9), file, 0, &[]),
    );
}

#[test]
fn lease_is_exclusive_and_grant_is_idempotent() {
    let (mut world, file) = world();
    let other = world.open(2);
    let mut grant = world.grant(file, 0);
    world.refused(FsError::LeaseHeld, World::grant_by(other, file, 0, &[]));
    let before = world.rows();
    grant.fresh = false;
    assert_eq!(world.grant(file, 0), grant);
    assert_eq!(world.granted(World::grant_by(world.session, file, 0, &[9])), grant);
    assert_eq!(world.rows(), before);
}

#[test]
fn failed_server_is_dropped_under_new_version() {
    let (mut world, file) = world();
    let first = world.grant(file, 0);
    let second = world.granted(World::grant_by(world.session, file, 0, &[2]));
    assert_eq!((second.chunk, second.version, second.fresh), (first.chunk, version(2), false));
    assert_eq!(second.servers, servers(&[1, 3]));
    world.refused(FsError::LeaseLost, world.commit(file, 10, 0, &first, false));
    world.attr(world.commit(file, 10, 0, &second, false));
    let third = world.granted(World::grant_by(world.session, file, 0, &[3]));
    assert_eq!((third.base_version, third.version, third.fresh), (version(2), version(3), false));
    assert_eq!(third.servers, servers(&[1]));
}

/// Returns a grant command for the fixture's session with these failed and live servers.
fn grant_with(
    world: &World,
    file: InodeId,
    failed: &[u32],
    up: &[u32],
    nothing_written: bool,
) -> ContentCommand {
    ContentCommand::GrantWrite {
        session: world.session,
        inode: file,
        index: ChunkIndex::from_raw(0),
        candidates: servers(&[4, 5, 6]),
        failed: servers(failed),
        up: servers(up),
        nothing_written,
        renew: false,
    }
}

#[test]
fn renewal_bumps_version_and_keeps_copies() {
    let (mut world, file) = world();
    let first = world.grant(file, 0);
    let mut renewed = grant_with(&world, file, &[], &[], false);
    if let ContentCommand::GrantWrite { renew, .. } = &mut renewed {
        *renew = true;
    }
    let second = world.granted(renewed);
    assert_eq!((second.chunk, second.version), (first.chunk, first.version.next()));
    assert_eq!(second.servers, first.servers);
}

#[test]
fn last_live_copy_is_never_dropped() {
    let (mut world, file) = world();
    let grant = world.grant(file, 0);
    world.attr(world.commit(file, 10, 0, &grant, false));
    let all = world.granted(grant_with(&world, file, &[1, 2, 3], &[1, 2, 3], false));
    assert_eq!((all.version, all.servers.clone()), (version(2), servers(&[1, 2, 3])));
    let down = world.granted(grant_with(&world, file, &[1, 2], &[1, 2, 9], true));
    assert_eq!((down.version, down.servers.clone()), (version(3), servers(&[1, 2, 3])), "3 is not up");
    let left = world.granted(grant_with(&world, file, &[1, 2], &[3], true));
    assert_eq!((left.chunk, left.version, left.servers.clone()), (grant.chunk, version(4), servers(&[3])));
    let last = world.granted(grant_with(&world, file, &[3], &[], true));
    assert_eq!((last.version, last.servers.clone()), (version(5), servers(&[3])));
    // This request was proposed before the chain changed.
    let again = world.granted(grant_with(&world, file, &[1, 2], &[3], true));
    assert_eq!((again.version, again.servers), (version(5), servers(&[3])));
    assert_eq!(check(&world.state), []);
}

#[test]
fn unwritten_chunk_is_replaced_with_full_copy_count() {
    let (mut world, file) = world();
    let first = world.grant(file, 0);
    let kept = world.granted(grant_with(&world, file, &[1], &[2, 3, 4, 5, 6], false));
    assert_eq!((kept.chunk, kept.fresh, kept.servers.clone()), (first.chunk, false, servers(&[2, 3])));
    let replacement = world.granted(grant_with(&world, file, &[2], &[3, 4, 5, 6], true));
    assert_ne!(replacement.chunk, first.chunk);
    assert_eq!(
        (replacement.version, replacement.fresh, replacement.servers.clone()),
        (version(1), true, servers(&[4, 5, 6]))
    );
    assert_eq!(world.state.chunk_table().dead_chunks(ChunkId::from_raw(0), 9).len(), 1);
    world.attr(world.commit(file, 10, 0, &replacement, false));
    let committed = world.granted(grant_with(&world, file, &[4], &[5, 6], true));
    assert_eq!((committed.chunk, committed.servers.clone()), (replacement.chunk, servers(&[5, 6])));
    assert_eq!(check(&world.state), []);
}

#[test]
fn uncommitted_chunk_without_servers_is_replaced() {
    let (mut world, file) = world();
    let session = world.session;
    let index = ChunkIndex::from_raw(0);
    let with = |candidates: &[u32], failed: &[u32]| ContentCommand::GrantWrite {
        session,
        inode: file,
        index,
        candidates: servers(candidates),
        failed: servers(failed),
        up: servers(candidates),
        nothing_written: false,
        renew: false,
    };
    let first = world.granted(with(&[1], &[]));
    let stays = world.granted(with(&[1], &[1]));
    assert_eq!((stays.chunk, stays.version, stays.servers.clone()), (first.chunk, version(2), servers(&[1])));
    let second = world.granted(with(&[1, 4], &[1]));
    assert_ne!(second.chunk, first.chunk);
    assert_eq!((second.version, second.servers.clone(), second.fresh), (version(1), servers(&[4]), true));
    let copies = vec![(ServerId::from_raw(1), ReplicaId::full_copy(first.chunk))];
    assert_eq!(world.state.chunk_table().dead_chunks(ChunkId::from_raw(0), 9), [(first.chunk, copies)]);
    assert_eq!(world.state.totals().chunks, 1);
    assert_eq!(check(&world.state), []);
    world.done(RepairCommand::ForgetDead { chunks: vec![first.chunk, second.chunk] });
    assert_eq!(world.state.chunk_table().dead_chunks(ChunkId::from_raw(0), 9), []);
    assert!(world.state.chunk(second.chunk).is_some());
}

#[test]
fn lease_end_invalidates_bytes_past_eof() {
    let (mut world, file) = world();
    let grant = world.grant(file, 0);
    world.attr(world.commit(file, 100, 0, &grant, false));
    let indexes = vec![ChunkIndex::from_raw(0), ChunkIndex::from_raw(7)];
    world.done(ContentCommand::ReleaseLease { session: world.session, inode: file, indexes });
    let row = world.state.chunk(grant.chunk).unwrap();
    assert_eq!((row.lease, row.valid_length), (None, 100));
    world.attr(World::truncate(file, 1000, None));
    let again = world.grant(file, 0);
    assert_eq!((again.valid_length, again.version), (100, version(2)));
    let beyond = world.grant(file, 3);
    world.done(ClusterCommand::CloseSession { session: world.session });
    assert_eq!(world.state.chunk(again.chunk).unwrap().valid_length, 100);
    assert_eq!(world.state.chunk(beyond.chunk).unwrap().valid_length, 0);
    assert_eq!(check(&world.state), []);
    world.session = world.open(2);
    let last = world.grant(file, 0);
    world.attr(world.commit(file, 2000, 0, &last, true));
    assert_eq!(world.state.chunk(last.chunk).unwrap().valid_length, 2000);
}

#[test]
fn release_at_uncommitted_version_marks_copies_divergent() {
    let (mut world, file) = world();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::ADMINISTRATION });
    let grant = world.grant(file, 0);
    world.attr(world.commit(file, 100, 0, &grant, true));
    assert!(!world.state.chunk(grant.chunk).unwrap().differs);
    world.grant(file, 0);
    let indexes = vec![ChunkIndex::from_raw(0)];
    world.done(ContentCommand::ReleaseLease { session: world.session, inode: file, indexes });
    // The next writer commits, unaware that the copies may differ.
    let next = world.grant(file, 0);
    world.attr(world.commit(file, 100, 0, &next, true));
    let row = world.state.chunk(grant.chunk).unwrap();
    assert_eq!((row.committed, row.granted, row.differs), (version(3), version(3), true));
}

#[test]
fn uncommitted_chunk_is_invalid_after_lease_ends() {
    let (mut world, file) = world();
    world.attr(World::truncate(file, 2 * CHUNK_SIZE, None));
    let first = world.grant(file, 0);
    let indexes = vec![ChunkIndex::from_raw(0)];
    world.done(ContentCommand::ReleaseLease { session: world.session, inode: file, indexes });
    let again = world.grant(file, 0);
    assert_eq!((again.chunk, again.fresh, again.valid_length), (first.chunk, false, 0));
    world.done(ClusterCommand::CloseSession { session: world.session });
    let row = world.state.chunk(first.chunk).unwrap();
    assert_eq!((row.valid_length, row.differs), (0, false));
    assert_eq!(check(&world.state), []);
}

#[test]
fn uncommitted_chunk_is_deleted_when_lease_ends() {
    let (mut world, file) = world();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CODES });
    let lost = world.grant(file, 0);
    let indexes = vec![ChunkIndex::from_raw(0)];
    let release = ContentCommand::ReleaseLease { session: world.session, inode: file, indexes };
    world.done(release.clone());
    // Releases without the higher format version keep the chunk, and all masters must produce the same rows.
    assert!(world.state.chunk(lost.chunk).is_some());
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::DIRECT });
    assert_eq!(world.grant(file, 0).chunk, lost.chunk);
    world.done(release);
    assert!(world.state.chunk_table().is_dead(lost.chunk));
    let next = world.grant(file, 0);
    assert!(next.fresh && next.chunk != lost.chunk);
    assert_eq!(check(&world.state), []);
}

#[test]
fn direct_encoded_write_commits_once_and_ends_lease() {
    let (mut world, file) = world();
    let layout = Layout::Striped(Stripe::new(2, 1, servers(&[3, 4, 5])).unwrap());
    let encoded = |index: u32| ContentCommand::GrantParts {
        session: world.session,
        inode: file,
        index: ChunkIndex::from_raw(index),
        layout: layout.clone(),
    };
    let [first, second, third] = [0, 1, 2].map(encoded);
    world.refused(FsError::NotSupported, first.clone());
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::DIRECT });
    let grant = world.granted(first.clone());
    assert_eq!((grant.fresh, grant.version, grant.servers.clone()), (true, version(1), servers(&[3, 4, 5])));
    // After the renewal, the failed server's shard is stale.
    let renewed = world.granted(World::grant_by(world.session, file, 0, &[4]));
    assert_eq!((renewed.chunk, renewed.version, renewed.fresh), (grant.chunk, version(2), false));
    assert_eq!(renewed.servers, grant.servers);
    world.refused(FsError::LeaseLost, world.commit(file, 100, 0, &grant, true));
    world.refused(FsError::LeaseLost, world.commit(file, 100, 0, &renewed, false));
    world.attr(world.commit(file, 100, 0, &renewed, true));
    let row = world.state.chunk(grant.chunk).unwrap();
    assert_eq!((row.committed, row.lease, row.valid_length), (version(2), None, 100));
    world.refused(FsError::LeaseHeld, first);

    // If nothing was written yet, full copies replace the stripe.
    let lost = world.granted(second);
    let mut replacement = World::grant_by(world.session, file, 1, &[3]);
    if let ContentCommand::GrantWrite { nothing_written, .. } = &mut replacement {
        *nothing_written = true;
    }
    let copies = world.granted(replacement);
    assert_eq!((copies.fresh, copies.servers), (true, servers(&[1, 2])));
    assert!(world.state.chunk_table().is_dead(lost.chunk));
    let other = world.granted(third);
    let session = world.session;
    world.done(ClusterCommand::CloseSession { session });
    assert!(world.state.chunk_table().is_dead(other.chunk));
    assert_eq!(check(&world.state), []);
}

#[test]
fn dead_writer_bytes_stay_hidden_when_file_grows() {
    let (mut world, file) = world();
    let grant = world.grant(file, 0);
    world.attr(world.commit(file, 100, 0, &grant, false));
    let other = world.open(2);
    // Another session may extend the file by committing another chunk, regardless of what the first writes beyond the
    // end.
    let far = world.granted(World::grant_by(other, file, 1, &[]));
    let dead = std::mem::replace(&mut world.session, other);
    world.attr(world.commit(file, CHUNK_SIZE + 9, 1, &far, true));
    assert_eq!(world.state.chunk(grant.chunk).unwrap().valid_length, 100);
    world.done(ClusterCommand::CloseSession { session: dead });
    let row = world.state.chunk(grant.chunk).unwrap();
    assert_eq!((row.valid_length, row.lease, row.differs), (100, None, true));
    world.attr(World::truncate(file, 3 * CHUNK_SIZE, None));
    let next = world.grant(file, 0);
    assert_eq!((next.valid_length, next.fresh), (100, false));
    world.attr(world.commit(file, 200, 0, &next, true));
    let row = world.state.chunk(grant.chunk).unwrap();
    assert_eq!((row.valid_length, row.differs), (FULL, true));
    assert_eq!(check(&world.state), []);
}

#[test]
fn content_version_counts_only_content_and_length_changes() {
    let (mut world, file) = world();
    let version = |world: &World| world.state.namespace().attributes(file).unwrap().content_version;
    assert_eq!(version(&world), 0);
    assert_eq!(world.attr(write(file, 0, b"hello")).content_version, 1);
    world.attr(World::truncate(file, 5, None));
    assert_eq!(version(&world), 1, "the length is unchanged");
    assert_eq!(world.attr(World::truncate(file, 9, None)).content_version, 2);
    let grant = world.grant(file, 0);
    assert_eq!((grant.attr.content_version, grant.attr.size), (2, 9));
    assert_eq!(world.attr(world.commit(file, 9, 0, &grant, false)).content_version, 3);
    let ContentCommand::CommitWrite { session, inode, mtime, .. } = world.commit(file, 0, 0, &grant, false)
    else {
        unreachable!()
    };
    let of_size =
        |size_at_least| ContentCommand::CommitWrite { session, inode, size_at_least, mtime, chunks: vec![] };
    assert_eq!(world.attr(of_size(9)).content_version, 3);
    assert_eq!(world.attr(of_size(10)).content_version, 4);
    let change = mooseng_types::SetAttr { mode: Some(0o600), ..Default::default() };
    assert_eq!(world.attr(AttrCommand::SetAttr { inode: file, change, session: None }).content_version, 4);
}

#[test]
fn commit_with_one_lost_lease_commits_nothing() {
    let (mut world, file) = world();
    let (a, b) = (world.grant(file, 0), world.grant(file, 1));
    let ContentCommand::CommitWrite { mut chunks, .. } = world.commit(file, 9, 0, &a, false) else {
        unreachable!()
    };
    let ContentCommand::CommitWrite { chunks: more, .. } = world.commit(file, 9, 1, &b, false) else {
        unreachable!()
    };
    chunks.extend(more);
    chunks[1].version = version(9);
    let commit = |chunks, size_at_least| ContentCommand::CommitWrite {
        session: world.session,
        inode: file,
        size_at_least,
        mtime: None,
        chunks,
    };
    let (lost, large, none) = (commit(chunks, 9), commit(vec![], FILE_SIZE_MAX + 1), commit(vec![], 7));
    world.refused(FsError::LeaseLost, lost);
    world.refused(FsError::FileTooLarge, large);
    assert_eq!(world.attr(none).size, 7);
}

#[test]
fn orphan_is_writable_and_reaped_in_bounded_steps() {
    let (mut world, file) = world();
    world.done(World::unlink(ROOT, "f"));
    let name = Bytes::from_static(b"user.a");
    let mode = crate::command::XattrMode::Any;
    world.done(AttrCommand::SetXattr { inode: file, name, value: Bytes::new(), mode });
    for index in 0..1030 {
        world.grant(file, index);
    }
    world.attr(World::truncate(file, 77, Some(world.session)));
    for index in 0..1030 {
        world.grant(file, index);
    }
    world.done(RepairCommand::ReapOrphans { inodes: vec![file] });
    assert_eq!((world.state.totals().chunks, world.state.namespace().is_orphan(file)), (6, true));
    assert_eq!(check(&world.state), []);
    world.done(RepairCommand::ReapOrphans { inodes: vec![file, file] });
    assert_eq!(world.state.totals(), crate::settings::Totals { inodes: 1, used_bytes: 0, chunks: 0 });
    assert_eq!(check(&world.state), []);
    assert_eq!(world.state.tables.rows.collect(b"x", &[], 9, |_, _| ()).len(), 0);
}

#[test]
fn orphans_reaped_together_lose_all_their_chunks_and_no_others() {
    let (mut world, _) = world();
    let mut kept = 0;
    for number in 0..600 {
        let file = world.make(ROOT, &number.to_string(), FileKind::File);
        // A long list ends a shared scan within an orphan, or within a file that stays.
        let chunks = if number == 100 || number == 301 { 900 } else { number % 3 };
        (0..chunks).for_each(|index| _ = world.grant(file, index));
        if number % 7 == 0 {
            kept += u64::from(chunks);
        } else {
            world.done(World::unlink(ROOT, &number.to_string()));
        }
    }
    world.flush();
    world.done(RepairCommand::ReapOrphans { inodes: world.state.namespace().orphans(usize::MAX) });
    assert_eq!((world.state.totals().chunks, world.state.namespace().orphans(1)), (kept, Vec::new()));
    assert_eq!(check(&world.state), []);
}

#[test]
fn server_joins_the_chain_only_under_the_lease_for_which_it_was_chosen() {
    let (mut world, inode) = world();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
    let session = world.session;
    let first = world.grant(inode, 0);
    let (chunk, granted) = (first.chunk, first.version);
    let [one, other] = [8, 9].map(ServerId::from_raw);
    let join = |server| ContentCommand::JoinChain { session, inode, chunk, granted, server, shard: 0 };
    world.refused(FsError::LeaseHeld, join(first.servers[0]));
    let second = world.granted(join(one));
    assert_eq!((second.version, second.servers), (granted.next(), [first.servers, vec![one]].concat()));
    world.refused(FsError::LeaseHeld, join(other));
    world.refused(FsError::Stale, RepairCommand::RemoveReplica { chunk, server: one });
}
