//! Selects the largest entries of a directory, for `du --depth`.

use std::cmp::Reverse;
use std::mem;

use anyhow::{Result, anyhow};
use mooseng_types::InodeId;

use super::{DuArgs, Totals};
use crate::command::file::access::Access;
use crate::command::file::objects::Object;
use crate::command::file::walk::{Skipped, in_parallel};
use crate::output::{self, Progress};

/// The entries that are measured together.
const BATCH: usize = 1024;
/// The files that are measured for each line of output. They are preselected by length, with this margin because holes
/// and storage classes can make a shorter file take more space.
const FILES_PER_LINE: usize = 10;

/// The largest entries so far, and those that remain to be measured. Each list is bounded.
struct Selection<'a> {
    access: &'a Access<'a>,
    args: &'a DuArgs,
    directories: Vec<Object>,
    files: Vec<Object>,
    largest: Vec<(Totals, Object)>,
}

/// Returns the entries that take the most space, the largest first. Each subdirectory costs one request.
pub(super) fn entries<'a>(
    access: &'a Access<'a>,
    directory: &Object,
    args: &'a DuArgs,
    skipped: &mut Skipped,
) -> Result<Vec<(Totals, Object)>> {
    let source = access.source(directory)?;
    // These are the cells whose leaders have not reported recently. Looking up their directories could block.
    let silent = access.silent_below(directory)?;
    let cell = |object: &Object| InodeId::from_raw(object.stat.ino()).cell();
    let is_wanted = |object: &Object| {
        object.stat.device() == directory.stat.device() && (!args.one_cell || cell(object) == cell(directory))
    };
    let mut progress = Progress::new(&format!("measuring {}", output::path(&directory.path)), "entries");
    let mut selection = Selection { access, args, directories: vec![], files: vec![], largest: vec![] };
    let mut count = 0;
    source.list(&directory.path, |path| {
        count += 1;
        progress.update(count, None);
        let entry = match silent.iter().find(|(junction, _)| *junction == path) {
            Some(_) if args.one_cell => return Ok(()),
            Some((_, why)) => Err(anyhow!("{}: {why}", output::path(&path))),
            None => source.object(path),
        };
        match skipped.filter(entry)?.filter(is_wanted) {
            Some(entry) => selection.add(entry, skipped),
            None => Ok(()),
        }
    })?;
    selection.finish(skipped)
}

impl Selection<'_> {
    fn add(&mut self, entry: Object, skipped: &mut Skipped) -> Result<()> {
        let waiting = if entry.stat.is_dir() { &mut self.directories } else { &mut self.files };
        waiting.push(entry);
        if self.files.len() >= 2 * FILES_PER_LINE * self.args.limit {
            self.keep_longest_files();
        }
        if self.directories.len() < BATCH {
            return Ok(());
        }
        let batch = mem::take(&mut self.directories);
        self.measure(batch, skipped)
    }

    fn keep_longest_files(&mut self) {
        self.files.sort_by_key(|file| Reverse(file.stat.length()));
        self.files.truncate(FILES_PER_LINE * self.args.limit);
    }

    fn measure(&mut self, batch: Vec<Object>, skipped: &mut Skipped) -> Result<()> {
        let measure = |object: &Object| super::measure(self.access, object, self.args.one_cell);
        let measured = in_parallel(&batch.iter().collect::<Vec<_>>(), measure);
        for (totals, object) in measured.into_iter().zip(batch) {
            self.largest.extend(skipped.filter(totals)?.map(|totals| (totals, object)));
        }
        self.largest.sort_by(|(one, _), (other, _)| rank(one).cmp(&rank(other)));
        self.largest.truncate(self.args.limit);
        Ok(())
    }

    fn finish(mut self, skipped: &mut Skipped) -> Result<Vec<(Totals, Object)>> {
        self.keep_longest_files();
        let mut rest = mem::take(&mut self.directories);
        rest.append(&mut self.files);
        self.measure(rest, skipped)?;
        Ok(self.largest)
    }
}

fn rank(totals: &Totals) -> (Reverse<[u64; 3]>, &str) {
    (Reverse([totals.stored_bytes, totals.length_bytes, totals.files]), &totals.path)
}
