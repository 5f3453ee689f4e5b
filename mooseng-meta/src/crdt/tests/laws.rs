//! The merge laws, over the states that random histories of one path reach.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

/// A random local change. Stamps are few, so that they tie and go back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Local {
    operation: u8,
    version: usize,
    stamp: i64,
    bits: u16,
}

pub(super) fn local() -> impl Strategy<Value = Local> {
    (0..10u8, 0..6usize, 0..4i64, 0..0o10000u16).prop_map(|(operation, version, stamp, bits)| Local {
        operation,
        version,
        stamp,
        bits,
    })
}

impl Local {
    /// Applies the change, and returns the dots of the versions that it is meant to supersede.
    pub(super) fn apply(self, entry: &mut Entry, dot: Dot) -> Vec<Dot> {
        let change = Change { dot, stamp: TimeNs::from_raw(self.stamp) };
        let before = entry.clone();
        let directories =
            before.versions().iter().filter(|old| old.is_directory()).map(|old| old.dot).collect();
        let on = before.versions().get(self.version % before.versions().len().max(1));
        let superseded = match (self.operation, on) {
            (0, _) => {
                entry.add(change, FileKind::Directory, OBJECT, mode(self.bits));
                directories
            }
            (1, _) => {
                entry.add_concurrent(change, OBJECT, mode(self.bits));
                Vec::new()
            }
            (_, None) => {
                entry.add(change, FileKind::File, OBJECT, mode(self.bits));
                Vec::new()
            }
            (2..=4, Some(on)) if !on.is_directory() => {
                assert!(entry.edit(on.dot, change, OBJECT, change.stamp, false));
                let is_conflict = |entry: &Entry, dot| {
                    let files = entry.visible(&name("f"), false).files;
                    files.iter().find(|file| file.version.dot == dot).unwrap().is_conflict
                };
                assert_eq!(is_conflict(&before, on.dot), is_conflict(entry, dot));
                assert_eq!(entry.attributes(entry.version(dot).unwrap()).mode, before.attributes(on).mode);
                vec![on.dot]
            }
            (5 | 6, Some(on)) => {
                assert!(entry.set_attributes(on.dot, change, mode(self.bits)));
                assert_eq!(entry.attributes(on), mode(self.bits));
                Vec::new()
            }
            (_, Some(on)) => {
                assert!(entry.remove(on.dot, dot));
                if on.is_directory() { directories } else { vec![on.dot] }
            }
        };
        for other in before.versions().iter().filter(|&old| !old.is_directory() && Some(old) != on) {
            assert_eq!(entry.version(other.dot), Some(other));
            assert_eq!(entry.attributes(other), before.attributes(other));
        }
        superseded
    }
}

/// Every state of a history, and the versions that are not superseded.
#[derive(Debug)]
struct History {
    states: Vec<Entry>,
    live: BTreeSet<Dot>,
}

/// In each step one of three members changes its entry, or merges one of the latest eight states.
fn history() -> impl Strategy<Value = History> {
    let step = (0..3u16, prop::option::weighted(0.6, local()), 0..8usize);
    prop::collection::vec(step, 1..50).prop_map(|steps| {
        let mut members: [Entry; 3] = Default::default();
        let mut history = History { states: vec![Entry::default()], live: BTreeSet::new() };
        for (counter, (member, local, age)) in (1..).zip(steps) {
            let (entry, dot) = (&mut members[usize::from(member)], dot(member, counter));
            if let Some(local) = local {
                let superseded = local.apply(entry, dot);
                history.live.retain(|dot| !superseded.contains(dot));
                history.live.extend(entry.version(dot).map(|version| version.dot));
            } else {
                entry.merge(&history.states[history.states.len().saturating_sub(age + 1)]);
            }
            history.states.push(entry.clone());
        }
        history
    })
}

proptest! {
    #[test]
    fn merge_is_a_semilattice(history in history(), picks in any::<[[prop::sample::Index; 3]; 16]>()) {
        for picks in picks {
            let [a, b, c] = picks.map(|pick| pick.get(&history.states));
            prop_assert_eq!(&merged(a, a), a);
            prop_assert_eq!(merged(a, b), merged(b, a));
            prop_assert_eq!(merged(&merged(a, b), c), merged(a, &merged(b, c)));
        }
    }

    #[test]
    fn local_changes_are_inflationary(history in history(), local in local()) {
        for before in &history.states {
            let mut after = before.clone();
            local.apply(&mut after, dot(0, 1000));
            prop_assert_ne!(before, &after);
            prop_assert_eq!(merged(before, &after), after);
        }
    }

    #[test]
    fn any_order_shows_exactly_the_versions_not_superseded(history in history(), has_children: bool) {
        let entry = history.states.iter().fold(Entry::default(), |all, one| merged(&all, one));
        let reversed = history.states.iter().rfold(Entry::default(), |all, one| merged(&all, one));
        prop_assert_eq!(entry.visible(&name("f"), has_children), reversed.visible(&name("f"), has_children));
        prop_assert_eq!(entry.versions().iter().map(|version| version.dot).collect::<BTreeSet<_>>(), history.live);
    }

    #[test]
    fn every_version_has_a_name_of_its_own(history in history(), has_children: bool) {
        let own = name(&"x".repeat(255));
        for entry in &history.states {
            let Visible { is_directory, files } = entry.visible(&own, has_children);
            let mut names: BTreeSet<_> = files.iter().map(|file| &file.name).collect();
            prop_assert_eq!(names.len(), entry.versions().iter().filter(|one| !one.is_directory()).count());
            prop_assert_eq!(names.remove(&own), !is_directory && !files.is_empty());
            prop_assert!(names.iter().all(|name| is_conflict_name(name.as_bytes())));
        }
    }

    #[test]
    fn entries_round_trip_and_damage_causes_no_panic(history in history(), at: prop::sample::Index, byte: u8) {
        for entry in &history.states {
            let mut bytes = entry.encode();
            prop_assert_eq!(&Entry::decode(&bytes).unwrap(), entry);
            prop_assert_eq!(&VersionVector::decode(&entry.seen().encode()).unwrap(), entry.seen());
            prop_assert!(Entry::decode(&bytes[..at.index(bytes.len())]).is_err());
            *at.get_mut(&mut bytes) = byte;
            if let Ok(damaged) = Entry::decode(&bytes) {
                listing(&merged(entry, &damaged));
            }
        }
    }
}
