//! The destinations of the other imports that keep their state in the same place. Users may already have moved to
//! such a tree and changed it, so this import must not overwrite it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mooseng_admin::escape;
use mooseng_client::filesystem::Metadata;

use super::options::Options;
use super::state::State;

/// The file in which an import states the identity of its destination. It is separate from the import's database,
/// because that is locked while the import runs.
const FILE: &str = "destination";

/// Identifies a directory under any name, also among the directories of other clusters.
fn identity(directory: &Metadata) -> String {
    format!("{} {}\n", directory.inode.raw(), directory.btime.raw())
}

/// The file of each other import, and the identity in it.
#[derive(Debug)]
pub(super) struct Neighbours(Vec<(PathBuf, String)>);

impl Neighbours {
    /// Finds the imports into other directories than `own`.
    pub(super) fn find(state: &State, own: Option<&Metadata>) -> Self {
        // A state that cannot be read counts as no import.
        let states = state.directory.parent().and_then(|parent| fs::read_dir(parent).ok());
        let others = states
            .into_iter()
            .flatten()
            .flatten()
            .map(|state| state.path())
            .filter(|directory| *directory != state.directory);
        let read = |file: PathBuf| fs::read_to_string(&file).ok().map(|identity| (file, identity));
        let own = own.map(identity);
        Self(
            others
                .filter_map(|other| read(other.join(FILE)))
                .filter(|(_, record)| Some(record) != own.as_ref())
                .collect(),
        )
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails if the copy at `path` is another import's destination, and so must precede each change in that copy. With
    /// `--force`, this import takes the tree over by removing the other's file.
    pub(super) fn check(&self, options: &Options, path: &Path, copy: &Metadata) -> Result<()> {
        let wanted = copy.is_dir().then(|| identity(copy));
        for (file, _) in self.0.iter().filter(|(_, record)| Some(record) == wanted.as_ref()) {
            ensure!(
                options.force,
                "its copy was imported by itself, and is left alone: add --exclude '/{}', or use --force",
                pattern(path)
            );
            if !options.dry_run && file.exists() {
                fs::remove_file(file).with_context(|| escape::path(file))?;
            }
        }
        Ok(())
    }
}

/// Returns the pattern that matches exactly this path.
fn pattern(path: &Path) -> String {
    let text = path.strip_prefix(".").unwrap_or(path).to_string_lossy();
    let mut escaped = String::new();
    for character in text.chars() {
        if "\\*?[".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// Records the destination of a pass that begins.
pub(super) fn record(state: &State, destination: &Metadata) -> Result<()> {
    let file = state.directory.join(FILE);
    let content = identity(destination);
    if fs::read_to_string(&file).is_ok_and(|present| present == content) {
        return Ok(());
    }
    fs::write(&file, content)
        .and_then(|()| fs::File::open(&file)?.sync_all())
        .with_context(|| escape::path(&file))
}
