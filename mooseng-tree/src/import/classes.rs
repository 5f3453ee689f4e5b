//! Maps a MooseFS class and a trash time to a class of the cluster.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, anyhow, ensure};
use mooseng_admin::Masters;
use mooseng_protocol::pb;
use mooseng_types::class::derived;
use mooseng_types::{ClassName, StorageClass};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::moosefs::Description;
use super::report::Report;

/// Leaves room for the suffix of a retention.
const NAME_MAX: usize = 48;
const DAY_S: u32 = 86_400;

#[derive(Debug, Default)]
pub(super) struct Classes {
    /// By their names in MooseFS.
    bases: BTreeMap<String, StorageClass>,
    /// The classes that the cluster had at the start.
    names: Vec<String>,
    /// How many it would have so far.
    planned: AtomicUsize,
    /// The classes in use, and why they are not available.
    prepared: Mutex<BTreeMap<String, Option<String>>>,
}

/// Parses a line of `mfsscadmin list -l`. Returns the class, and whether only administrators may assign it.
fn parse(line: &str) -> Option<(pb::StorageClass, bool)> {
    let (head, fields) = line.rsplit_once(" ; admin_only: ")?;
    let field = |key: &str| fields.split(" ; ").find_map(|pair| pair.strip_prefix(key)?.strip_prefix(": "));
    let goal = |key: &str| field(key).map(|labels| labels.replace(['[', ']', ' '], ""));
    let keep = goal("keep_labels")?;
    let [create, archive] = ["create_labels", "arch_labels"]
        .map(|key| goal(key).filter(|labels| *labels != keep).unwrap_or_default());
    let days: u32 = field("arch_delay").unwrap_or("1d").strip_suffix('d')?.parse().ok()?;
    let (name, strictness) = (head.rsplit_once(" : ")?.0.into(), field("mode")?.to_lowercase());
    Some((
        pb::StorageClass {
            name,
            keep,
            create,
            archive,
            archive_delay_s: days.saturating_mul(DAY_S),
            strictness,
            ..Default::default()
        },
        fields.starts_with("YES"),
    ))
}

/// Returns a valid name that is the same in every pass.
fn rename(name: &str, others: &[String]) -> String {
    let is_taken = others.iter().any(|other| other != name && other.eq_ignore_ascii_case(name));
    if !is_taken && name.len() <= NAME_MAX && ClassName::parse(name).is_ok() && !name.contains(".trash-") {
        return name.into();
    }
    let letters: String = name.chars().filter(char::is_ascii_alphanumeric).take(NAME_MAX / 2).collect();
    format!("mfs-{letters}-{:08x}", xxh3_64(name.as_bytes()) >> 32)
}

/// Creates a class even if it cannot be fulfilled. Returns the reasons for that.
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

impl Classes {
    /// Creates the classes in a listing. One that exists stays as it is.
    pub(super) fn import(
        masters: &Masters,
        listing: &str,
        dry_run: bool,
        report: &Report<'_>,
    ) -> Result<Self> {
        let existing: Vec<pb::StorageClass> = masters
            .call_leader(&pb::ListClassesRequest::default())?
            .classes
            .into_iter()
            .filter_map(|status| status.class)
            .collect();
        let mut classes =
            Self { names: existing.iter().map(|class| class.name.clone()).collect(), ..Self::default() };
        let mut planned = classes.names.clone();
        for line in listing.lines() {
            let (mut wire, is_admin_only) =
                parse(line).with_context(|| format!("mfsscadmin printed {line:?}, unlike MooseFS 3"))?;
            let name = rename(&wire.name, &planned);
            let old = std::mem::replace(&mut wire.name, name.clone());
            if is_admin_only {
                report.omit(&format!("that only administrators may assign the class {old}"), None);
            }
            if name != old {
                report.omit(&format!("the name of the class {old}, which becomes {name}"), None);
            }
            let wanted = StorageClass::try_from(&wire).with_context(|| format!("class {old}"))?;
            let present =
                existing.iter().find(|class| class.name == name).map(StorageClass::try_from).transpose()?;
            if present.as_ref().is_some_and(|present| *present != wanted) {
                let what = format!("the definition of the class {old}, because the cluster has its own");
                report.omit(&what, None);
            }
            if present.is_none() && derived::define(&name, |_| None).as_ref() != Some(&wanted) {
                put(masters, &wanted, "", dry_run).with_context(|| format!("class {name}"))?;
                planned.push(name);
            }
            classes.bases.insert(old, present.unwrap_or(wanted));
        }
        classes.planned = planned.len().into();
        Ok(classes)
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
        error.as_ref().map_or(Ok(()), |error| Err(anyhow!("{error}")))
    }

    /// Checks that a class can be created, and reports if the chunkservers cannot fulfil it.
    pub(super) fn try_out(&self, masters: &Masters, name: &str, report: &Report<'_>) -> Result<()> {
        let class =
            derived::define(name, |base| self.bases.values().find(|class| class.name == *base).cloned())
                .context("its class is newer than this pass")?;
        let exists = self.names.iter().any(|known| known == name);
        if let Some(reason) = put(masters, &class, if exists { name } else { "" }, true)?.first() {
            report.omit(
                &format!("the placement of the class {name}, until the chunkservers suit it: {reason}"),
                None,
            );
        }
        ensure!(
            exists || self.planned.fetch_add(1, Ordering::Relaxed) < derived::CLASSES_MAX,
            "there would be too many classes for {name}: use fewer different trash times"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_keeps_its_labels_and_gets_a_valid_name() {
        let line = "a : b : 2->3->1 ; admin_only: YES ; mode: STRICT ; create_labels: [A] , [A] ; keep_labels: [A+B] , [*] , [AB] ; arch_labels: [B] ; arch_delay: 3d";
        let (class, is_admin_only) = parse(line).unwrap();
        assert_eq!(
            [&class.name, &class.create, &class.keep, &class.archive],
            ["a : b", "A,A", "A+B,*,AB", "B"]
        );
        assert_eq!((class.archive_delay_s, is_admin_only), (3 * DAY_S, true));
        for name in [&class.name, "Default", &"x".repeat(255), "x.trash-1h"] {
            let new = rename(name, &["default".into()]);
            assert!(new != name && ClassName::parse(&derived::name(&new, 65_535 * 3600)).is_ok(), "{new}");
        }
    }
}
