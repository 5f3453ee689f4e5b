//! Tests of inline files.

use super::*;

#[test]
fn inline_append_uses_current_eof() {
    let (mut world, file) = world();
    let append = |data: Bytes| ContentCommand::WriteInline { inode: file, offset: 77, append: true, data };
    assert_eq!(world.attr(append(Bytes::from_static(b"one"))).size, 3);
    assert_eq!(world.attr(append(Bytes::from_static(b"two"))).size, 6);
    assert_eq!(world.state.namespace().inline(file).unwrap(), &b"onetwo"[..]);
    world.attr(World::truncate(file, 8, None));
    assert_eq!(world.attr(append(Bytes::from_static(b"x"))).size, 9);
    assert_eq!(world.state.namespace().inline(file).unwrap(), &b"onetwo\0\0x"[..]);
    world.refused(FsError::Invalid, append(vec![0; 4088].into()));
    assert_eq!(world.attr(append(vec![1; 4087].into())).size, 4096);
    world.refused(FsError::Invalid, append(Bytes::from_static(b"x")));
    world.attr(World::truncate(file, 3 * CHUNK_SIZE, None));
    world.refused(FsError::Invalid, append(Bytes::from_static(b"x")));
    assert_eq!(check(&world.state), []);
}

#[test]
fn inline_data_belongs_to_first_chunk_only() {
    let (mut world, file) = world();
    world.attr(write(file, 0, b"small"));
    let far = world.grant(file, 1);
    world.attr(world.commit(file, CHUNK_SIZE + 20, 1, &far, true));
    assert_eq!(world.attr(write(file, 5, b"er")).size, CHUNK_SIZE + 20);
    assert_eq!(world.state.namespace().inline(file).unwrap(), &b"smaller"[..]);
    let located = world.state.chunk_table().locate(file, ChunkIndex::from_raw(0), 9).unwrap();
    assert_eq!(located.len(), 1, "the first is inline, the second a chunk");
    let first = world.grant(file, 0);
    assert_eq!(first.inline.as_deref(), Some(&b"smaller"[..]));
    world.attr(world.commit(file, 0, 0, &first, true));
    assert_eq!(world.state.namespace().inline(file), None);
    assert_eq!(check(&world.state), []);
}

#[test]
fn file_stays_inline_until_first_chunk_commits() {
    let (mut world, file) = world();
    assert_eq!(world.attr(write(file, 0, b"hello")).size, 5);
    assert_eq!(world.attr(write(file, 7, b"you")).size, 10);
    assert_eq!(world.state.namespace().inline(file).unwrap(), &b"hello\0\0you"[..]);
    assert_eq!(world.attr(write(file, 0, b"j")).size, 10);
    world.refused(FsError::Invalid, write(file, 4090, b"too long"));
    world.refused(FsError::IsDirectory, write(ROOT, 0, b"x"));
    world.attr(World::truncate(file, 6, None));
    world.attr(World::truncate(file, 4096, None));
    assert_eq!(world.state.namespace().inline(file).unwrap(), &b"jello\0"[..]);
    let grant = world.grant(file, 0);
    assert_eq!(grant.inline.as_deref(), Some(&b"jello\0"[..]));
    world.refused(FsError::LeaseHeld, write(file, 0, b"x"));
    world.attr(world.commit(file, 4096, 0, &grant, true));
    assert_eq!(world.state.namespace().inline(file), None);
    world.refused(FsError::Invalid, write(file, 0, b"x"));
    assert_eq!(world.state.totals().used_bytes, 4096);
    assert_eq!(check(&world.state), []);
}

#[test]
fn truncate_to_zero_drops_inline_data() {
    let (mut world, file) = world();
    world.attr(write(file, 0, b"hello"));
    world.attr(World::truncate(file, 0, None));
    assert_eq!(world.state.namespace().inline(file), None);
    assert_eq!(check(&world.state), []);
}
