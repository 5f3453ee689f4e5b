//! Tests of the repair commands: adding, removing, reconciling and encoding replicas.

use super::*;

#[test]
fn copies_are_added_and_removed() {
    let (mut world, file) = world();
    let grant = world.grant(file, 0);
    let (chunk, server) = (grant.chunk, ServerId::from_raw(9));
    let add = |version, server| RepairCommand::AddReplica { chunk, version, server };
    world.refused(FsError::Stale, add(version(1), server));
    world.attr(world.commit(file, 1, 0, &grant, true));
    world.refused(FsError::Stale, add(version(2), server));
    world.refused(FsError::Stale, add(version(1), ServerId::from_raw(1)));
    world.done(add(version(1), server));
    let remove = |server| RepairCommand::RemoveReplica { chunk, server: ServerId::from_raw(server) };
    world.refused(FsError::Invalid, remove(8));
    for server in 1..=3 {
        world.done(remove(server));
    }
    world.refused(FsError::Invalid, remove(9));
    assert_eq!(world.state.chunk(chunk).unwrap().layout, Layout::Copies(servers(&[9])));
}

#[test]
fn reconcile_uses_reserved_version_and_yields_to_grant() {
    let (mut world, file) = world();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CLASSES });
    let grant = world.grant(file, 0);
    let chunk = grant.chunk;
    let begin = |granted| RepairCommand::BeginSettle { chunk, granted: version(granted) };
    let end = |raw| RepairCommand::EndSettle { chunk, version: version(raw) };
    world.refused(FsError::Stale, begin(1));
    world.attr(world.commit(file, 1, 0, &grant, false));
    world.refused(FsError::Stale, begin(1));
    let session = world.session;
    world.done(ClusterCommand::CloseSession { session });
    assert!(world.state.chunk(chunk).unwrap().differs);
    world.refused(FsError::Stale, begin(2));
    world.done(begin(1));
    world.refused(FsError::Stale, end(1));
    world.done(end(2));
    let row = world.state.chunk(chunk).unwrap();
    assert_eq!((row.committed, row.granted, row.differs, row.lease), (version(2), version(2), false, None));
    assert_eq!(check(&world.state), []);
}

/// Converts a chunk to a stripe, regardless of its state.
fn striped(world: &mut World, chunk: ChunkId) {
    let mut row = world.state.chunk(chunk).unwrap();
    row.layout = Layout::Striped(Stripe::new(2, 1, servers(&[1, 2, 3])).unwrap());
    world.state.tables.put_chunk(chunk, &row);
}

#[test]
fn copy_only_commands_refuse_stripe() {
    let (mut world, file) = world();
    let grant = world.grant(file, 0);
    let chunk = grant.chunk;
    world.attr(world.commit(file, 1, 0, &grant, true));
    striped(&mut world, chunk);
    // A writer waits until the chunk is decoded into full copies.
    for failed in [&[][..], &[1]] {
        world.refused(FsError::LeaseHeld, World::grant_by(world.session, file, 0, failed));
    }
    let (version, server) = (version(1), ServerId::from_raw(9));
    world.refused(FsError::NotSupported, RepairCommand::AddReplica { chunk, version, server });
    let server = ServerId::from_raw(1);
    world.refused(FsError::NotSupported, RepairCommand::RemoveReplica { chunk, server });
    assert_eq!(check(&world.state), []);
}

#[test]
fn idle_chunk_is_encoded_unless_written_meanwhile() {
    let (mut world, file) = world();
    let grant = world.grant(file, 0);
    let chunk = grant.chunk;
    world.attr(world.commit(file, 1, 0, &grant, true));
    let stripe = |last| Layout::Striped(Stripe::new(2, 1, servers(&[1, 2, last])).unwrap());
    let reshape = |raw, layout| RepairCommand::Reshape { chunk, version: version(raw), layout };
    let begin = |granted| RepairCommand::BeginSettle { chunk, granted: version(granted) };
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CLASSES });
    world.done(begin(1));
    world.refused(FsError::Invalid, reshape(2, stripe(3)));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CODES });
    let again = world.grant(file, 0);
    world.refused(FsError::Stale, reshape(2, stripe(3)));
    world.attr(world.commit(file, 1, 0, &again, true));
    world.refused(FsError::Stale, reshape(3, stripe(3)));
    world.done(begin(3));
    world.done(reshape(4, stripe(3)));
    world.refused(FsError::Stale, reshape(4, stripe(3)));
    let row = world.state.chunk(chunk).unwrap();
    assert_eq!((row.committed, row.granted, row.layout.clone()), (version(4), version(4), stripe(3)));
    let moved = |raw, index| RepairCommand::MovePart {
        chunk,
        version: version(raw),
        index,
        server: ServerId::from_raw(9),
    };
    world.refused(FsError::Stale, moved(3, 3));
    world.refused(FsError::Invalid, moved(4, 4));
    world.done(moved(4, 3));
    assert_eq!(world.state.chunk(chunk).unwrap().layout, stripe(9));
    // An attempt started by another leader does not block a new one.
    world.done(begin(4));
    world.done(begin(5));
    world.refused(FsError::NotSupported, RepairCommand::EndSettle { chunk, version: version(6) });
    world.done(reshape(6, Layout::Copies(servers(&[1, 2]))));
    assert_eq!(world.grant(file, 0).version, version(7));
    assert_eq!(check(&world.state), []);
}

#[test]
fn dead_stripe_lists_its_shards() {
    let (mut world, file) = world();
    let chunk = world.grant(file, 0).chunk;
    striped(&mut world, chunk);
    let session = world.session;
    world.attr(World::truncate(file, 1, Some(session)));
    world.attr(World::truncate(file, 0, Some(session)));
    let encoded: Vec<_> = [1, 2, 3]
        .into_iter()
        .map(|index| (ServerId::from_raw(index.into()), ReplicaId::new(chunk, index).unwrap()))
        .collect();
    assert_eq!(world.state.chunk_table().dead_chunks(ChunkId::from_raw(0), 9), [(chunk, encoded)]);
    assert_eq!(check(&world.state), []);
}
