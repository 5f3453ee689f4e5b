//! Generates the references of commands, settings, metrics and health conditions from the code.

mod commands;
mod keys;
mod metrics;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use mooseng_types::Setting;
use serde::Deserialize;

use super::markdown;
use crate::{cargo, shell};

/// A generated table, which replaces the first one under a heading of a page.
struct Table {
    page: &'static str,
    heading: &'static str,
    text: String,
}

/// Rewrites the pages that differ from the code.
pub(crate) fn write(root: &Path) -> Result<()> {
    for (page, text) in outdated_pages(root)? {
        fs::write(root.join(page), text)?;
        println!("references: wrote {page}");
    }
    keys::check(root)
}

/// Fails if a page differs from the code.
pub(crate) fn check(root: &Path) -> Result<()> {
    let outdated: Vec<&str> = outdated_pages(root)?.into_keys().collect();
    ensure!(
        outdated.is_empty(),
        "the references in {} differ from the code; run `cargo xtask references`",
        outdated.join(", ")
    );
    keys::check(root)
}

/// Returns the new text of each page that differs from the code.
fn outdated_pages(root: &Path) -> Result<BTreeMap<&'static str, String>> {
    let mooseng = cargo::build_debug(root, "mooseng")?;
    let mut tables = metrics::tables(root)?;
    tables.push(settings());
    tables.push(conditions(&mooseng)?);

    let mut pages = with_tables(root, &tables)?;
    pages.insert(commands::PAGE, commands::page(&mooseng)?);
    pages.retain(|page, text| fs::read_to_string(root.join(page)).ok().as_ref() != Some(text));
    Ok(pages)
}

/// Returns the pages that have these tables, with the tables replaced.
fn with_tables(root: &Path, tables: &[Table]) -> Result<BTreeMap<&'static str, String>> {
    let mut pages = BTreeMap::new();
    for Table { page, heading, text: table } in tables {
        let mut text = match pages.remove(page) {
            Some(text) => text,
            None => fs::read_to_string(root.join(page)).with_context(|| format!("read {page}"))?,
        };
        let place = markdown::first_table(&text, heading)
            .with_context(|| format!("{page} has no table under \"{heading}\""))?;
        text.replace_range(place, table);
        pages.insert(*page, text);
    }
    Ok(pages)
}

fn settings() -> Table {
    use mooseng_types::backup::BackupPolicy;
    use mooseng_types::tuning::{
        BACKUP_SETTINGS, S3_OPEN_SECRETS, S3_OPEN_SECRETS_DEFAULT, SETTINGS, Tuning,
    };

    let mut rows = vec![setting_row(&S3_OPEN_SECRETS, S3_OPEN_SECRETS_DEFAULT)];
    rows.extend(SETTINGS.iter().map(|setting| setting_row(setting, Tuning::DEFAULT)));
    rows.extend(BACKUP_SETTINGS.iter().map(|setting| setting_row(setting, BackupPolicy::default())));
    // Without the quotation marks, `backup` precedes `backup_copies`.
    rows.sort_by_key(|row| row.replace('`', ""));
    let text = format!("| setting | default | values | meaning |\n|---|---|---|---|\n{}", rows.concat());
    Table { page: "docs/config.md", heading: "## Cluster settings", text }
}

fn setting_row<T>(setting: &Setting<T>, defaults: T) -> String {
    let name = setting.display_name();
    format!("| `{name}` | `{}` | {} | {} |\n", setting.get(defaults), setting.allowed(), setting.meaning)
}

/// The output of `mooseng health explain --json`.
#[derive(Deserialize)]
struct Explanations {
    conditions: Vec<Explanation>,
}

#[derive(Deserialize)]
struct Explanation {
    id: String,
    meaning: String,
    action: String,
    command: String,
}

fn conditions(mooseng: &Path) -> Result<Table> {
    let json = shell::stdout(Command::new(mooseng).args(["health", "explain", "--json"]).env_clear())?;
    let Explanations { conditions } = serde_json::from_str(&json)?;
    let mut text = String::from("| id | meaning | remedy | next command |\n|---|---|---|---|\n");
    for Explanation { id, meaning, action, command } in conditions {
        text.push_str(&format!("| `{id}` | {meaning} | {action} | `{command}` |\n"));
    }
    Ok(Table { page: "docs/health.md", heading: "## Conditions", text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_replaced_and_the_prose_stays() {
        let root = tempfile::tempdir().unwrap();
        let page = |first: &str, second: &str| {
            format!("## A\n\nbefore\n\n| {first} |\n|---|\n\n## B\n\n| {second} |\n|---|\n\nafter\n")
        };
        fs::write(root.path().join("a.md"), page("old", "older")).unwrap();
        let table =
            |heading, name: &str| Table { page: "a.md", heading, text: format!("| {name} |\n|---|\n") };

        let pages = with_tables(root.path(), &[table("## A", "one"), table("## B", "two")]).unwrap();
        assert_eq!(pages["a.md"], page("one", "two"));
        let error = with_tables(root.path(), &[table("## C", "three")]).unwrap_err();
        assert_eq!(error.to_string(), "a.md has no table under \"## C\"");
    }
}
