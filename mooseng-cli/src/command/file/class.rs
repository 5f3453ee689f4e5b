//! `mooseng file class`: shows or sets the storage class of files and directories.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use serde::Serialize;

use super::access::Access;
use super::assign::Assignment;
use super::objects::Object;
use super::walk::{Skipped, in_parallel, walk};
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct ClassArgs {
    /// Files and directories, on a mount or from the file system root
    #[arg(required = true)]
    paths: Vec<PathBuf>,
    /// Set this class; new objects in a directory inherit its class. If it has no trash, objects keep their retention; CLASS.trash-0h turns that off
    #[arg(long, value_name = "CLASS")]
    set: Option<String>,
    /// Include everything below directories
    #[arg(short, long)]
    recursive: bool,
    /// Show what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct ObjectClass<'a> {
    path: String,
    inode: u64,
    class: &'a str,
}

#[derive(Serialize)]
struct Changed<'a> {
    schema: u32,
    class: &'a str,
    dry_run: bool,
    /// Objects examined.
    objects: u64,
    /// Those that had another class.
    changed: u64,
    /// Those that keep their trash retention, by getting a class derived from `class`, such as `gold.trash-24h`.
    retained: u64,
}

pub(super) fn run(target: &Target, args: &ClassArgs) -> anyhow::Result<ExitCode> {
    let access = Access::new(target);
    let mut skipped = Skipped::default();
    let mut assignment = args.set.as_deref().map(|class| Assignment::new(&access, class, args.dry_run));
    for path in &args.paths {
        let root = access.object(path)?;
        let mut visit = |batch: &[Object], skipped: &mut Skipped| match &mut assignment {
            Some(assignment) => assignment.apply(batch, skipped),
            None => show(&access, batch, args.json, skipped),
        };
        if args.recursive {
            walk(&access, &root, "walking", &mut skipped, visit)?;
        } else {
            visit(&[root], &mut skipped)?;
        }
    }
    if let Some(class) = &args.set
        && let Some(done) = assignment
        && done.objects > 0
    {
        let Assignment { objects, changed, retained, .. } = done;
        let dry_run = args.dry_run;
        if args.json {
            output::json_line(&Changed { schema: 1, class, dry_run, objects, changed, retained })?;
        } else {
            let what = if dry_run { "would change" } else { "changed" };
            output::line(&format!(
                "{changed} of {objects} objects {what} to class {class}; the others already had it"
            ));
        }
        if retained > 0 {
            output::note(&format!(
                "{class} has no trash, so {retained} objects keep their retention in a derived class; --set {class}.trash-0h turns their trash off"
            ));
        }
        if changed > 0 && !dry_run {
            output::note(
                "existing chunks move automatically; `mooseng chunk list --misplaced` lists those still pending",
            );
        }
    }
    skipped.require_none()?;
    Ok(ExitCode::SUCCESS)
}

fn show(access: &Access<'_>, objects: &[Object], json: bool, skipped: &mut Skipped) -> anyhow::Result<()> {
    let classes = in_parallel(&objects.iter().collect::<Vec<_>>(), |object| access.class(object));
    for (Object { path, stat }, class) in objects.iter().zip(classes) {
        // An object that was removed meanwhile has no class.
        let Some(class) = skipped.filter(class)?.filter(|class| !class.is_empty()) else { continue };
        if json {
            output::json_line(&ObjectClass {
                path: output::json_path(path),
                inode: stat.ino(),
                class: &class,
            })?;
        } else {
            output::line(&format!("{}: {class}", output::path(path)));
        }
    }
    Ok(())
}
