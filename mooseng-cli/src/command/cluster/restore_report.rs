//! `mooseng cluster restore-report`: the files that are missing or have changed since the restored backup.

use std::collections::{BTreeMap, HashSet};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::limits::MEASURED_MAX;
use mooseng_protocol::pb::{self, RestoreList};
use mooseng_protocol::principal::Role;
use mooseng_protocol::schema::{RestoreReportReply, RestoreReportRequest};
use mooseng_types::CellId;
use serde::Serialize;

use crate::admin::{self, Cells, File, Masters};
use crate::exit::Exit;
use crate::output::{self, Progress};
use crate::{Target, units};

/// The files that a summary names, and the number at which it stops counting.
const SUMMARY: Extent = Extent { listed: 20, counted: 100_000 };
/// The files whose names are looked up together. Each lookup may scan a whole cell.
const BATCH: usize = 10_000;
const POLL_EVERY: Duration = Duration::from_millis(250);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub(crate) struct ReportArgs {
    /// List at most this many files, and only count the others [default: all; 10000 with --json]
    #[arg(long, value_name = "COUNT", value_parser = units::count::<u64>)]
    limit: Option<u64>,
    /// Wait at most this long for the chunkservers' reports and the search for chunks
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = units::period)]
    timeout: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// With --json: print all files, one per line, and then the totals
    #[arg(long, requires = "json")]
    lines: bool,
}

/// How many files a report names, and how many of each state it counts.
#[derive(Clone, Copy, Debug)]
struct Extent {
    listed: u64,
    counted: u64,
}

#[derive(Debug, Serialize)]
struct Entry {
    /// `missing` or `changed`. A file that is both is missing.
    state: &'static str,
    cell: u16,
    /// The region that this concerns, if the directory is mirrored or shared.
    region: Option<String>,
    inode: u64,
    #[serde(flatten)]
    file: File,
}

impl Entry {
    fn describe(&self) -> String {
        let region = self.region.as_deref().map(|region| format!(" (in {})", output::printable(region)));
        format!("{}  {}{}", self.state, self.file.describe(), region.unwrap_or_default())
    }
}

/// The totals of all cells.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Summary {
    /// The cells that were restored or force-recovered.
    cells: Vec<u16>,
    /// Every cell and chunkserver has answered, and the search has ended.
    complete: bool,
    searching: bool,
    absent_servers: Vec<String>,
    /// Why some cells are left out.
    unanswered: Option<String>,
    missing_files: u64,
    /// Those of them in mirrored and shared directories, which count once for each region that lacks them.
    missing_in_regions: u64,
    changed_files: u64,
    /// Counting stopped early.
    more_files: bool,
    /// The chunks that belong to no file.
    unknown_chunks: u64,
    /// The length of all their copies and shards; `None` if a chunkserver did not answer.
    unknown_bytes: Option<u64>,
    /// That length is extrapolated from a sample.
    estimated: bool,
    listed_files: u64,
    files: Vec<Entry>,
}

/// Is called after each batch with the summary's files. It prints and removes them, or leaves them for the final JSON.
type Sink = fn(&mut Vec<Entry>) -> anyhow::Result<()>;

pub(super) fn run(target: &Target, args: &ReportArgs) -> anyhow::Result<ExitCode> {
    let (sink, listed): (Sink, _) = match (args.json, args.lines) {
        (false, _) => (print_files, u64::MAX),
        (true, true) => (|files| files.drain(..).try_for_each(|file| output::json_line(&file)), u64::MAX),
        (true, false) => (|_| Ok(()), BATCH as u64),
    };
    let extent = Extent { listed: args.limit.unwrap_or(listed), counted: u64::MAX };
    let summary = gather(&Cells::open(target)?, args.timeout, extent, sink)?;
    match (args.json, args.lines) {
        (false, _) => output::line(&summary.describe()),
        (true, true) => output::json_line(&summary)?,
        (true, false) => output::json(&summary)?,
    }
    Ok(if summary.complete && summary.missing_files == 0 { Exit::Done } else { Exit::Failed }.into())
}

/// Returns the first files and the totals, after waiting at most `wait` for the search to end.
pub(crate) fn summary(cells: &Cells, wait: Duration) -> anyhow::Result<Summary> {
    gather(cells, wait, SUMMARY, |_| Ok(()))
}

/// Prints what [`summary`] returns.
pub(crate) fn print_summary(cells: &Cells, wait: Duration) -> anyhow::Result<Summary> {
    gather(cells, wait, SUMMARY, print_files).inspect(|summary| output::line(&summary.describe()))
}

fn print_files(files: &mut Vec<Entry>) -> anyhow::Result<()> {
    for file in files.drain(..) {
        output::line(&file.describe());
    }
    Ok(())
}

fn gather(cells: &Cells, wait: Duration, extent: Extent, sink: Sink) -> anyhow::Result<Summary> {
    let clock = SystemClock::default();
    let mut summary = Summary { unknown_bytes: Some(0), ..Summary::default() };
    let unanswered = cells.each(|masters| {
        let mut status = page(masters, RestoreList::None, 0)?;
        let mut progress = None;
        if !status.was_restored {
            return Ok(());
        }
        while status.is_searching && clock.monotonic() < wait {
            progress.get_or_insert_with(|| Progress::new("searching the chunkservers' reports", ""));
            clock.sleep(POLL_EVERY);
            status = page(masters, RestoreList::None, 0)?;
        }
        drop(progress);
        summary.cells.push(masters.cell().raw());
        summary.absent_servers.extend(status.absent_servers);
        let region = region_among_several(&cells.map, masters.cell());
        let before = summary.missing_files;
        summary.add_files(masters, region, extent, sink)?;
        if region.is_some() {
            summary.missing_in_regions += summary.missing_files - before;
        }
        summary.add_unknown(masters, status.unknown_chunks)
    })?;
    summary.absent_servers.sort();
    summary.absent_servers.dedup();
    summary.unanswered = unanswered.require_none().err().map(|error| format!("{error:#}"));
    summary.complete =
        !summary.searching && summary.absent_servers.is_empty() && summary.unanswered.is_none();
    Ok(summary)
}

/// Returns a cell's region, if other cells have the same directory.
fn region_among_several(map: &pb::CellMap, cell: CellId) -> Option<&str> {
    let own = map.cells.iter().find(|info| info.cell == u32::from(cell.raw()))?;
    map.cells.iter().any(|cell| cell.junction == own.junction && cell.cell != own.cell).then_some(&own.region)
}

/// Returns a page of one list. With `RestoreList::None`, the reply has only the status.
fn page(masters: &Masters, list: RestoreList, after: u64) -> anyhow::Result<RestoreReportReply> {
    admin::call_leader(masters, &RestoreReportRequest { list: list.into(), after, ..Default::default() })
}

impl Summary {
    fn add_files(
        &mut self,
        masters: &Masters,
        region: Option<&str>,
        extent: Extent,
        sink: Sink,
    ) -> anyhow::Result<()> {
        let mut seen = HashSet::new();
        let lists = [
            (RestoreList::Missing, "missing", &mut self.missing_files),
            (RestoreList::Changed, "changed", &mut self.changed_files),
        ];
        for (list, state, count) in lists {
            let first = RestoreReportRequest { list: list.into(), ..Default::default() };
            let mut next = Some(first);
            let mut batch = Vec::new();
            while let Some(request) = next {
                let reply = admin::call_leader(masters, &request)?;
                // A leader that was elected meanwhile has not counted yet.
                self.searching |= reply.is_searching;
                for pb::RestoredFile { inode, may_repeat } in reply.files {
                    // To save memory, `seen` has only the files that the leader may list again.
                    let is_new = if may_repeat { seen.insert(inode) } else { !seen.contains(&inode) };
                    *count += u64::from(is_new);
                    if is_new && self.listed_files < extent.listed {
                        self.listed_files += 1;
                        batch.push(inode);
                    }
                }
                let after = reply.next;
                let after_holder = reply.next_holder;
                // A position of 0 ends the list.
                next = (after != 0).then_some(RestoreReportRequest { after, after_holder, ..request });
                if next.is_some() && *count >= extent.counted {
                    next = None;
                    self.more_files = true;
                }
                if next.is_none() || batch.len() >= BATCH {
                    let names = admin::find_names(masters, batch.drain(..))?;
                    let cell = masters.cell().raw();
                    self.files.extend(names.into_iter().map(|(inode, file)| Entry {
                        state,
                        cell,
                        region: region.map(str::to_owned),
                        inode,
                        file,
                    }));
                    sink(&mut self.files)?;
                }
            }
        }
        Ok(())
    }

    /// Has the chunkservers measure a sample of a cell's chunks that belong to no file.
    fn add_unknown(&mut self, masters: &Masters, chunks: u64) -> anyhow::Result<()> {
        let mut next = Some(0);
        let mut sampled = 0;
        let mut by_server = BTreeMap::<String, Vec<pb::PartRef>>::new();
        while let Some(after) = next {
            let reply = page(masters, RestoreList::Unknown, after)?;
            next = Some(reply.next).filter(|next| *next != 0);
            sampled += reply.sampled_chunks;
            for sample in reply.sample {
                by_server.entry(sample.address).or_default().extend(sample.copy);
            }
        }
        let lengths = admin::in_parallel(&Vec::from_iter(by_server), |(address, copies)| {
            let measure = |copies: &[pb::PartRef]| {
                let request = pb::MeasureCopiesRequest { copies: copies.to_vec() };
                masters
                    .call_node(Role::Chunkserver, address, &request, MEASURE_TIMEOUT)
                    .ok()
                    .map(|reply| reply.bytes)
            };
            copies.chunks(MEASURED_MAX).map(measure).sum::<Option<u64>>()
        });
        let scale = |bytes: u64| {
            u64::try_from(u128::from(bytes) * u128::from(chunks) / u128::from(sampled.max(1))).ok()
        };
        // The sample is scaled up to all chunks. If any server has not answered, this sum and the total become `None`.
        let bytes = lengths.into_iter().sum::<Option<u64>>().and_then(scale);
        self.unknown_bytes = self.unknown_bytes.zip(bytes).map(|(before, more)| before.saturating_add(more));
        self.unknown_chunks += chunks;
        self.estimated |= sampled != chunks;
        Ok(())
    }

    fn describe(&self) -> String {
        if self.cells.is_empty() {
            return self.unanswered.clone().unwrap_or_else(|| "the metadata has not been restored".into());
        }
        let least = if self.more_files { "at least " } else { "" };
        let about = if self.estimated { "about " } else { "" };
        let size =
            self.unknown_bytes.map_or("size unknown, because a chunkserver did not answer".into(), |bytes| {
                format!("{about}{} with all copies", output::bytes(bytes))
            });
        let mut lines = vec![
            format!("missing files: {least}{} (some or all of their data is on no chunkserver)", self.missing_files),
            format!("changed files: {least}{} (they have the backup's length, but may have newer bytes)", self.changed_files),
            format!("chunks of no file: {} ({size})", self.unknown_chunks),
            "not listed: new files, and changes of names, attributes and files of up to 4 KiB, which are undone".into(),
        ];
        if self.listed_files < self.missing_files + self.changed_files {
            lines.push("`mooseng cluster restore-report` lists all files".into());
        }
        if self.missing_in_regions > 0 {
            lines.push(
                "delete no file that another region still has: it is fetched after the confirmation".into(),
            );
        }
        if self.missing_files > 0 && (self.searching || !self.absent_servers.is_empty()) {
            lines.push("delete no file yet: its data may be on a chunkserver that has not reported".into());
        }
        if self.searching {
            lines.push(
                "incomplete: the masters are still searching; run `mooseng cluster restore-report` again"
                    .into(),
            );
        }
        if !self.absent_servers.is_empty() {
            let names = output::name(&self.absent_servers.join(", "));
            lines.push(format!(
                "incomplete: no report from {names}; start each, or remove it if it was retired"
            ));
        }
        lines.extend(self.unanswered.clone());
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_is_named_if_another_may_have_the_file() {
        let cell = |(cell, junction, region): (_, _, &str)| pb::CellInfo {
            cell,
            junction,
            region: region.into(),
            ..Default::default()
        };
        let cells = [(0, 0, ""), (1, 1, "eu"), (2, 2, "eu"), (3, 2, "us")].map(cell).into();
        let map = pb::CellMap { cells, ..Default::default() };
        let line = |cell| {
            let region = region_among_several(&map, CellId::from_raw(cell)).map(str::to_owned);
            let file = File { paths: vec!["/f".into()], links: 1, gone: false };
            Entry { state: "missing", cell, region, inode: 2, file }.describe()
        };
        assert_eq!(
            [0, 1, 2, 3].map(line),
            ["missing  /f", "missing  /f", "missing  /f (in eu)", "missing  /f (in us)"]
        );
    }

    #[test]
    fn deletion_is_discouraged_while_the_data_may_return() {
        let lost = || Summary { cells: vec![0], missing_files: 1, ..Summary::default() };
        let summaries = [
            lost(),
            Summary { missing_in_regions: 1, ..lost() },
            Summary { absent_servers: vec!["s1".into()], ..lost() },
        ];
        assert_eq!(summaries.map(|summary| summary.describe().contains("delete")), [false, true, true]);
    }
}
