//! Pairs each object of a walk with its copy and its record, and passes it to a visitor.

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Result, ensure};
use rayon::prelude::*;

use super::destination::if_found;
use super::item::{Item, Level};
use super::job::Job;
use super::moosefs::{Description, Subject, Values};
use super::{attributes, pairing, prune};
use crate::attributes::Xattrs;
use crate::claims::Key;
use crate::directory::{Directory, is_in_snapshot};
use crate::walk;

/// Each level takes stack and descriptors.
const DEPTH_MAX: usize = 1000;

/// What a walk does with each object.
pub(super) trait Visitor: Sync {
    const LABEL: &'static str;
    /// Whether it also visits unchanged files.
    const VERIFIES: bool = false;

    /// Visits anything but a directory.
    fn leaf(&self, job: &Job<'_>, item: &mut Item<'_>) -> Result<()>;

    /// Visits a directory. `descend` visits its entries.
    fn directory(
        &self,
        job: &Job<'_>,
        item: &mut Item<'_>,
        descend: &dyn Fn(&Item<'_>) -> Result<()>,
    ) -> Result<()>;
}

struct Walk<'a, V> {
    job: &'a Job<'a>,
    visitor: &'a V,
}

pub(super) fn run<V: Visitor>(job: &Job<'_>, visitor: &V) -> Result<()> {
    job.report.begin(V::LABEL, job.moosefs.as_ref().and_then(|tools| tools.objects(&job.source)));
    let top = Level {
        source: Directory::open(&job.source)?,
        copy: job.destination.tree.clone(),
        path: ".".into(),
        class: None,
    };
    Walk { job, visitor }.batch(&top, &Values::default(), &[".".into()]);
    job.check()
}

impl<V: Visitor> Walk<'_, V> {
    /// Visits some entries of a directory. `uniform` has the MooseFS values that all objects in its tree share. Returns
    /// a lower bound on how many of the entries the destination has afterwards.
    fn batch(&self, level: &Level, uniform: &Values, names: &[OsString]) -> u64 {
        // An entry that fails, or is excluded, is left out.
        let examine = |name: &OsString| self.unless_failed(level, name, None, self.examine(level, name))?;
        let items: Vec<Item<'_>> = names.par_iter().filter_map(examine).collect();
        let visits_all = V::VERIFIES || (self.job.checks_all_classes && !self.job.options.dry_run);
        let (due, skipped): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|item| visits_all || item.stat.is_dir() || !item.is_unchanged());
        let skipped = skipped.len() as u64;
        self.job.report.count(|totals| totals.objects += skipped);
        let descriptions = self.describe(level, uniform, &due);
        // Returns the item's copy, if it has one after a successful visit.
        let visit = |(mut item, description): (Item<'_>, Result<Description>)| {
            let visited = self.job.check().and_then(|()| {
                item.moosefs = description?;
                match item.stat.is_dir() {
                    true => self.visitor.directory(self.job, &mut item, &|item| self.descend(item)),
                    false => self.job.claims.with(&item.keys(), || self.visitor.leaf(self.job, &mut item)),
                }
            });
            self.job.report.count(|totals| totals.objects += 1);
            self.unless_failed(level, &item.name, Some(item.stat.ino()), visited)?;
            item.copy
        };
        skipped + due.into_par_iter().zip(descriptions).with_max_len(1).filter_map(visit).count() as u64
    }

    /// Returns the value of a result, or reports its error. An error is not reported if the name has left the source
    /// meanwhile, or leads to another inode than `inode`.
    fn unless_failed<T>(
        &self,
        level: &Level,
        name: &OsStr,
        inode: Option<u64>,
        result: Result<T>,
    ) -> Option<T> {
        let report = |error: &anyhow::Error| {
            let has_left = match if_found(level.source.entry(name).symlink_metadata()) {
                Ok(None) => true,
                Ok(Some(now)) => inode.is_some_and(|before| before != now.ino()),
                Err(_) => false,
            };
            if name == "." || !has_left {
                self.job.fail(&level.source.shown.join(name), error);
            }
        };
        result.inspect_err(report).ok()
    }

    /// Returns `None` for an excluded object.
    fn examine<'a>(&self, level: &'a Level, name: &OsStr) -> Result<Option<Item<'a>>> {
        let job = self.job;
        let source = level.source.entry(name);
        job.check()?;
        let is_excluded = |is_directory| job.excluded.has(&level.path.join(name), is_directory);
        // The name alone may exclude it, and then it need not be readable.
        let stat = (!is_excluded(false)).then(|| source.symlink_metadata()).transpose()?;
        let Some(stat) = stat.filter(|stat| !(stat.is_dir() && is_excluded(true))) else {
            job.report.count(|totals| totals.excluded += 1);
            return Ok(None);
        };
        if stat.is_dir() {
            pairing::check_directory(job, level, name, &stat)?;
        }
        let copy = level.copy.as_ref().map(|fs| if_found(fs.metadata(name))).transpose()?.flatten();
        let is_reserved = copy.is_some_and(|copy| is_in_snapshot(copy.inode.raw()));
        ensure!(!is_reserved, "the destination shows its snapshots under this name: rename it");
        if let Some(copy) = &copy {
            job.neighbours.check(job.options, &level.path.join(name), copy)?;
        }
        let acls = if job.hides_acls { attributes::acls(&source, &stat)? } else { Xattrs::new() };
        job.claims.with(&[Key::Inode(stat.ino())], || {
            let record = job.state.record(stat.ino())?;
            let item =
                Item { level, name: name.into(), record, stat, acls, copy, moosefs: Description::default() };
            if item.is_unchanged() {
                job.prefer_name(&item)?;
            }
            Ok(Some(item))
        })
    }

    fn describe(&self, level: &Level, uniform: &Values, items: &[Item<'_>]) -> Vec<Result<Description>> {
        let Some(moosefs) = &self.job.moosefs else {
            return items.iter().map(|_| Ok(Description::default())).collect();
        };
        let subjects: Vec<_> = items
            .iter()
            .map(|item| Subject {
                name: &item.name,
                stat: &item.stat,
                // `uniform` was found earlier in this pass. A directory with a recent ctime may have been moved into
                // the tree since then, and may have other values.
                known: if item.stat.is_dir() && !self.job.is_settled(&item.stat) {
                    Values::default()
                } else {
                    uniform.clone()
                },
                // An inline file shares no chunks. A dry run asks for them anyway, to report those that MooseFS has
                // lost.
                needs_chunks: item.stat.is_file()
                    && item.stat.len() > if self.job.options.dry_run { 0 } else { mooseng_types::INLINE_MAX },
            })
            .collect();
        moosefs.describe(&level.source.entry("."), &subjects)
    }

    fn descend(&self, item: &Item<'_>) -> Result<()> {
        let level = Level {
            source: item.level.source.enter(&item.name)?,
            copy: match item.copy {
                Some(copy) if copy.is_dir() => Some(item.fs()?.with_root(&item.name)?),
                _ => None,
            },
            path: item.path(),
            class: self.job.classes.name(&item.moosefs),
        };
        ensure!(
            level.path.components().count() <= DEPTH_MAX,
            "it is more than {DEPTH_MAX} levels deep: import it separately"
        );
        let mut present = 0;
        walk::batches(&level.source, |names| {
            present += self.batch(&level, &item.moosefs.uniform, names);
            self.job.check()
        })?;
        prune::find(self.job, &level, present, V::VERIFIES)
    }
}
