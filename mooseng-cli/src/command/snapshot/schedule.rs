//! `mooseng snapshot schedule`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::{ArgGroup, Args};
use mooseng_protocol::pb;
use serde::Serialize;
use serde_json::json;

use crate::admin::{self, Cells, Masters};
use crate::{Target, output, units};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").requires("path"), group = ArgGroup::new("keep").multiple(true).requires("every"))]
pub(crate) struct ScheduleArgs {
    /// A directory, on a mount or from the file system root
    #[arg(requires = "change")]
    path: Option<PathBuf>,
    /// Take a snapshot at this interval, such as 6h or daily; this replaces the directory's schedule
    #[arg(long, group = "change", requires = "keep", value_name = "TIME", value_parser = units::seconds)]
    every: Option<u32>,
    /// Keep the newest N
    #[arg(long, group = "keep", value_name = "N", value_parser = units::count::<u32>)]
    last: Option<u32>,
    /// Keep the last one of each of N hours
    #[arg(long, group = "keep", value_name = "N", value_parser = units::count::<u32>)]
    hourly: Option<u32>,
    /// Keep the last one of each of N days
    #[arg(long, group = "keep", value_name = "N", value_parser = units::count::<u32>)]
    daily: Option<u32>,
    /// Keep the last one of each of N weeks
    #[arg(long, group = "keep", value_name = "N", value_parser = units::count::<u32>)]
    weekly: Option<u32>,
    /// Keep the last one of each of N months
    #[arg(long, group = "keep", value_name = "N", value_parser = units::count::<u32>)]
    monthly: Option<u32>,
    /// Remove the schedule; its snapshots stay
    #[arg(long, group = "change")]
    remove: bool,
    /// Only check the request
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct Row {
    path: String,
    cell: u16,
    every_s: u32,
    last: u32,
    hourly: u32,
    daily: u32,
    weekly: u32,
    monthly: u32,
}

impl Row {
    pub(crate) fn new(masters: &Masters, schedule: &pb::SnapshotSchedule, path: String) -> Self {
        Self {
            path,
            cell: masters.cell().raw(),
            every_s: schedule.every_s,
            last: schedule.keep_last,
            hourly: schedule.keep_hourly,
            daily: schedule.keep_daily,
            weekly: schedule.keep_weekly,
            monthly: schedule.keep_monthly,
        }
    }
}

fn of_cell(masters: &Masters, rows: &mut Vec<Row>) -> Result<()> {
    let mut after = 0;
    loop {
        let page = admin::call_leader(masters, &pb::ListSchedulesRequest { after })?.schedules;
        // The page and the map of its paths are both in the order of the inodes, so they can be zipped.
        let paths = super::list::paths(masters, page.iter().flat_map(|schedule| &schedule.root))?;
        let Some(last) = paths.keys().next_back() else { return Ok(()) };
        after = *last;
        rows.extend(
            page.iter().zip(paths.into_values()).map(|(schedule, path)| Row::new(masters, schedule, path)),
        );
    }
}

/// Moves the schedules of a former primary to the mirror that was promoted. A schedule that stayed behind would become
/// overdue.
pub(in crate::command) fn hand_over(from: &Masters, to: &Masters) -> Result<()> {
    loop {
        // Moved schedules leave the list, so the first page is read until it is empty. An error counts as an empty
        // page, because masters of an earlier release refuse the request, and have no schedules.
        let page =
            admin::call_leader(from, &pb::ListSchedulesRequest { after: 0 }).unwrap_or_default().schedules;
        if page.is_empty() {
            return Ok(());
        }
        for mut schedule in page {
            let root = schedule.root.take().unwrap_or_default();
            let mut moved =
                admin::moved_directories(from, root.has_moved.then_some(root.inode).into_iter().collect())?;
            let path = moved.remove(&root.inode).map_or(root.path, Into::into);
            // The schedule is set in the new primary first, and then removed from the old one.
            for (masters, schedule) in [(to, Some(schedule)), (from, None)] {
                admin::call_leader(
                    masters,
                    &pb::SetScheduleRequest { path: path.clone(), schedule, dry_run: false },
                )?;
            }
        }
    }
}

fn change(cells: &Cells, typed: &Path, args: &ScheduleArgs) -> Result<()> {
    let (masters, path) = cells.place(typed)?;
    let [keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly] =
        [args.last, args.hourly, args.daily, args.weekly, args.monthly].map(Option::unwrap_or_default);
    let schedule = args.every.map(|every_s| pb::SnapshotSchedule {
        root: None,
        every_s,
        keep_last,
        keep_hourly,
        keep_daily,
        keep_weekly,
        keep_monthly,
    });
    admin::call_leader(
        &masters,
        &pb::SetScheduleRequest { path: path.into(), schedule, dry_run: args.dry_run },
    )
    .with_context(|| output::path(typed))?;
    if args.json {
        return output::json(
            &json!({ "path": output::json_path(typed), "every_s": args.every, "dry_run": args.dry_run }),
        );
    }
    let was = if args.dry_run { "would be" } else { "was" };
    let done = if args.remove { "removed" } else { "set" };
    output::line(&format!("the schedule of {} {was} {done}", output::path(typed)));
    Ok(())
}

pub(super) fn run(target: &Target, args: &ScheduleArgs) -> Result<()> {
    let cells = Cells::open(target)?;
    let mut rows = Vec::new();
    if let Some(path) = &args.path {
        return change(&cells, path, args);
    }
    let unanswered = cells.each(|masters| of_cell(masters, &mut rows))?;
    if args.json {
        output::json(&json!({ "schedules": rows }))?;
    } else {
        let columns = |row: Row| {
            let counts =
                [row.last, row.hourly, row.daily, row.weekly, row.monthly].map(|count| count.to_string());
            [&[row.path, row.cell.to_string(), mooseng_types::time::seconds(row.every_s)][..], &counts]
                .concat()
        };
        output::table(
            &["PATH", "CELL", "EVERY", "LAST", "HOURLY", "DAILY", "WEEKLY", "MONTHLY"],
            &rows.into_iter().map(columns).collect::<Vec<_>>(),
        );
    }
    unanswered.require_none()
}
