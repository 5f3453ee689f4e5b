//! Maps a MooseFS class and a trash time to a class of the cluster.
//!
//! In MooseFS each object has its own trash time, but here the retention is part of the class. Each MooseFS class
//! therefore becomes a *base* class, and an object with another trash time gets a *derived* class: the base with that
//! retention, under a name with the suffix `.trash-`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, anyhow, ensure};
use mooseng_admin::Masters;
use mooseng_protocol::pb;
use mooseng_types::class::derived;
use mooseng_types::{ClassName, ClassState, StorageClass};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::Options;
use super::moosefs::{Class, Description};
use super::report::Report;
use super::state::{Record, State, Table};

/// Leaves room for the suffix of a retention.
const NAME_MAX: usize = 48;

#[derive(Debug, Default)]
pub(super) struct Classes {
    /// By their names in MooseFS.
    bases: BTreeMap<String, StorageClass>,
    /// What the copies' classes follow from: each name in MooseFS with a hash of its definition, and each exclusion.
    listed: Vec<String>,
    /// The classes that the cluster had at the start.
    names: Vec<String>,
    /// The number of classes that the cluster would have, with those that this pass has planned so far.
    planned: AtomicUsize,
    /// The classes that this pass has used, each with the error of its creation; `None` if it is available.
    prepared: Mutex<BTreeMap<String, Option<String>>>,
}

/// The row of [`Table::ClassNames`].
#[derive(Clone, PartialEq, prost::Message)]
struct Names {
    #[prost(string, repeated, tag = "1")]
    names: Vec<String>,
}

/// Whether two classes place data alike. In MooseFS, the retention is no part of a class.
fn is_alike(one: &StorageClass, other: &StorageClass) -> bool {
    let description = other.description.clone();
    let trash_retention_s = other.trash_retention_s;
    StorageClass { description, trash_retention_s, ..one.clone() } == *other
}

/// Whether a class survives fewer losses than another, in any state.
fn is_weaker(one: &StorageClass, other: &StorageClass) -> bool {
    ClassState::ALL
        .into_iter()
        .any(|state| one.goal(state).losses_survived() < other.goal(state).losses_survived())
}

/// Returns a valid name for a MooseFS class that is the same in every pass. The name is kept unless it is invalid, is
/// too long, looks derived, or differs only in letter case from one of the `others`.
fn rename(name: &str, others: &[String]) -> String {
    let is_taken = others.iter().any(|other| other != name && other.eq_ignore_ascii_case(name));
    if !is_taken && name.len() <= NAME_MAX && ClassName::parse(name).is_ok() && !name.contains(".trash-") {
        return name.into();
    }
    let letters: String = name.chars().filter(char::is_ascii_alphanumeric).take(NAME_MAX / 2).collect();
    format!("mfs-{letters}-{:08x}", xxh3_64(name.as_bytes()) >> 32)
}

/// Creates a class, or changes the one that `change` names if that is not empty. It does so even if the chunkservers
/// cannot fulfil the class, and returns the reasons why they cannot.
fn put(masters: &Masters, class: &StorageClass, change: &str, dry_run: bool) -> Result<Vec<String>> {
    let reply = masters.call_leader(&pb::PutClassRequest {
        change: change.into(),
        class: Some(class.into()),
        force: true,
        dry_run,
    })?;
    Ok(reply
        .class
        .into_iter()
        .flat_map(|status| status.fits)
        .filter(|fit| !fit.is_met)
        .flat_map(|fit| fit.warnings)
        .collect())
}

/// Brings the definitions of MooseFS into the cluster.
pub(super) struct Transfer<'a> {
    pub(super) masters: Masters,
    pub(super) state: &'a State,
    pub(super) report: &'a Report<'a>,
    pub(super) options: &'a Options,
    /// Whether the pass copies all of MooseFS. Otherwise its classes may also be those of trees that have moved.
    pub(super) is_whole: bool,
}

impl Transfer<'_> {
    pub(super) fn run(&self, listing: Vec<Class>) -> Result<Classes> {
        let existing = self.masters.call_leader(&pb::ListClassesRequest::default())?.classes;
        let existing: Vec<pb::StorageClass> =
            existing.into_iter().filter_map(|status| status.class).collect();
        let mut classes = Classes {
            names: existing.iter().map(|class| class.name.clone()).collect(),
            ..Classes::default()
        };
        let mut planned = classes.names.clone();
        classes.listed.extend(self.options.exclude.iter().map(|pattern| format!("--exclude {pattern}")));
        for Class { mut definition, omissions } in listing {
            let name = rename(&definition.name, &planned);
            // `old` is the name in MooseFS, here and in the methods below.
            let old = std::mem::replace(&mut definition.name, name.clone());
            for what in &omissions {
                self.report.omit(&format!("{what} the class {old}"), None);
            }
            if name != old {
                self.report.omit(&format!("the name of the class {old}, which becomes {name}"), None);
            }
            let wanted = StorageClass::try_from(&definition).with_context(|| format!("class {old}"))?;
            let present =
                existing.iter().find(|class| class.name == name).map(StorageClass::try_from).transpose()?;
            let class = match present {
                Some(present) => Some(self.update(&old, present, &wanted)?),
                None => self.create(&old, wanted, &mut planned)?,
            };
            classes.bases.extend(class.map(|class| (old.clone(), class)));
            classes.listed.push(format!("{old} {:x}", xxh3_64(&prost::Message::encode_to_vec(&definition))));
        }
        classes.planned = planned.len().into();
        Ok(classes)
    }

    /// Returns `None` if the cluster refuses the class. Only its objects fail then: MooseFS 4 predefines erasure codes
    /// that a cluster with few regions cannot have.
    fn create(
        &self,
        old: &str,
        class: StorageClass,
        planned: &mut Vec<String>,
    ) -> Result<Option<StorageClass>> {
        let name = class.name.as_str();
        // A name such as `2` implies a definition. If that is the wanted one, the class need not be created here.
        let is_implied = derived::define(name, |_| None).is_some_and(|implied| is_alike(&implied, &class));
        if !is_implied {
            if let Err(error) = put(&self.masters, &class, "", self.options.dry_run) {
                return match error.downcast_ref() {
                    Some(mooseng_admin::Error::Rejected(why)) if !why.contains("already") => {
                        let what = format!("the class {old} and its objects, until you create {name}: {why}");
                        self.report.omit(&what, None);
                        Ok(None)
                    }
                    _ => Err(error.context(format!("class {name}"))),
                };
            }
            // A name that is a plain number of copies may have derived classes before it exists as a class. Creating it
            // leaves those as they are, so a change follows, which updates them.
            if derived::copies(name).is_some() && !self.options.dry_run {
                put(&self.masters, &class, name, false)?;
            }
            planned.push(name.into());
        }
        self.remember(old, &class).map(|()| Some(class))
    }

    /// Follows a change in MooseFS, unless an administrator has defined the cluster's class.
    fn update(&self, old: &str, present: StorageClass, wanted: &StorageClass) -> Result<StorageClass> {
        let last: Option<pb::StorageClass> = self.state.get(Table::Classes, old.as_bytes())?;
        let last = last.as_ref().map(StorageClass::try_from).transpose()?;
        // `last` is the definition that the last pass recorded. If `wanted` differs from it, MooseFS has changed the
        // class. If the cluster still has it, no administrator has changed it there.
        if last.is_some_and(|last| last != *wanted && is_alike(&last, &present)) {
            if !self.is_whole && is_weaker(wanted, &present) {
                let what = format!(
                    "the lower redundancy of the class {old}, which other trees may have: use `mooseng class change {old} --keep GOAL`"
                );
                self.report.omit(&what, None);
                return Ok(present);
            }
            let changed = StorageClass { trash_retention_s: present.trash_retention_s, ..wanted.clone() };
            put(&self.masters, &changed, changed.name.as_str(), self.options.dry_run)
                .with_context(|| format!("class {old}"))?;
            let verb = if self.options.dry_run { "would get" } else { "gets" };
            self.report.notice(&format!("the class {} {verb} its new definition", changed.name));
            return self.remember(old, wanted).map(|()| changed);
        }
        if is_alike(&present, wanted) {
            self.remember(old, wanted)?;
        } else {
            self.report
                .omit(&format!("the definition of the class {old}, because the cluster has its own"), None);
        }
        Ok(present)
    }

    fn remember(&self, old: &str, class: &StorageClass) -> Result<()> {
        if self.options.dry_run {
            return Ok(());
        }
        self.state.put(Table::Classes, old.as_bytes(), &pb::StorageClass::from(class))
    }
}

impl Classes {
    /// Whether the copies of unchanged files may have the wrong class. That is so if there are copies, and the earlier
    /// pass ignored classes, or had a class or an exclusion that this pass lacks. MooseFS renames a class without a
    /// change of its files' ctime, and its name may then be used again.
    pub(super) fn may_be_outdated(&self, state: &State) -> Result<bool> {
        let earlier: Option<Names> = state.get(Table::ClassNames, &[])?;
        Ok(!self.listed.is_empty()
            && state.scan::<Record>(Table::Records, &[]).next().is_some()
            && earlier.is_none_or(|earlier| earlier.names.iter().any(|name| !self.listed.contains(name))))
    }

    /// Records that all copies have one of these classes, or that this pass ignores classes.
    pub(super) fn record_names(&self, state: &State) -> Result<()> {
        if self.listed.is_empty() {
            return state.remove(Table::ClassNames, &[]);
        }
        state.put(Table::ClassNames, &[], &Names { names: self.listed.clone() })
    }

    /// Returns the class for an object of MooseFS.
    pub(super) fn name(&self, object: &Description) -> Option<String> {
        let (class, retention_s) = object.class()?;
        Some(match self.bases.get(class) {
            Some(base) if base.trash_retention_s == retention_s => base.name.to_string(),
            // A class that is newer than this pass makes its objects fail.
            base => derived::name(base.map_or(class, |base| base.name.as_str()), retention_s),
        })
    }

    /// Returns the bytes on disks for each byte of an object, rounded up.
    pub(super) fn copies(&self, object: &Description) -> Option<u64> {
        let keep = &self.bases.get(object.class()?.0)?.keep;
        Some(keep.code().map_or(keep.copies().len() as u64, |code| {
            1 + u64::from(code.parity()).div_ceil(code.data().into())
        }))
    }

    /// Runs `create` at the first use of a class, and returns its result at every use.
    pub(super) fn prepare(&self, name: &str, create: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut prepared = self.prepared.lock();
        let error =
            prepared.entry(name.into()).or_insert_with(|| create().err().map(|error| format!("{error:#}")));
        match error.as_ref() {
            Some(error) => Err(anyhow!("{error}")),
            None => Ok(()),
        }
    }

    /// Checks that a class can be created, and reports if the chunkservers cannot fulfil it.
    pub(super) fn try_out(&self, masters: &Masters, name: &str, report: &Report<'_>) -> Result<()> {
        let class =
            derived::define(name, |base| self.bases.values().find(|class| class.name == *base).cloned())
                .context("its class is newer than this pass, or the cluster refuses it")?;
        let exists = self.names.iter().any(|known| known == name);
        if let Some(reason) = put(masters, &class, if exists { name } else { "" }, true)?.first() {
            report.omit(
                &format!("the placement of the class {name}, until the chunkservers suit it: {reason}"),
                None,
            );
        }
        if !exists {
            let planned_before = self.planned.fetch_add(1, Ordering::Relaxed);
            ensure!(
                planned_before < derived::CLASSES_MAX,
                "there would be too many classes for {name}: use fewer different trash times"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_gets_a_valid_name() {
        for name in ["a : b", "Default", &"x".repeat(255), "x.trash-1h"] {
            let new = rename(name, &["default".into()]);
            assert!(new != name && ClassName::parse(&derived::name(&new, 65_535 * 3600)).is_ok(), "{new}");
        }
    }
}
