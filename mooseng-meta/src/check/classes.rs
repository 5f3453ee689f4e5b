//! Checks that the storage classes of objects exist and that their object counts are correct.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::{ClassId, FormatVersion};

use super::{Findings, Object};
use crate::codec::v1::row::{Number, decode};
use crate::key;

pub(super) fn check(findings: &mut Findings<'_>) {
    let tables = &findings.state.tables;
    if tables.format_version < FormatVersion::CLASSES || tables.settings.is_none() {
        return;
    }
    let classes = tables.classes();
    let counted: BTreeMap<ClassId, u64> = tables
        .rows
        .collect(b"z", &[], usize::MAX, |key, value| (key::class_at(key), decode::<Number>(key, value).0))
        .into_iter()
        .collect();
    let mut names = BTreeSet::new();
    for (id, class) in &classes {
        findings
            .require(names.insert(&class.name), || format!("{id} duplicates the class name {}", class.name));
    }
    let has = |id: ClassId| classes.iter().any(|(known, _)| *known == id);
    let default = ClassId::from_raw(0);
    findings.require(has(default), || "there is no default class".to_owned());
    let mut objects: BTreeMap<ClassId, u64> = BTreeMap::new();
    let inodes = std::mem::take(&mut findings.inodes);
    for (inode, &Object { class, .. }) in &inodes {
        findings.require(has(class), || format!("{inode} has {class}, which does not exist"));
        *objects.entry(class).or_default() += u64::from(class != default);
    }
    findings.inodes = inodes;
    objects.remove(&default);
    findings.require(objects == counted, || {
        format!("objects per class are {objects:?}, but the counters are {counted:?}")
    });
}
