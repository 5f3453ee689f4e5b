//! Checks that the storage classes of objects exist and that their object counts are correct.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::{ClassId, FormatVersion, InodeId};

use super::Findings;
use crate::codec::v1::row::{Number, decode};
use crate::key;

const DEFAULT: ClassId = ClassId::from_raw(0);

/// The classes, and the number of objects found in each but the default.
pub(super) struct Classes {
    known: BTreeSet<ClassId>,
    objects: BTreeMap<ClassId, u64>,
}

impl Classes {
    /// Checks the classes themselves. Returns `None` if the cell has none yet.
    pub(super) fn check_rows(findings: &mut Findings<'_>) -> Option<Self> {
        let tables = &findings.state.tables;
        if tables.format_version < FormatVersion::CLASSES || tables.settings.is_none() {
            return None;
        }
        let classes = tables.goals().classes();
        let mut names = BTreeSet::new();
        for (id, class) in &classes {
            findings.require(names.insert(&class.name), || {
                format!("{id} duplicates the class name {}", class.name)
            });
        }
        let known: BTreeSet<ClassId> = classes.iter().map(|(id, _)| *id).collect();
        findings.require(known.contains(&DEFAULT), || "there is no default class".to_owned());
        Some(Self { known, objects: BTreeMap::new() })
    }

    pub(super) fn check_object(&mut self, findings: &mut Findings<'_>, inode: InodeId, class: ClassId) {
        findings
            .require(self.known.contains(&class), || format!("{inode} has {class}, which does not exist"));
        if class != DEFAULT {
            *self.objects.entry(class).or_default() += 1;
        }
    }

    pub(super) fn finish(self, findings: &mut Findings<'_>) {
        let count = |key: &[u8], value: &[u8]| (key::class_at(key), decode::<Number>(key, value).0);
        let counted: BTreeMap<ClassId, u64> =
            findings.state.tables.rows.collect(b"z", &[], usize::MAX, count).into_iter().collect();
        findings.require(self.objects == counted, || {
            format!("objects per class are {:?}, but the counters are {counted:?}", self.objects)
        });
    }
}
