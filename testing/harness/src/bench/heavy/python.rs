//! Starts the system's Python with its standard library on a target.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result};

use crate::bench::{Measurement, tree};
use crate::shell;

/// `PATH` may lead to a wrapper, whose start would be measured too.
const INTERPRETER: &str = "/usr/bin/python3";
const IMPORTS: &str =
    "import asyncio, argparse, decimal, email.parser, http.server, json, logging, unittest, xml.dom.minidom";

pub(super) fn is_installed() -> bool {
    Path::new(INTERPRETER).is_file()
}

/// Copies the standard library to where Python finds it below `home`.
pub(super) fn install(home: &Path) -> Result<()> {
    let output = tree::run(&mut python("import os; print(os.path.dirname(os.__file__))"))?;
    let library = Path::new(output.trim());
    let parent = home.join(library.parent().and_then(Path::file_name).context("Python names no library")?);
    fs::create_dir_all(&parent)?;
    // The copy keeps its times, or Python would compile each module again.
    let mut rsync = tree::program("rsync");
    rsync.args(["-aL", "--exclude=config-*", "--exclude=test", "--exclude=lib2to3"]);
    shell::stdout(rsync.arg(library).arg(parent)).map(drop)
}

/// Reads the interpreter and its shared libraries, which are not on the target, into the page cache.
pub(super) fn warm_interpreter() -> Result<()> {
    tree::run(&mut python(IMPORTS)).map(drop)
}

pub(super) fn start(home: &Path, times: u64) -> Result<Measurement> {
    let start = Instant::now();
    for _ in 0..times {
        tree::run(python(IMPORTS).env("PYTHONHOME", home))?;
    }
    Ok(tree::done(times, start))
}

fn python(script: &str) -> Command {
    let mut command = tree::program(INTERPRETER);
    command.args(["-BS", "-c", script]);
    command
}
