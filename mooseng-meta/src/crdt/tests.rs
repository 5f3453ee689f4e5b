//! Examples of each rule, and the helpers of the property tests.

mod laws;
mod rounds;

use mooseng_types::{CellId, FileKind, FileName, TimeNs};

use super::*;
use crate::snapshot::ObjectId;

const OBJECT: ObjectId = ObjectId::ROOT;

fn name(text: &str) -> FileName {
    FileName::parse(text.as_bytes()).unwrap()
}

fn dot(cell: u16, counter: u64) -> Dot {
    Dot { actor: Actor { cell: CellId::from_raw(cell), epoch: 1 }, counter }
}

fn change(cell: u16, counter: u64, stamp: i64) -> Change {
    Change { dot: dot(cell, counter), stamp: TimeNs::from_raw(stamp) }
}

fn mode(mode: u16) -> Attributes {
    Attributes { mode, ..Attributes::default() }
}

fn created(change: Change, kind: FileKind, bits: u16) -> Entry {
    let mut entry = Entry::default();
    entry.add(change, kind, OBJECT, mode(bits));
    entry
}

fn edited(entry: &Entry, on: Dot, change: Change) -> Entry {
    let mut entry = entry.clone();
    assert!(entry.edit(on, change, OBJECT, change.stamp, false));
    entry
}

fn chmodded(entry: &Entry, on: Dot, change: Change, bits: u16) -> Entry {
    let mut entry = entry.clone();
    assert!(entry.set_attributes(on, change, mode(bits)));
    entry
}

fn removed(entry: &Entry, on: Dot, dot: Dot) -> Entry {
    let mut entry = entry.clone();
    assert!(entry.remove(on, dot));
    entry
}

fn merged(one: &Entry, other: &Entry) -> Entry {
    let mut entry = one.clone();
    entry.merge(other);
    entry
}

/// Lists the files of the path `f` with their modes.
fn listing(entry: &Entry) -> Vec<String> {
    let line = |file: &VisibleVersion<'_>| {
        format!("{} {:o}", String::from_utf8_lossy(file.name.as_bytes()), entry.attributes(file.version).mode)
    };
    entry.visible(&name("f"), false).files.iter().map(line).collect()
}

/// A file that cell 1 has created, with the dot (1, 1).
fn file() -> Entry {
    created(change(1, 1, 10), FileKind::File, 0o644)
}

/// That file after concurrent edits; cell 2's is later.
fn conflict() -> Entry {
    merged(&edited(&file(), dot(1, 1), change(1, 2, 20)), &edited(&file(), dot(1, 1), change(2, 1, 30)))
}

#[test]
fn edit_survives_concurrent_removal_and_chmod_does_not() {
    let gone = removed(&file(), dot(1, 1), dot(1, 2));
    assert_eq!(listing(&merged(&gone, &edited(&file(), dot(1, 1), change(2, 1, 5)))), ["f 644"]);
    assert!(merged(&gone, &chmodded(&file(), dot(1, 1), change(2, 1, 50), 0o600)).is_tombstone());
}

#[test]
fn chmod_applies_to_a_concurrent_edit_without_set_id_bits_and_mtime() {
    let chmod = chmodded(&file(), dot(1, 1), change(1, 2, 20), 0o4700);
    assert_eq!(listing(&chmod), ["f 4700"]);
    let entry = merged(&chmod, &edited(&file(), dot(1, 1), change(2, 1, 30)));
    assert_eq!(listing(&entry), ["f 700"]);
    assert_eq!(entry.attributes(&entry.versions()[0]).mtime, TimeNs::from_raw(30));
}

#[test]
fn unrelated_files_keep_their_own_attributes() {
    let private = created(change(2, 1, 5), FileKind::File, 0o600);
    let entry = merged(&private, &chmodded(&file(), dot(1, 1), change(1, 2, 20), 0o666));
    assert_eq!(listing(&entry), ["f 666", "f.conflict-c2e1n1 600"]);
}

#[test]
fn changes_of_a_conflict_file_keep_its_name_and_spare_the_other_version() {
    let entry = edited(&conflict(), dot(1, 2), change(3, 1, 99));
    let entry = chmodded(&entry, dot(3, 1), change(3, 2, 100), 0o600);
    assert_eq!(listing(&entry), ["f 644", "f.conflict-c1e1n2 600"]);
    assert_eq!(listing(&removed(&entry, dot(3, 1), dot(3, 3))), ["f 644"]);
    assert_eq!(listing(&removed(&entry, dot(2, 1), dot(3, 3))), ["f 600"]);
}

#[test]
fn stamp_far_ahead_neither_blocks_nor_outlives_the_next_change() {
    let future = created(change(1, 1, 1 << 60), FileKind::File, 0o644);
    let entry = edited(&chmodded(&future, dot(1, 1), change(2, 1, 5), 0o600), dot(1, 1), change(2, 2, 6));
    assert_eq!(listing(&merged(&future, &entry)), ["f 600"]);
    assert_eq!(entry.versions()[0].rank, change(2, 2, 6));
}

#[test]
fn directories_merge_and_beat_files() {
    let one = created(change(2, 1, 1), FileKind::Directory, 0o755);
    let entry = merged(&merged(&one, &created(change(3, 1, 2), FileKind::Directory, 0o700)), &file());
    assert!(entry.visible(&name("f"), false).is_directory);
    assert_eq!(listing(&entry), ["f.conflict-c1e1n1 644"]);
    let entry = removed(&entry, dot(2, 1), dot(2, 2));
    assert_eq!(listing(&entry), ["f 644"]);
    let with_child = entry.visible(&name("f"), true);
    assert!(with_child.is_directory && with_child.files[0].is_conflict);
    assert_eq!(entry.directory_attributes(), Some(&mode(0o700)));
}

#[test]
fn members_that_keep_changing_their_own_versions_do_not_grow_the_entry() {
    let mut entry = file();
    for counter in (2..600).step_by(2) {
        let change_own = |cell| {
            let own = entry.versions().iter().find(|version| version.dot.actor == dot(cell, 1).actor);
            let on = own.map_or(dot(1, 1), |version| version.dot);
            let changed = chmodded(&entry, on, change(cell, counter, 7), 0o600);
            edited(&changed, on, change(cell, counter + 1, 7))
        };
        entry = merged(&merged(&change_own(1), &change_own(2)), &change_own(3));
        assert!(entry.versions().len() == 3 && entry.updates.len() <= 3);
    }
}

#[test]
fn collected_tombstone_revives_nothing_and_does_not_return() {
    let tombstone = removed(&file(), dot(1, 1), dot(1, 2));
    let known = tombstone.seen().clone();
    for late in [file(), tombstone] {
        let mut entry = Entry::default();
        entry.merge_round(&known, &late, late.seen());
        assert!(entry.is_collectable(&known));
    }
    // A member that has lost the removal learns it from a full round, and keeps a tombstone for others.
    let mut restored = file();
    restored.merge_round(file().seen(), &Entry::default(), &known);
    assert!(restored.is_collectable(&known) && !restored.is_collectable(file().seen()));
}

#[test]
fn directory_created_after_collection_replaces_attributes_with_a_higher_stamp() {
    let old = removed(&created(change(1, 1, 1 << 60), FileKind::Directory, 0o777), dot(1, 1), dot(1, 2));
    let new = created(change(2, 1, 5), FileKind::Directory, 0o700);
    let known = [dot(1, 2), dot(2, 1)].into_iter().collect();
    let (mut one, mut other) = (old.clone(), new.clone());
    one.merge_round(old.seen(), &new, &known);
    other.merge_round(&known, &old, old.seen());
    assert_eq!((&one, one.directory_attributes()), (&other, Some(&mode(0o700))));
}

#[test]
fn conflict_names_fit_and_only_their_exact_form_is_reserved() {
    let actor = Actor { cell: CellId::from_raw(u16::MAX), epoch: u64::MAX };
    for tag in [dot(3, 42), dot(3, 420), Dot { actor, counter: u64::MAX }] {
        for text in ["a".to_owned(), "a".repeat(255), "語".repeat(85)] {
            let conflict = conflict_name(&name(&text), tag);
            let (stem, parsed) = parse_conflict_name(conflict.as_bytes()).unwrap();
            assert!(parsed == tag && text.starts_with(str::from_utf8(stem).unwrap()));
        }
        assert!(is_conflict_name(conflict_name(&FileName::parse(&[0x80; 255]).unwrap(), tag).as_bytes()));
    }
    let free = ["a", "a.conflict-2024-11-15", ".conflict-c1e1n1", "a.conflict-c01e1n1", "a.conflict-c1e1n+1"];
    assert!(!free.iter().any(|text| is_conflict_name(text.as_bytes())));
}

/// Members of different releases must agree on it.
#[test]
fn path_hash_is_fixed() {
    assert_eq!(
        u128::from_be_bytes(PathHash::ROOT.child(&name("a")).0),
        0x9c6b_d5cc_05ac_be7c_b4ab_7116_5168_ff3d
    );
}
