//! `mooseng export import`: creates exports from MooseFS's `mfsexports.cfg`.
//!
//! [`parse`] reads the lines, and [`plan`] turns them into exports; both are pure. Everything is checked before the first
//! export is created.

mod parse;
mod plan;
#[cfg(test)]
mod tests;

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use mooseng_env::config::FILE_BYTES_MAX;
use mooseng_env::text;
use mooseng_types::export::{EXPORT_NETWORKS_TOTAL_MAX, EXPORTS_MAX};
use mooseng_types::{Export, ExportId};
use serde::Serialize;

use self::parse::Diagnostic;
use self::plan::Planned;
use super::directory::{self, State};
use super::view::{self, View};
use super::{list, put};
use crate::Target;
use crate::admin::{self, Cells, Masters};
use crate::exit::Exit;
use crate::output::{self, Progress};

/// The most errors that are reported at once.
const ERRORS_MAX: usize = 20;

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// A file of `ADDRESS DIRECTORY OPTIONS` lines
    file: PathBuf,
    /// Write each new export's credential to NAME.pem in this directory, which is created if needed
    #[arg(long, value_name = "DIR", default_value = ".")]
    output_dir: PathBuf,
    /// Show the exports and the warnings, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Report<'a> {
    dry_run: bool,
    exports: Vec<Imported<'a>>,
    warnings: &'a [Diagnostic],
    /// The exports of the cluster that the file does not describe. They stay.
    other_exports: &'a [&'a str],
}

#[derive(Serialize)]
struct Imported<'a> {
    #[serde(flatten)]
    export: View,
    lines: &'a [usize],
    /// The new credential; `None` if the export existed.
    file: Option<String>,
}

pub(super) fn run(target: &Target, args: &ImportArgs) -> anyhow::Result<()> {
    let shown = output::path(&args.file);
    let text = text::read(&args.file, FILE_BYTES_MAX).with_context(|| format!("read {shown}"))?;
    let (lines, mut warnings) = parse::parse(&text, &mut crate::accounts::System::default())
        .map_err(|errors| refusal(&shown, &errors))?;
    let masters = admin::masters(target)?;
    let cells = Cells::of(&masters)?;
    let (existing, _) = list::fetch(&masters)?;
    let mut planned = plan::exports(&lines, &mut warnings);
    // An existing export whose directory cannot be looked up counts as still in place.
    plan::name(&mut planned, &existing, &mut |export| {
        matches!(directory::state(&cells, export), Ok(State::InPlace) | Err(_))
    });
    plan::warn_of_precedence(&lines, &planned, &mut warnings);
    for warning in &mut warnings {
        warning.message = mooseng_env::excerpt::lines(&warning.message);
    }
    warnings.sort_by_key(|warning| warning.line);
    check_limits(&planned, &existing)?;
    check_directories(&masters, &cells, &mut planned, &shown)?;
    let file = |export: &Export| args.output_dir.join(format!("{}.pem", export.name));
    // An export has the id `NEW` only until it is created, so the report needs this record.
    let is_new: Vec<bool> = planned.iter().map(|entry| entry.export.id == ExportId::NEW).collect();
    let files: Vec<PathBuf> = new_exports(&planned).map(file).collect();
    check_files(&args.output_dir, &files, args.dry_run)?;
    // The warnings come first, so that a failure half-way does not hide them.
    for warning in &warnings {
        output::note(&format!("{shown}, line {}: {}", warning.line, warning.message));
    }
    if !args.dry_run {
        let mut progress = Progress::new("importing", "exports");
        for (done, entry) in (0..).zip(planned.iter_mut().filter(|entry| entry.export.id == ExportId::NEW)) {
            progress.update(done, Some(files.len() as u64));
            let created = put::create_with_credential(&masters, &entry.export, &file(&entry.export));
            entry.export = created.context("the import is incomplete, and continues if you repeat it")?.0;
        }
    }
    for entry in &planned {
        directory::note_member(&cells, &entry.export);
    }
    let is_other = |old: &&Export| planned.iter().all(|entry| entry.export.id != old.id);
    let others: Vec<&str> = existing.iter().filter(is_other).map(|old| old.name.as_str()).collect();
    let exports = planned.iter().zip(is_new).map(|(entry, is_new)| Imported {
        export: (&entry.export).into(),
        lines: &entry.lines,
        file: is_new.then(|| output::json_path(&file(&entry.export))),
    });
    let report = Report {
        dry_run: args.dry_run,
        exports: exports.collect(),
        warnings: &warnings,
        other_exports: &others,
    };
    if args.json {
        return output::json(&report);
    }
    print(&report, &planned);
    if let Some(first) = files.first()
        && !args.dry_run
    {
        output::line(&format!(
            "copy each credential to its clients, and mount as in: {}",
            put::mount_command(&masters, first)
        ));
    }
    Ok(())
}

fn new_exports(planned: &[Planned]) -> impl Iterator<Item = &Export> {
    planned.iter().map(|entry| &entry.export).filter(|export| export.id == ExportId::NEW)
}

fn refusal(file: &str, errors: &[Diagnostic]) -> anyhow::Error {
    let lines: Vec<String> = errors
        .iter()
        .take(ERRORS_MAX)
        .map(|error| format!("{file}, line {}: {}", error.line, error.message))
        .collect();
    anyhow!("nothing was imported:\n{}", lines.join("\n"))
}

fn check_limits(planned: &[Planned], existing: &[Export]) -> anyhow::Result<()> {
    let all = || existing.iter().chain(new_exports(planned));
    let exports = all().count();
    let networks = all().map(|export| export.networks.len()).sum::<usize>();
    ensure!(
        exports <= EXPORTS_MAX && networks <= EXPORT_NETWORKS_TOTAL_MAX,
        "nothing was imported: the cluster would have {exports} exports with {networks} networks, and the limits are {EXPORTS_MAX} and {EXPORT_NETWORKS_TOTAL_MAX}: combine addresses into larger networks"
    );
    Ok(())
}

/// Finds the directory of each new export, and has the leader check the export.
fn check_directories(
    masters: &Masters,
    cells: &Cells,
    planned: &mut [Planned],
    file: &str,
) -> anyhow::Result<()> {
    let mut errors = Vec::new();
    for entry in planned.iter_mut().filter(|entry| entry.export.id == ExportId::NEW) {
        match directory::find(cells, &entry.export.path, None) {
            Ok(root) => {
                entry.export.root = root;
                // This is a dry run, so the export keeps the id that marks it as still to be created.
                entry.export = Export { id: ExportId::NEW, ..put::send(masters, &entry.export, true)? };
            }
            Err(error) if Exit::of(&error) == Exit::NoLeader => return Err(error),
            Err(error) => {
                let message = format!("{error:#}: create the directory, or remove the line");
                errors.push(Diagnostic { line: entry.lines[0], message });
            }
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(refusal(file, &errors)) }
}

/// Checks that the credentials can be written. It creates their directory, except in a dry run.
fn check_files(directory: &Path, files: &[PathBuf], dry_run: bool) -> anyhow::Result<()> {
    if files.is_empty() || (dry_run && !directory.exists()) {
        return Ok(());
    }
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
    created.with_context(|| format!("create {}", output::path(directory)))?;
    files.iter().try_for_each(|file| put::check_file(file, "--output-dir")).context("nothing was imported")
}

fn print(report: &Report<'_>, planned: &[Planned]) {
    let row = |(entry, imported): (&Planned, &Imported<'_>)| {
        let line = match entry.lines.len() {
            1 => entry.lines[0].to_string(),
            count => format!("{} and {} more", entry.lines[0], count - 1),
        };
        let file = imported.file.clone().unwrap_or_else(|| "(the export exists)".into());
        [view::row(&entry.export), vec![line, file]].concat()
    };
    let rows: Vec<_> = planned.iter().zip(&report.exports).map(row).collect();
    if !rows.is_empty() {
        output::table(&[&view::HEAD[..], &["LINE", "CREDENTIAL"]].concat(), &rows);
    }
    let new = report.exports.iter().filter(|export| export.file.is_some()).count();
    let done = if report.dry_run { "would be created" } else { "created" };
    output::line(&format!(
        "exports {done}: {new}; unchanged: {}; warnings: {}",
        rows.len() - new,
        report.warnings.len()
    ));
    if !report.other_exports.is_empty() {
        output::line(&format!(
            "these exports are not in the file, and remain: {}",
            report.other_exports.join(", ")
        ));
    }
}
