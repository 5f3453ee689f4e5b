//! The tabs whose rows come from every cell, and can be very many: quotas, snapshots and events.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use anyhow::Result;
use mooseng_protocol::{pb, schema};
use serde::Serialize;
use serde_json::{Value, json};

use crate::admin::{self, Cells, Event, EventPaths, Masters};
use crate::command::{quota, snapshot};
use crate::output;
use crate::overview::Overview;

/// The rows of a list that are read from all cells together. A cell holds at most this many snapshots.
const READ_MAX: usize = 65_536;
/// The rows of a list that are sent to the page.
const SHOWN_MAX: usize = 2000;

/// The rows with the lowest ranks, of all that were read.
#[derive(Debug)]
struct Selection<Rank, Row> {
    rows: Vec<(Rank, Row)>,
    read: usize,
    /// Whether a cell has rows that were not read.
    is_partial: bool,
}

impl<Rank: Ord, Row> Selection<Rank, Row> {
    fn new() -> Self {
        Self { rows: Vec::new(), read: 0, is_partial: false }
    }

    fn add(&mut self, page: Vec<(Rank, Row)>) {
        self.read += page.len();
        self.rows.extend(page);
        self.rows.sort_by(|(one, _), (other, _)| one.cmp(other));
        self.rows.truncate(SHOWN_MAX);
    }

    /// Adds a cell's pages until an empty one, or until they exceed its share of `READ_MAX` among `cell_count` cells.
    fn read(
        &mut self,
        cell_count: usize,
        mut next_page: impl FnMut() -> Result<Vec<(Rank, Row)>>,
    ) -> Result<()> {
        let end = self.read + READ_MAX / cell_count;
        while self.read <= end {
            let page = next_page()?;
            if page.is_empty() {
                return Ok(());
            }
            self.add(page);
        }
        self.is_partial = true;
        Ok(())
    }

    /// `which` describes the rows that are kept, and `command` lists all.
    fn finish(self, which: &str, command: &str, notes: &mut Vec<String>) -> Vec<Row> {
        let shown = self.rows.len();
        let read = self.read;
        if self.is_partial || shown < read {
            let first = if self.is_partial { "the first " } else { "" };
            notes.push(format!(
                "only the {shown} {which} of {first}{read} are listed; `mooseng {command}` lists all"
            ));
        }
        self.rows.into_iter().map(|(_, row)| row).collect()
    }
}

/// A row about a directory.
#[derive(Debug, Serialize)]
struct DirectoryRow<Row> {
    #[serde(flatten)]
    row: Row,
    /// The directory has left the row's path.
    has_moved: bool,
}

/// Runs `visit` for each cell that has a leader, and notes the others. Fails only in a cluster without cells.
fn each(cells: &Cells, notes: &mut Vec<String>, visit: impl FnMut(&Masters) -> Result<()>) -> Result<()> {
    let silent = cells.silent();
    let led: Vec<_> = cells.covered().into_iter().filter(|cell| !silent.contains(cell)).collect();
    notes.extend(
        silent
            .iter()
            .map(|cell| format!("{} has no leader, and is left out", cells.masters(*cell).cell_name())),
    );
    notes.extend(cells.each_of(&led, visit)?.require_none().err().map(|error| format!("{error:#}")));
    Ok(())
}

pub(super) fn quotas(cells: &Cells, notes: &mut Vec<String>) -> Result<Value> {
    let mut quotas = Selection::new();
    let count = cells.covered().len();
    each(cells, notes, |masters| {
        let mut after = None;
        let ranked = |(mut status, counts): quota::list::Listed| {
            let permille =
                |(_, used, limit): (_, u64, u64)| u128::from(used) * 1000 / u128::from(limit.max(1));
            // Full quotas come first, and then those that have used the largest share of a limit.
            let rank = Reverse((status.is_full(), status.resources().map(permille).max()));
            // `Row::new` omits the path of a directory that has moved, but the page shows it, with the flag beside it.
            let has_moved = std::mem::take(&mut status.has_moved);
            if !status.path.is_empty() {
                status.path = masters.full_path(&status.path).into();
            }
            (rank, DirectoryRow { row: quota::list::Row::new(&(status, counts)), has_moved })
        };
        quotas.read(count, || {
            let reply = admin::call_recent(masters, &schema::ListQuotasRequest { after })?;
            after = reply.quotas.last().and_then(|last| last.account);
            Ok(quota::list::listed(reply).into_iter().map(ranked).collect())
        })
    })?;
    Ok(json!({ "quotas": quotas.finish("fullest quotas", "quota list", notes) }))
}

pub(super) fn snapshots(cells: &Cells, notes: &mut Vec<String>) -> Result<Value> {
    let mut snapshots = Selection::new();
    let mut schedules = Selection::new();
    let count = cells.covered().len();
    each(cells, notes, |masters| {
        let place = |root: Option<&pb::SnapshotRoot>| {
            root.map(|root| (output::raw_name(&masters.full_path(&root.path)), root.has_moved))
                .unwrap_or_default()
        };
        let mut after = 0;
        snapshots.read(count, || {
            let page =
                admin::call_recent(masters, &pb::ListSnapshotsRequest { after, directory: 0 })?.snapshots;
            after = page.last().map_or(after, |last| last.number);
            let ranked = |snapshot: &pb::SnapshotStatus| {
                let (path, has_moved) = place(snapshot.root.as_ref());
                (
                    Reverse(snapshot.created_ns),
                    DirectoryRow { row: snapshot::list::Row::new(masters, snapshot, path), has_moved },
                )
            };
            Ok(page.iter().map(ranked).collect())
        })?;
        let mut after = 0;
        schedules.read(count, || {
            let page = admin::call_recent(masters, &pb::ListSchedulesRequest { after })?.schedules;
            after =
                page.iter().flat_map(|schedule| &schedule.root).map(|root| root.inode).max().unwrap_or(after);
            let ranked = |schedule: &pb::SnapshotSchedule| {
                let (path, has_moved) = place(schedule.root.as_ref());
                (
                    path.clone(),
                    DirectoryRow { row: snapshot::schedule::Row::new(masters, schedule, path), has_moved },
                )
            };
            Ok(page.iter().map(ranked).collect())
        })
    })?;
    Ok(json!({
        "snapshots": snapshots.finish("newest snapshots", "snapshot list", notes),
        "schedules": schedules.finish("first schedules", "snapshot schedule", notes),
    }))
}

#[derive(Debug, Serialize)]
struct CellEvent {
    cell: u16,
    /// The message, with paths in place of inode numbers.
    description: String,
    #[serde(flatten)]
    event: Event,
}

/// Reads the newest page of each cell's log.
pub(super) fn events(cells: &Cells, overview: &Overview, notes: &mut Vec<String>) -> Result<Value> {
    let mut events = Selection::new();
    let mut has_older = false;
    let allow_stale = overview.leader.is_none();
    // All cells share the time for the paths, which only a leader can find.
    let mut time_left = if allow_stale { Duration::ZERO } else { admin::LOOKUP_TIMEOUT };
    each(cells, notes, |masters| {
        let page =
            admin::call_recent(masters, &pb::ListEventsRequest { after: None, limit: 0, allow_stale })?;
        has_older |= page.events.first().is_some_and(|first| first.number > page.first);
        let page: Vec<Event> = page.events.into_iter().map(Event::from).collect();
        let began = Instant::now();
        let paths = EventPaths::look_up(masters, &page, time_left);
        time_left = time_left.saturating_sub(began.elapsed());
        let ranked = |event: Event| {
            let description = paths.describe(&event, str::to_owned);
            (
                Reverse((event.time_ns, event.number)),
                CellEvent { cell: masters.cell().raw(), description, event },
            )
        };
        events.add(page.into_iter().map(ranked).collect());
        Ok(())
    })?;
    if allow_stale {
        notes.push("there is no leader, so the latest events may be missing".into());
    }
    if has_older {
        notes.push("older events are not listed; `mooseng events --limit 0` lists all of a cell".into());
    }
    Ok(json!({ "events": events.finish("newest events", "events --limit 0", notes) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Selects the highest numbers from two cells with this many rows each.
    fn select(rows: usize) -> (Vec<usize>, Vec<String>) {
        let mut selection = Selection::new();
        let mut notes = Vec::new();
        for _ in 0..2 {
            let mut numbers = (0..rows).map(|number| (Reverse(number), number));
            selection.read(2, || Ok(numbers.by_ref().take(200).collect())).unwrap();
        }
        (selection.finish("highest", "list", &mut notes), notes)
    }

    #[test]
    fn long_list_keeps_its_best_rows_and_says_so() {
        assert_eq!(select(2), (vec![1, 1, 0, 0], vec![]));
        let (rows, notes) = select(3000);
        assert_eq!((rows.len(), rows[0], rows[SHOWN_MAX - 1]), (SHOWN_MAX, 2999, 2000));
        assert_eq!(notes, ["only the 2000 highest of 6000 are listed; `mooseng list` lists all"]);
        assert!(select(usize::MAX).1[0].contains("of the first 65600"));
    }
}
