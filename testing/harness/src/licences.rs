//! The licence notices of the crates in the `mooseng` binary, for the packages. `deny.toml` lists the allowed licences.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use crate::{cargo, shell};

/// A crate under these needs no file: the first asks for no notice, and the second is the project's own licence.
const WITHOUT_FILE: [&str; 2] = ["0BSD", "Apache-2.0"];
const FILE_PREFIXES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE"];
const INTRODUCTION: &str = "\
MooseNG contains the Rust standard library (MIT OR Apache-2.0) and the crates
below, whose sources are on https://crates.io. Their notices follow the list.
The file `copyright` has the text of Apache-2.0.

";

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
    license: Option<String>,
    repository: Option<String>,
    /// `None` for a crate of the workspace.
    source: Option<String>,
    manifest_path: PathBuf,
}

/// Returns the notices for a target of Rust. Fails if a crate's notice is missing.
pub(crate) fn notices(root: &Path, target: &str) -> Result<String> {
    render(&dependencies(root, target)?, &root.join("packaging/notices"))
}

fn dependencies(root: &Path, target: &str) -> Result<Vec<Package>> {
    let ask = |args: &[&str]| shell::stdout(cargo::command(root, args).args(["--locked", "--color=never"]));
    // Unlike the metadata, the tree omits what only tests and unused features need.
    let tree =
        ask(&["tree", "--package=mooseng-cli", "--edges=normal", "--prefix=none", "--target", target])?;
    let used: BTreeSet<_> = tree.lines().filter_map(|line| line.split(" (").next()).collect();
    let metadata = ask(&["metadata", "--format-version=1", "--filter-platform", target])?;
    let Metadata { mut packages } = serde_json::from_str(&metadata)?;
    packages.retain(|it| used.contains(&*format!("{} v{}", it.name, it.version)));
    ensure!(packages.len() == used.len(), "`cargo tree` and `cargo metadata` name different crates");
    packages.retain(|it| it.source.is_some());
    Ok(packages)
}

/// `supplied` has a directory for each crate whose notice is only in its project's repository.
fn render(packages: &[Package], supplied: &Path) -> Result<String> {
    let mut notices = INTRODUCTION.to_owned();
    let mut users = BTreeMap::<String, BTreeSet<&str>>::new();
    for package @ Package { name, version, repository, .. } in packages {
        let licence = package.license.as_deref().unwrap_or("none");
        writeln!(notices, "{name} {version}: {licence}")?;
        // Some projects publish their licence with only one of their crates.
        let is_sibling = |it: &&Package| {
            repository.is_some() && it.repository == *repository && it.license == package.license
        };
        let mut texts = Vec::new();
        for source in [package].into_iter().chain(packages.iter().filter(is_sibling)) {
            if texts.is_empty() {
                collect(source.manifest_path.parent().context("a manifest has a directory")?, &mut texts)?;
            }
            if texts.is_empty() && supplied.join(&source.name).is_dir() {
                collect(&supplied.join(&source.name), &mut texts)?;
            }
        }
        let has_notice = !texts.is_empty() || needs_no_file(licence);
        ensure!(has_notice, "{name} {version} lacks the notice that {licence} requires");
        for text in texts {
            users.entry(text).or_default().insert(name);
        }
    }
    for (text, names) in users {
        write!(notices, "\n{:=<78}\n{}\n\n{text}\n", "", Vec::from_iter(names).join(", "))?;
    }
    Ok(notices)
}

/// Reads the notices in a directory and below it, where bundled code has its own.
fn collect(directory: &Path, texts: &mut Vec<String>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_uppercase();
        // Where a crate offers the GPL, the other choice applies.
        let is_notice = FILE_PREFIXES.iter().any(|it| name.starts_with(it)) && !name.contains("GPL");
        if entry.file_type()?.is_dir() {
            collect(&entry.path(), texts)?;
        } else if is_notice {
            texts.push(String::from_utf8_lossy(&fs::read(entry.path())?).trim_end().replace('\r', ""));
        }
    }
    Ok(())
}

/// Whether an SPDX expression is a plain choice that offers one of [`WITHOUT_FILE`]. Older crates write `/` for `OR`.
fn needs_no_file(expression: &str) -> bool {
    let mut choices = expression.split('/').flat_map(|choices| choices.split(" OR "));
    !expression.contains(" AND ") && choices.any(|choice| WITHOUT_FILE.contains(&choice.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crate_needs_its_notice() {
        let directory = tempfile::tempdir().unwrap();
        let with = |licence: &str| {
            let path = directory.path().join("Cargo.toml");
            let json =
                serde_json::json!({"name": "a", "version": "1", "license": licence, "manifest_path": path});
            render(&[serde_json::from_value(json).unwrap()], Path::new("none"))
        };
        assert!(with("MIT").is_err() && with("MIT OR 0BSD").is_ok() && with("MIT AND 0BSD").is_err());
        fs::create_dir(directory.path().join("bundled")).unwrap();
        fs::write(directory.path().join("bundled/License.txt"), "Copyright A").unwrap();
        assert!(with("MIT").unwrap().contains("Copyright A"));
    }
}
