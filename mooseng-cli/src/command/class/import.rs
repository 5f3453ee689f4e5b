//! `mooseng class import`: creates the classes of a file, all or none.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_env::config;
use mooseng_protocol::pb;
use mooseng_types::{CLASSES_MAX, FormatVersion};
use serde::Serialize;

use super::definition::Definition;
use super::exchange::Classes;
use super::list::fetch_classes;
use super::put::{PutOptions, send};
use crate::Target;
use crate::admin::{self, Masters};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// TOML file written by `export`
    file: PathBuf,
    /// Also update existing classes that differ
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    options: PutOptions,
}

/// The result of an import or dry run.
#[derive(Default, Serialize)]
struct ImportReport {
    schema: u32,
    dry_run: bool,
    #[serde(rename = "made")]
    created: Vec<String>,
    changed: Vec<String>,
    /// Classes that already match the file.
    unchanged: Vec<String>,
}

pub(super) fn import(target: &Target, args: &ImportArgs) -> anyhow::Result<ExitCode> {
    let PutOptions { force, dry_run, json } = args.options;
    let classes = read(&args.file)?;
    let known: Vec<Definition> =
        fetch_classes(target, "")?.into_iter().map(|class| class.definition).collect();
    let done = plan(&classes, &known, args.replace)?;
    let done = ImportReport { schema: 1, dry_run, ..done };
    // Each class that changes, with the name of the one that it replaces, which is empty for a new class.
    let changes: Vec<(&str, &Definition)> =
        (classes.iter().filter(|class| !done.unchanged.contains(&class.name)))
            .map(|class| (if done.changed.contains(&class.name) { class.name.as_str() } else { "" }, class))
            .collect();
    let masters = admin::masters(target)?;
    // Every class is first sent as a dry run, so that nothing is stored unless all are accepted.
    for &(replaced, definition) in &changes {
        let name = &definition.name;
        let class = send(&masters, replaced, definition.clone(), force, true)
            .with_context(|| format!("nothing was imported: class {name}"))?;
        if !class.is_fulfilled() {
            let reasons: Vec<_> = class.states.iter().flat_map(|state| state.warnings.clone()).collect();
            let problem =
                format!("class {name} cannot be fulfilled by the online servers: {}", reasons.join("; "));
            ensure!(force || dry_run, "nothing was imported: {problem}; --force accepts it anyway");
            output::note(&problem);
        }
    }
    if !dry_run && !changes.is_empty() {
        store(&masters, &changes, args)?;
    }
    if json {
        output::json(&done)?;
    } else {
        let would = if dry_run { "would be " } else { "" };
        for (names, what) in [(&done.created, "created"), (&done.changed, "changed")] {
            for name in names {
                output::line(&format!("class {name} {would}{what}"));
            }
        }
        output::line(&format!(
            "{} {would}created, {} {would}changed, {} unchanged",
            done.created.len(),
            done.changed.len(),
            done.unchanged.len()
        ));
    }
    Ok(ExitCode::SUCCESS)
}

fn read(path: &Path) -> anyhow::Result<Vec<Definition>> {
    let Classes { class } = config::load(path, config::parse)?;
    let shown = path.display();
    ensure!(
        class.len() <= CLASSES_MAX,
        "{shown} defines {} classes; a cluster has at most {CLASSES_MAX}",
        class.len()
    );
    let canonical = |(number, definition): (usize, Definition)| {
        ensure!(!definition.name.is_empty(), "{shown}: [[class]] number {number} has no name");
        let what = format!("{shown}: class {:.64}", output::name(&definition.name));
        definition.canonical().context(what)
    };
    (1..).zip(class).map(canonical).collect()
}

/// Sorts the classes into new, changed and unchanged ones, and refuses what can be seen without the masters.
fn plan(classes: &[Definition], known: &[Definition], replace: bool) -> anyhow::Result<ImportReport> {
    let mut plan = ImportReport::default();
    for (at, definition) in classes.iter().enumerate() {
        let name = &definition.name;
        ensure!(classes[..at].iter().all(|other| other.name != *name), "the file defines class {name} twice");
        let list = match known.iter().find(|known| known.name == *name) {
            Some(known) if known == definition => &mut plan.unchanged,
            Some(_) if replace => &mut plan.changed,
            Some(_) => bail!("class {name} exists with a different definition; use --replace to update it"),
            None => {
                let mut others = known.iter().chain(&classes[..at]).map(|other| &other.name);
                if let Some(other) = others.find(|other| other.eq_ignore_ascii_case(name)) {
                    bail!("{name} differs from the class {other} only in case: choose another name");
                }
                &mut plan.created
            }
        };
        list.push(name.clone());
    }
    let total = known.len() + plan.created.len();
    ensure!(total <= CLASSES_MAX, "the cluster would have {total} classes; the limit is {CLASSES_MAX}");
    Ok(plan)
}

/// Stores classes that the leader has accepted in a dry run: in one command, if the format version has it.
fn store(masters: &Masters, changes: &[(&str, &Definition)], args: &ImportArgs) -> anyhow::Result<()> {
    let status = admin::cluster_status(masters)?;
    if status.level >= FormatVersion::OPERATIONS.raw().into() {
        let classes = changes.iter().map(|(_, definition)| Definition::clone(definition).into()).collect();
        let request = pb::ImportClassesRequest { classes, replace: args.replace, force: args.options.force };
        admin::call_leader(masters, &request)?;
        let names: Vec<_> = changes.iter().map(|(_, class)| class.name.as_str()).collect();
        masters.await_classes(&names, output::note);
        return Ok(());
    }
    for (stored, &(replaced, definition)) in changes.iter().enumerate() {
        // Each class is forced, because a server that has failed since the dry run must not stop the import halfway.
        send(masters, replaced, definition.clone(), true, false).with_context(|| {
            format!("class {}, after {stored} others were stored; run the import again", definition.name)
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicts_are_found_before_anything_is_sent() {
        let class = |name: &str, keep: &str| Definition {
            name: name.into(),
            keep: keep.into(),
            ..Definition::default()
        };
        let known = [class("2CP", "2"), class("3CP", "3")];
        let sorted = plan(&[class("a", "1"), class("2CP", "1"), class("3CP", "3")], &known, true).unwrap();
        assert_eq!([sorted.created, sorted.changed, sorted.unchanged], [["a"], ["2CP"], ["3CP"]]);
        for (second, cause) in
            [("a", "twice"), ("A", "only in case"), ("2cp", "class 2CP"), ("2CP", "--replace")]
        {
            let refused = plan(&[class("a", "1"), class(second, "1")], &known, false).err().unwrap();
            assert!(refused.to_string().contains(cause), "{refused}");
        }
        let many: Vec<_> = (1..CLASSES_MAX).map(|number| class(&format!("c{number}"), "1")).collect();
        assert!(plan(&many, &known, false).is_err_and(|error| error.to_string().contains("257 classes")));
    }
}
