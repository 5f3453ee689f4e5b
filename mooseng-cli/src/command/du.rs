//! `mooseng du`: shows the totals that the masters keep for trees.

mod largest;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use mooseng_client::FileRequest;
use mooseng_protocol::pb;
use serde::Serialize;

use super::file::access::Access;
use super::file::objects::Object;
use super::file::walk::Skipped;
use crate::admin::paths;
use crate::{Target, output, units};

#[derive(Debug, Args)]
pub(crate) struct DuArgs {
    /// Files and directories, on a mount or from the file system root [default: . on a mount, else /]
    paths: Vec<PathBuf>,
    /// Also show the largest entries of directories, down to this many levels
    #[arg(short, long, visible_alias = "max-depth", value_name = "N", default_value_t = 0, value_parser = units::count::<u8>)]
    depth: u8,
    /// With --depth, show this many entries of each directory
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 10, value_parser = units::count_in(1..=10_000_usize))]
    limit: usize,
    /// Leave out the trees of other cells
    #[arg(short = 'x', long)]
    one_cell: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct Totals {
    path: String,
    pub(crate) files: u64,
    pub(crate) directories: u64,
    pub(crate) others: u64,
    pub(crate) length_bytes: u64,
    pub(crate) allocated_bytes: u64,
    pub(crate) stored_bytes: u64,
}

pub(crate) fn run(target: &Target, args: &DuArgs) -> anyhow::Result<ExitCode> {
    let mut report = Report { access: Access::new(target), args, rows: Vec::new(), failure: None };
    let default = [PathBuf::from(if paths::mounted(Path::new(".")).is_some() { "." } else { "/" })];
    for path in if args.paths.is_empty() { &default[..] } else { &args.paths } {
        let access = &report.access;
        let root = access
            .object_to_read(path)
            .and_then(|object| Ok((measure(access, &object, args.one_cell)?, object)));
        if let Err(error) = root.and_then(|root| report.add(root, args.depth)) {
            report.fail(error);
        }
    }
    output::Table::new(&["LENGTH", "ALLOCATED", "STORED", "FILES", "DIRECTORIES", "PATH"])
        .print(&report.rows);
    report.failure.map_or(Ok(ExitCode::SUCCESS), Err)
}

/// The lines of the command, and its last error.
struct Report<'a> {
    access: Access<'a>,
    args: &'a DuArgs,
    rows: Vec<Vec<String>>,
    failure: Option<anyhow::Error>,
}

impl Report<'_> {
    /// Keeps the error for the command's result, and prints the one that it replaces.
    fn fail(&mut self, error: anyhow::Error) {
        if let Some(earlier) = self.failure.replace(error) {
            output::error(&earlier);
        }
    }

    /// Shows an object, and then `depth` levels of its largest entries.
    fn add(&mut self, (totals, object): (Totals, Object), depth: u8) -> anyhow::Result<()> {
        if self.args.json {
            output::json_line(&totals)?;
        } else {
            let sizes = [totals.length_bytes, totals.allocated_bytes, totals.stored_bytes].map(output::bytes);
            let counts = [totals.files, totals.directories].map(|count| count.to_string());
            self.rows.push(sizes.into_iter().chain(counts).chain([totals.path]).collect());
        }
        if !object.stat.is_dir() {
            return Ok(());
        }
        let Some(depth) = depth.checked_sub(1) else { return Ok(()) };
        let mut skipped = Skipped::default();
        for entry in largest::entries(&self.access, &object, self.args, &mut skipped)? {
            if let Err(error) = self.add(entry, depth) {
                self.fail(error);
            }
        }
        skipped.require_none()
    }
}

pub(crate) fn measure(access: &Access<'_>, root: &Object, one_cell: bool) -> anyhow::Result<Totals> {
    let ask = |object: &Object| {
        access.ask(object, &FileRequest::Usage, &pb::GetUsageRequest { inode: object.stat.ino() })
    };
    let own = ask(root)?;
    let below = |junction: &pb::JunctionBelow| {
        ask(&access.below(root, Path::new(OsStr::from_bytes(&junction.path)))?)
    };
    let cells = if one_cell {
        Vec::new()
    } else {
        own.junctions.iter().map(below).collect::<anyhow::Result<Vec<_>>>()?
    };
    Ok(Totals::new(output::json_path(&root.path), &own, &cells))
}

impl Totals {
    /// Adds the totals of the cells below a tree to its own.
    pub(crate) fn new(path: String, own: &pb::GetUsageReply, cells: &[pb::GetUsageReply]) -> Self {
        let sum = |field: fn(&pb::GetUsageReply) -> u64| {
            cells.iter().map(field).fold(field(own), u64::saturating_add)
        };
        Self {
            path,
            files: sum(|usage| usage.files),
            // Each cell's root and its junction are one directory, which both cells have counted.
            directories: sum(|usage| usage.directories).saturating_sub(cells.len() as u64),
            others: sum(|usage| usage.others),
            length_bytes: sum(|usage| usage.length_bytes),
            allocated_bytes: sum(|usage| usage.allocated_bytes),
            stored_bytes: sum(|usage| usage.stored_bytes),
        }
    }
}
