//! Proptest strategies that generate operations for the model tests.

use super::*;

fn names() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["a", "b", "c"])
}

/// Generates the first, a middle or the last cell.
pub(super) fn cells() -> impl Strategy<Value = CellId> {
    prop::sample::select(vec![0, 3, u16::MAX]).prop_map(CellId::from_raw)
}

/// Generates few distinct inodes, so that commands interact.
fn inodes() -> impl Strategy<Value = u64> {
    prop_oneof![3 => Just(1u64), 7 => 1u64..12]
}

fn sizes() -> impl Strategy<Value = u64> {
    let sizes = vec![0, 3, 10, 5000, CHUNK_SIZE - 1, CHUNK_SIZE, CHUNK_SIZE + 1, 3 * CHUNK_SIZE];
    prop::sample::select(sizes)
}

fn kinds() -> impl Strategy<Value = FileKind> {
    prop_oneof![
        4 => Just(FileKind::Directory),
        5 => Just(FileKind::File),
        1 => Just(FileKind::Symlink),
        1 => Just(FileKind::Fifo),
    ]
}

pub(super) fn name_ops() -> impl Strategy<Value = Op> {
    let modes = prop_oneof![
        3 => Just(RenameMode::Replace),
        1 => Just(RenameMode::NoReplace),
        2 => Just(RenameMode::Exchange)
    ];
    prop_oneof![
        5 => (inodes(), names(), kinds()).prop_map(|(parent, name, kind)| Op::Create { parent, name, kind }),
        2 => (inodes(), inodes(), names()).prop_map(|(inode, parent, name)| Op::Link { inode, parent, name }),
        2 => (inodes(), names()).prop_map(|(parent, name)| Op::Unlink { parent, name }),
        2 => (inodes(), names()).prop_map(|(parent, name)| Op::Rmdir { parent, name }),
        5 => (inodes(), names(), inodes(), names(), modes)
            .prop_map(|(a, b, c, d, mode)| Op::Rename { from: (a, b), to: (c, d), mode }),
    ]
}

fn file_ops() -> impl Strategy<Value = Op> {
    let modes = prop_oneof![Just(XattrMode::Any), Just(XattrMode::Create), Just(XattrMode::Replace)];
    let session = || 0usize..2;
    prop_oneof![
        1 => (inodes(), 0u16..0o1000).prop_map(|(inode, mode)| Op::Chmod { inode, mode }),
        3 => (inodes(), sizes(), prop::option::of(session()))
            .prop_map(|(inode, size, session)| Op::Truncate { inode, size, session }),
        1 => (inodes(), names(), modes).prop_map(|(inode, name, mode)| Op::SetXattr { inode, name, mode }),
        1 => (inodes(), names()).prop_map(|(inode, name)| Op::RemoveXattr { inode, name }),
        6 => (session(), inodes(), 0u32..3)
            .prop_map(|(session, inode, index)| Op::Grant { session, inode, index }),
        5 => ((session(), inodes(), 0u32..3), sizes(), any::<bool>(), prop::bool::weighted(0.1)).prop_map(
            |((session, inode, index), size, release, stale)| {
                Op::Commit { session, inode, index, size, release, stale }
            }
        ),
        3 => (inodes(), 0u32..4100, 0usize..50)
            .prop_map(|(inode, offset, length)| Op::Inline { inode, offset, length }),
        2 => (session(), inodes(), 0u32..3)
            .prop_map(|(session, inode, index)| Op::Release { session, inode, index }),
        1 => session().prop_map(|session| Op::Close { session }),
        1 => inodes().prop_map(|inode| Op::Reap { inode }),
        1 => (2u16..5).prop_map(|to| Op::Raise { to }),
        1 => prop::sample::select(vec!["x", "y"]).prop_map(|name| Op::CreateClass { name }),
        1 => (0u16..6).prop_map(|id| Op::RemoveClass { id }),
        2 => (0u16..5, [inodes(), inodes()]).prop_map(|(id, inodes)| Op::SetClass { id, inodes }),
        2 => (inodes(), inodes(), names())
            .prop_map(|(inode, parent, name)| Op::Restore { inode, parent, name }),
        1 => inodes().prop_map(|inode| Op::Purge { inode }),
        2 => Just(Op::Index),
    ]
}

/// Generates the batchable operations other than name changes.
pub(super) fn small_ops() -> impl Strategy<Value = Op> {
    prop_oneof![
        2 => (inodes(), 0u16..0o1000).prop_map(|(inode, mode)| Op::Chmod { inode, mode }),
        1 => (inodes(), sizes()).prop_map(|(inode, size)| Op::Truncate { inode, size, session: None }),
        1 => (inodes(), names()).prop_map(|(inode, name)| Op::RemoveXattr { inode, name }),
        1 => (inodes(), 0u32..4100, 0usize..50)
            .prop_map(|(inode, offset, length)| Op::Inline { inode, offset, length }),
    ]
}

pub(super) fn ops() -> impl Strategy<Value = Vec<Op>> {
    // An initial tree gives most commands an existing target.
    let begin = vec((prop::sample::select(vec![1u64, 2]), names(), kinds()), 4..8);
    let begin = begin.prop_map(|list| {
        list.into_iter().map(|(parent, name, kind)| Op::Create { parent, name, kind }).collect::<Vec<_>>()
    });
    // Some cases enable the trash on the root.
    let kept = [Op::Raise { to: 4 }, Op::CreateClass { name: KEPT }, Op::SetClass { id: 3, inodes: [1, 1] }];
    let classes = prop::sample::select(vec![Vec::new(), kept.to_vec()]);
    (classes, begin, vec(prop_oneof![3 => name_ops(), 2 => file_ops()], 0..80))
        .prop_map(|(classes, begin, more)| [classes, begin, more].concat())
}
