//! Property test: after any history and any interruptions, a round makes the mirror equal to the primary's cut.

use bytes::Bytes;
use mooseng_types::{AclKind, CHUNK_SIZE, ClassId, FileKind, InodeId};
use proptest::collection::vec;
use proptest::prelude::*;

use super::pair::{PRIMARY, Pair, assert_clean, reap, restart, set_primary, tree, write};
use crate::command::{
    AttrCommand, ClassCommand, Command, ContentCommand, NameCommand, RenameMode, TrashCommand, XattrMode,
};
use crate::testing::World;
use crate::{Fallocate, key};

/// `user::rw-`, `user:5:rwx`, `group::r--`, `mask::rwx`, `other::---`.
const ACL: &[u8] =
    b"\x02\0\0\0\x01\0\x06\0\xff\xff\xff\xff\x02\0\x07\0\x05\0\0\0\x04\0\x04\0\xff\xff\xff\xff\
    \x10\0\x07\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";

/// The kind of a change and its arguments, which select among the existing objects.
type Change = (u8, [u8; 4]);

#[derive(Clone, Debug)]
struct Round {
    before: Vec<Change>,
    /// Changes after the cut, which belong to the next round.
    during: Vec<Change>,
    /// Changes that the mirror makes as a primary that is then deposed.
    diverged: Vec<Change>,
    is_full: bool,
    is_abandoned: bool,
    page_bytes: usize,
    budget: usize,
    /// One bit for each step of the installation: whether the mirror reaps and restarts after it.
    interruptions: u64,
}

fn rounds() -> impl Strategy<Value = Round> {
    let changes = |max| vec((0u8..23, any::<[u8; 4]>()), 0..max);
    let diverged = prop_oneof![6 => Just(Vec::new()), 1 => changes(20)];
    let flags = (prop::bool::weighted(0.2), prop::bool::weighted(0.15));
    (changes(40), changes(6), diverged, flags, 1usize..2000, 1usize..24, any::<u64>()).prop_map(
        |(before, during, diverged, (is_full, is_abandoned), page_bytes, budget, interruptions)| Round {
            before,
            during,
            diverged,
            is_full,
            is_abandoned,
            page_bytes,
            budget,
            interruptions,
        },
    )
}

/// Applies a change, which may be refused.
pub(super) fn apply(world: &mut World, (kind, [a, b, c, d]): Change) {
    let t = &world.state.tables;
    let all = t.rows.collect(b"i", &[], usize::MAX, |key, _| InodeId::from_raw(key::number_at(key, 1)));
    let pick = |n: u8, wanted: &dyn Fn(InodeId) -> bool| {
        let matching: Vec<_> = all.iter().copied().filter(|it| wanted(*it)).collect();
        matching.get(usize::from(n) % matching.len().max(1)).copied().unwrap_or(all[0])
    };
    let dir = |n| pick(n, &|it| t.need_live_dir(it).is_ok());
    let (file, inode) = (pick(a, &|it| t.need_file(it).is_ok()), pick(a, &|_| true));
    let (text, new_text) = (["a", "b", "c"][usize::from(c % 3)], ["a", "b", "c"][usize::from(d % 3)]);
    let (parent, new_parent, name, new_name) = (dir(a), dir(b), World::name(text), World::name(new_text));
    let (session, value) = (world.session, Bytes::from(vec![d; usize::from(b) + 1]));
    let offset = u64::from(b % 3) * CHUNK_SIZE + u64::from(c) * 1000;
    let command: Command = match kind {
        0..=2 => World::create(parent, text, FileKind::Directory).into(),
        3..=4 => World::create(parent, text, FileKind::File).into(),
        5 => World::create(parent, text, FileKind::Symlink).into(),
        6 => NameCommand::Link { inode: file, new_parent, new_name }.into(),
        7 => World::unlink(parent, text).into(),
        8 => World::rmdir(parent, text).into(),
        9..=10 => {
            NameCommand::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace }.into()
        }
        11 => NameCommand::Rename { parent, name, new_parent, new_name, mode: RenameMode::Exchange }.into(),
        12..=13 => return write(world, file, (b % 3).into(), u64::from(c) * 1000 + 1),
        14 => World::truncate(file, offset, None).into(),
        15 => {
            ContentCommand::WriteInline { inode: file, offset: c.into(), append: false, data: value }.into()
        }
        16 if d % 3 == 0 => AttrCommand::RemoveXattr { inode, name: text.into() }.into(),
        16 => AttrCommand::SetXattr { inode, name: text.into(), value, mode: XattrMode::Any }.into(),
        17 => {
            let value = Bytes::from_static(if c % 3 == 0 { &[] } else { ACL });
            AttrCommand::SetAcl {
                inode,
                kind: AclKind::ALL[usize::from(b % 2)],
                value,
                clears_set_gid: false,
            }
            .into()
        }
        18 => {
            let id = if b % 3 == 0 { ClassId::from_raw(0) } else { t.goals().classes().last().unwrap().0 };
            ClassCommand::Set { id, inodes: vec![inode] }.into()
        }
        19 => TrashCommand::Restore { inode: pick(b, &|it| t.trashed(it).is_some()), parent, name }.into(),
        20 => {
            let length = u64::from(d % 2 + 1) * CHUNK_SIZE;
            let offset = u64::from(b % 3) * CHUNK_SIZE;
            ContentCommand::Fallocate(Fallocate {
                session,
                inode: file,
                offset,
                length,
                keep_size: true,
                punch: true,
            })
            .into()
        }
        22 => TrashCommand::Purge { inodes: vec![pick(b, &|it| t.trashed(it).is_some())] }.into(),
        _ => return reap(world),
    };
    world.run(command);
}

fn run(pair: &mut Pair, round: &Round, must_be_full: &mut bool) {
    round.before.iter().for_each(|change| apply(&mut pair.primary, *change));
    if !round.diverged.is_empty() {
        let id = pair.mirror.state.cell();
        set_primary(&mut pair.mirror, id);
        round.diverged.iter().for_each(|change| apply(&mut pair.mirror, *change));
        set_primary(&mut pair.mirror, PRIMARY);
        *must_be_full = true;
    }
    let (old, expected) = (tree(&pair.mirror), tree(&pair.primary));
    let snapshot = pair.begin(round.is_full || *must_be_full);
    round.during.iter().for_each(|change| apply(&mut pair.primary, *change));
    pair.stage(round.page_bytes);
    pair.fetch();
    reap(&mut pair.mirror);
    assert_eq!(tree(&pair.mirror), old, "staging is invisible");
    if round.is_abandoned {
        pair.abandon(snapshot);
        return assert_clean(&pair.mirror);
    }
    let mut interruptions = round.interruptions;
    pair.install(snapshot, round.budget, |mirror| {
        // Every name leads to an object.
        tree(mirror);
        interruptions = interruptions.rotate_left(1);
        if interruptions & 1 == 1 {
            reap(mirror);
            restart(mirror);
        }
    });
    *must_be_full = false;
    assert_eq!(tree(&pair.mirror), expected);
    assert_eq!(
        pair.mirror.state.imports().source(PRIMARY).unwrap().installed.unwrap().snapshot,
        snapshot.raw()
    );
    assert_eq!(pair.mirror.state.tables.imports().staged_chunks(None, 1), []);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, max_shrink_time: 5000, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn mirror_equals_each_cut(rounds in vec(rounds(), 1..7), ships_trash in any::<bool>()) {
        let (mut pair, mut must_be_full) = (Pair::new(), false);
        if ships_trash {
            super::trash::enable(&mut pair.primary);
            [&mut pair.primary, &mut pair.mirror].into_iter().for_each(super::trash::upgrade);
        }
        for round in &rounds {
            run(&mut pair, round, &mut must_be_full);
        }
        pair.round(must_be_full);
        pair.assert_equal();
        prop_assert_eq!(pair.round(true), 0, "a full round fetches nothing twice");
        pair.assert_equal();
    }
}
