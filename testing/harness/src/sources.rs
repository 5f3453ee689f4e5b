//! The source files of a checkout, with or without git.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use ring::digest::{self, SHA256};

use crate::{shell, tree};

/// The directories that git would not list.
const IGNORED: [&str; 5] = [".git", "mnt", "mooseng-data", "target", "testing/js/node_modules"];

/// Returns the relative paths of what git tracks or would track. A listed file may have been deleted.
pub(crate) fn list(root: &Path) -> Result<Vec<String>> {
    let mut paths = if root.join(".git").exists() && shell::has_program("git") {
        let mut git = Command::new("git");
        git.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]).current_dir(root);
        shell::stdout(&mut git)?.split_terminator('\0').map(str::to_owned).collect()
    } else {
        walk(root)?
    };
    paths.sort();
    Ok(paths)
}

fn walk(root: &Path) -> Result<Vec<String>> {
    let (mut paths, mut pending) = (Vec::new(), vec![root.to_owned()]);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let path = entry.path().strip_prefix(root)?.to_string_lossy().into_owned();
            if IGNORED.contains(&path.as_str()) || path.ends_with(".log") {
                continue;
            }
            if entry.file_type()?.is_dir() { pending.push(entry.path()) } else { paths.push(path) }
        }
    }
    Ok(paths)
}

/// Returns a hash of all names and contents.
pub(crate) fn digest(root: &Path) -> Result<String> {
    let mut hash = digest::Context::new(&SHA256);
    for path in list(root)?.into_iter().filter(|path| root.join(path).is_file()) {
        hash.update(format!("{} {path}\n", tree::file_hash(&root.join(&path))?).as_bytes());
    }
    Ok(hex_simd::encode_to_string(hash.finish(), hex_simd::AsciiCase::Lower))
}
