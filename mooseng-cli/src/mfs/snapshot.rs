//! `mfsmakesnapshot`, which makes a marked clone, and `mfsrmsnapshot`, which removes only what is marked.

use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, ensure};
use mooseng_tree::Observer as _;
use mooseng_tree::marked::{self, Partly, Style};
use rustix::fs::Mode;
use rustix::io::Errno;

use super::call::{self, Call, describe, describe_lookup, require};
use crate::command::file::objects::Object;
use crate::interrupt::Terminal;
use crate::{admin, output};

const FAILED: u8 = 255;

fn has_slash(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b"/")
}

pub(super) fn make(call: &Call<'_>) -> Result<ExitCode> {
    let (destination, sources) =
        call.operands.split_last().filter(|(_, sources)| !sources.is_empty()).context("a path is missing")?;
    if sources.len() > 1 && !destination.is_dir() {
        output::line("can snapshot multiple elements only into existing directory");
        return Ok(FAILED.into());
    }
    // The umask can only be read by setting it.
    let umask = call.has('c').then(|| rustix::process::umask(Mode::empty()).as_raw_mode());
    let style = Style { splits_links: !call.has('p'), marks: true, umask };
    let mut code = 0;
    let terminal = Terminal::new("cloning");
    let clone = |source: &Path, to: &Path| {
        let source = Object::exactly_at(source)?;
        anyhow::Ok(marked::make(&source.path, to, style, call.has('o'), &terminal)?)
    };
    for source in sources {
        ensure!(!terminal.should_stop(), "interrupted");
        let made = place(source, destination).and_then(|to| {
            clone(source, &to)
                .map_err(|error| anyhow!("{}->{}: {}", source.display(), to.display(), describe(&error)))
        });
        if let Err(error) = made {
            output::line(&output::printable(&error.to_string()));
            code = FAILED;
        }
    }
    Ok(code.into())
}

/// Returns the canonical path of the clone.
fn place(source: &Path, destination: &Path) -> Result<PathBuf> {
    let stat = source
        .symlink_metadata()
        .map_err(|error| anyhow!("{}: lstat error: {}", source.display(), describe_lookup(&error)))?;
    let path = match destination.canonicalize() {
        // The clone goes into an existing directory under the source's name, unless a slash follows the source.
        Ok(real) if real.is_dir() && !has_slash(source) => real.join(
            if stat.is_dir() { source.canonicalize()? } else { source.into() }
                .file_name()
                .unwrap_or_default(),
        ),
        Ok(real) => real,
        Err(_) => {
            ensure!(
                stat.is_dir() || !has_slash(destination),
                "directory {} does not exist",
                destination.display()
            );
            let parent = destination
                .parent()
                .filter(|parent| !parent.as_os_str().is_empty())
                .unwrap_or(Path::new("."));
            let real = parent
                .canonicalize()
                .map_err(|error| anyhow!("{}: stat error: {}", parent.display(), describe_lookup(&error)))?;
            real.join(destination.file_name().context("the destination has no name")?)
        }
    };
    let device =
        path.ancestors().find_map(|ancestor| ancestor.symlink_metadata().ok()).map(|stat| stat.dev());
    ensure!(
        device == Some(stat.dev()),
        "({},{}): both elements must be on the same device",
        destination.display(),
        source.display()
    );
    ensure!(admin::is_on_mount(&path), "{}: not MFS object", source.display());
    Ok(path)
}

pub(super) fn remove(call: &Call<'_>) -> Result<ExitCode> {
    ensure!(!call.operands.is_empty(), "a path is missing");
    let terminal = Terminal::new("removing");
    let partly = if call.has('f') { Partly::MarkedPart } else { Partly::Nothing };
    let remove = |path: &Path| {
        // MooseFS would remove the target of a symbolic link. Here such a path is refused.
        require(!path.symlink_metadata()?.is_symlink(), Errno::PERM)?;
        let object = call::find(path)?;
        let has_removed_all = marked::remove(&object.path, partly, &terminal)?;
        require(has_removed_all || call.has('f'), Errno::PERM)
    };
    let mut code = ExitCode::SUCCESS;
    for path in &call.operands {
        ensure!(!terminal.should_stop(), "interrupted");
        if let Err(error) = remove(path) {
            let shown: PathBuf = std::path::absolute(path).unwrap_or_default().components().collect();
            call::print("", &shown, &format!(": {}", describe(&error)));
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}
