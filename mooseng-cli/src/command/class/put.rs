//! `mooseng class create` and `change`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use mooseng_protocol::pb;
use mooseng_types::class::derived;
use mooseng_types::size;
use serde::Serialize;

use super::definition::Definition;
use super::list::fetch_classes;
use super::view::Class;
use crate::admin::{self, Masters};
use crate::output;
use crate::{Target, units};

/// Options that define a class.
#[derive(Debug, Args)]
struct ClassOptions {
    /// Goal for newly written data; "" to use the keep goal
    #[arg(long, value_name = "GOAL")]
    create: Option<String>,
    /// Goal for data unchanged for the archive delay; "" to use the keep goal
    #[arg(long, value_name = "GOAL")]
    archive: Option<String>,
    /// Goal for the data of deleted files; "" to use the keep goal
    #[arg(long, value_name = "GOAL")]
    trash: Option<String>,
    /// Archive data after this long without a change, such as 12h or 30d
    #[arg(long, value_name = "TIME", value_parser = units::period)]
    archive_delay: Option<Duration>,
    /// Do not archive files smaller than this, such as 64MiB
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    archive_length_min: Option<u64>,
    /// Keep deleted files and directories restorable for this long, such as 24h or 30d; 0 disables the trash
    #[arg(long, value_name = "TIME", value_parser = units::period)]
    trash_retention: Option<Duration>,
    /// Do not apply the trash goal to files retained for less than this, such as 1h or 7d
    #[arg(long, value_name = "TIME", value_parser = units::period)]
    trash_retention_min: Option<Duration>,
    /// How strictly labels must match where a goal does not specify it
    #[arg(long, value_parser = ["loose", "std", "strict"], ignore_case = true)]
    strictness: Option<String>,
    /// Priority from 0 to 255; the highest wins when several classes apply to a chunk
    #[arg(long)]
    priority: Option<u8>,
    /// Free-text description
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    #[command(flatten)]
    options: PutOptions,
}

/// Options shared by the commands that store a class.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct PutOptions {
    /// Accept the class even if the online servers cannot fulfil it
    #[arg(long)]
    pub(super) force: bool,
    /// Show how the online servers would fulfil it, without changing anything
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Class name
    name: String,
    /// Goal for data in use, and for any state without its own goal: `2`, `A,B`, `3[ssd+hdd]/[RACK]`
    #[arg(long, value_name = "GOAL")]
    keep: String,
    #[command(flatten)]
    class: ClassOptions,
}

#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Class name
    name: String,
    /// Rename the class
    #[arg(long, value_name = "NAME")]
    rename: Option<String>,
    /// Goal for data in use, and for any state without its own goal
    #[arg(long, value_name = "GOAL")]
    keep: Option<String>,
    #[command(flatten)]
    class: ClassOptions,
}

/// The JSON result.
#[derive(Serialize)]
struct PutReport {
    schema: u32,
    dry_run: bool,
    class: Class,
}

impl ClassOptions {
    /// Applies the options that were given.
    fn apply(&self, to: &mut Definition) -> anyhow::Result<()> {
        let goals =
            [(&self.create, &mut to.create), (&self.archive, &mut to.archive), (&self.trash, &mut to.trash)];
        for (given, goal) in goals {
            if let Some(given) = given {
                *goal = Some(given.clone()).filter(|given| !given.is_empty());
            }
        }
        for (given, seconds) in [
            (self.archive_delay, &mut to.archive_delay_s),
            (self.trash_retention, &mut to.trash_retention_s),
            (self.trash_retention_min, &mut to.trash_retention_min_s),
        ] {
            if let Some(given) = given {
                *seconds = u32::try_from(given.as_millis().div_ceil(1000))
                    .context("the duration exceeds 136 years")?;
            }
        }
        to.archive_length_min_bytes = self.archive_length_min.unwrap_or(to.archive_length_min_bytes);
        to.priority = self.priority.map_or(to.priority, u32::from);
        if let Some(strictness) = &self.strictness {
            to.strictness.clone_from(strictness);
        }
        if let Some(description) = &self.description {
            to.description.clone_from(description);
        }
        Ok(())
    }
}

pub(super) fn create(target: &Target, args: &CreateArgs) -> anyhow::Result<ExitCode> {
    let mut definition =
        Definition { name: args.name.clone(), keep: args.keep.clone(), ..Definition::default() };
    args.class.apply(&mut definition)?;
    put(target, "", definition, args.class.options)
}

pub(super) fn change(target: &Target, args: &ChangeArgs) -> anyhow::Result<ExitCode> {
    let Some(current) = fetch_classes(target, &args.name)?.pop() else {
        bail!("unknown class {}", args.name)
    };
    let mut definition = current.definition;
    args.class.apply(&mut definition)?;
    if let Some(keep) = &args.keep {
        definition.keep.clone_from(keep);
    }
    if let Some(name) = &args.rename {
        definition.name.clone_from(name);
    }
    let retention_s = definition.trash_retention_s;
    let code = put(target, &args.name, definition, args.class.options)?;
    if args.class.trash_retention.is_some() {
        note_other_retentions(target, args.rename.as_ref().unwrap_or(&args.name), retention_s)?;
    }
    Ok(code)
}

/// Prints a note for each class that is derived from `base` and has another trash retention, such as `gold.trash-24h`
/// for `gold`. A change of the retention of `base` does not affect those classes.
fn note_other_retentions(target: &Target, base: &str, retention_s: u32) -> anyhow::Result<()> {
    let wanted = if retention_s == 0 { derived::name(base, 0) } else { base.into() };
    for Class { definition: Definition { name, trash_retention_s, .. }, objects, .. } in
        fetch_classes(target, "")?
    {
        let (own_base, _) = derived::split(&name);
        let is_derived = name != base && own_base == base;
        // A class with 0 objects gets its note too: only the root cell's objects are counted, so it may be in use.
        if is_derived && trash_retention_s != retention_s {
            output::note(&format!(
                "the {} objects of class {name} keep their own trash retention; `mooseng file class --set {wanted} -r DIR` gives a tree the new one",
                objects.unwrap_or(0)
            ));
        }
    }
    Ok(())
}

/// Stores a class and prints the result. `change` names the class to change; an empty name creates one.
fn put(
    target: &Target,
    change: &str,
    definition: Definition,
    options: PutOptions,
) -> anyhow::Result<ExitCode> {
    let PutOptions { force, dry_run, json } = options;
    let definition = definition.canonical()?;
    let class = send(&admin::masters(target)?, change, definition, force, dry_run)?;
    if json {
        output::json(&PutReport { schema: 1, dry_run, class })?;
        return Ok(ExitCode::SUCCESS);
    }
    let what = if change.is_empty() { "created" } else { "changed" };
    let name = &class.definition.name;
    output::line(&if dry_run {
        let verdict = if class.is_fulfilled() { "can be fulfilled" } else { "CANNOT be fulfilled" };
        format!("class {name} would be {what}; it {verdict}")
    } else {
        format!("class {name} {what}")
    });
    class.print_states();
    if !change.is_empty() && !dry_run {
        output::note(
            "existing chunks move automatically; `mooseng chunk list --misplaced` lists those still pending",
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Changes the class named `change`, or creates one if that is empty. Returns the resulting class, also for a dry run.
pub(super) fn send(
    masters: &Masters,
    change: &str,
    definition: Definition,
    force: bool,
    dry_run: bool,
) -> anyhow::Result<Class> {
    let name = definition.name.clone();
    let class = Some(definition.into());
    let request = pb::PutClassRequest { change: change.to_owned(), class, force, dry_run };
    let reply = admin::call_leader(masters, &request)?;
    if !dry_run && name != change {
        masters.await_classes(&[&name], output::note);
    }
    Ok(reply.class.context("the leader's reply contains no class")?.into())
}
