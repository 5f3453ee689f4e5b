//! Walks the source and the destination together, in parallel and in batches of names.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Result, ensure};
use rayon::prelude::*;

use super::claims::Key;
use super::destination::if_found;
use super::item::{self, Item, Level, Xattrs};
use super::job::Job;
use super::moosefs::{Description, Subject, Values};
use super::{attributes, prune};
use crate::tree::directory::Directory;

/// The names of a directory that are in memory at once.
const BATCH: usize = 512;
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
    job.report.begin(V::LABEL, job.moosefs.as_ref().and_then(|it| it.objects(&job.source)));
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
    /// Visits some entries. Returns how many of them the destination has afterwards, at least.
    fn batch(&self, level: &Level, uniform: &Values, names: &[OsString]) -> u64 {
        let examine = |name: &OsString| self.unless_failed(level, name, None, self.examine(level, name));
        let items: Vec<Item<'_>> = names.par_iter().filter_map(examine).collect();
        let (due, skipped): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|it| V::VERIFIES || it.stat.is_dir() || !it.is_unchanged());
        let skipped = skipped.len() as u64;
        self.job.report.count(|it| it.objects += skipped);
        let descriptions = self.describe(level, uniform, &due);
        let visit = |(mut item, description): (Item<'_>, Result<Description>)| {
            let visited = self.job.check().and(description).and_then(|description| {
                item.moosefs = description;
                match item.stat.is_dir() {
                    true => self.visitor.directory(self.job, &mut item, &|item| self.descend(item)),
                    false => self.job.claims.with(&item.keys(), || self.visitor.leaf(self.job, &mut item)),
                }
            });
            self.job.report.count(|it| it.objects += 1);
            self.unless_failed(level, &item.name, Some(item.stat.ino()), visited).and(item.copy)
        };
        skipped + due.into_par_iter().zip(descriptions).with_max_len(1).filter_map(visit).count() as u64
    }

    /// Reports an error, unless the object has left the source meanwhile.
    fn unless_failed<T>(
        &self,
        level: &Level,
        name: &OsStr,
        inode: Option<u64>,
        result: Result<T>,
    ) -> Option<T> {
        let report = |error: &anyhow::Error| {
            let now = if_found(level.source.entry(name).symlink_metadata());
            if name == "."
                || !now.is_ok_and(|now| now.is_none_or(|now| inode.is_some_and(|it| it != now.ino())))
            {
                self.job.fail(&level.source.shown.join(name), error);
            }
        };
        result.inspect_err(report).ok()
    }

    fn examine<'a>(&self, level: &'a Level, name: &OsStr) -> Result<Item<'a>> {
        let (job, source) = (self.job, level.source.entry(name));
        job.check()?;
        let stat = source.symlink_metadata()?;
        ensure!(
            stat.dev() == job.device || !stat.is_dir(),
            "another file system is mounted here: import it separately"
        );
        let copy = level.copy.as_ref().map(|fs| if_found(fs.metadata(name))).transpose()?.flatten();
        let is_reserved = copy.is_some_and(|it| crate::tree::changes::is_in_snapshot(it.inode.raw()));
        ensure!(!is_reserved, "the destination shows its snapshots under this name: rename it");
        let acls = if job.hides_acls { attributes::acls(&source, &stat)? } else { Xattrs::new() };
        job.claims.with(&[Key::Inode(stat.ino())], || {
            let record = job.state.record(stat.ino())?;
            let item =
                Item { level, name: name.into(), record, stat, acls, copy, moosefs: Description::default() };
            if item.is_unchanged() {
                job.prefer_name(&item)?;
            }
            Ok(item)
        })
    }

    fn describe(&self, level: &Level, uniform: &Values, items: &[Item<'_>]) -> Vec<Result<Description>> {
        let Some(moosefs) = &self.job.moosefs else {
            return items.iter().map(|_| Ok(Description::default())).collect();
        };
        let subjects: Vec<_> = items
            .iter()
            .map(|it| Subject {
                name: &it.name,
                stat: &it.stat,
                // A directory may have been moved into the tree since that was examined.
                known: if it.stat.is_dir() && !self.job.is_settled(&it.stat) {
                    Values::default()
                } else {
                    uniform.clone()
                },
                // An inline file shares nothing, but a dry run reports its loss.
                needs_chunks: it.stat.is_file()
                    && it.stat.len() > if self.job.args.dry_run { 0 } else { mooseng_types::INLINE_MAX },
            })
            .collect();
        moosefs.describe(&level.source.entry("."), &subjects)
    }

    fn descend(&self, item: &Item<'_>) -> Result<()> {
        let level = Level {
            source: item.level.source.enter(&item.name)?,
            copy: item
                .copy
                .filter(|it| it.is_dir())
                .map(|_| anyhow::Ok(item.fs()?.with_root(&item.name)?))
                .transpose()?,
            path: item.path(),
            class: self.job.classes.name(&item.moosefs),
        };
        ensure!(
            level.path.components().count() <= DEPTH_MAX,
            "it is more than {DEPTH_MAX} levels deep: import it separately"
        );
        let listing = rustix::fs::Dir::new(item::open(&level.source.entry("."))?)?;
        let mut names = listing
            .map(|entry| Ok(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned()))
            .filter(|name| !name.as_ref().is_ok_and(|it| it == "." || it == ".."))
            .peekable();
        let mut present = 0;
        while names.peek().is_some() {
            present += self.batch(
                &level,
                &item.moosefs.uniform,
                &names.by_ref().take(BATCH).collect::<io::Result<Vec<_>>>()?,
            );
            self.job.check()?;
        }
        prune::find(self.job, &level, present, V::VERIFIES)
    }
}
