//! Runs the tests of the coder and of the stored and sent formats for arm64, under emulation.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};

use super::checks::{Context, LIMIT};
use crate::architecture::Architecture;
use crate::shell;
use crate::suite::Outcome;
use crate::toolchain::Toolchain;

/// Has only the first version of the instruction set, with the extensions for CRC and ciphers.
const PROCESSOR: &str = "cortex-a72";

/// Each crate, with the parts of the names of its tests to run. Without any, all run.
const TESTS: [(&str, &[&str]); 6] = [
    ("erasure", &[]),
    ("types", &[]),
    ("protocol", &["checksum::", "frame::", "golden", "handshake::", "rpc::", "token::"]),
    ("meta", &["codec::", "digest::", "golden"]),
    ("chunkserver", &["golden", "identity::", "store::sidecar::", "store::pack::", "_log::"]),
    ("master", &["raft::log::"]),
];

/// A crate, some of its tests, and the instructions that these must execute.
const INSTRUCTIONS: [(&str, &str, &[&str]); 3] = [
    ("erasure", "golden", &["tbl"]),
    ("protocol", "checksum::", &["crc32cx"]),
    ("protocol", "agree_with_rustls_for_every_cipher", &["aese", "pmull", "sha256h"]),
];

pub(super) fn check(context: &Context<'_>) -> Result<Outcome> {
    if Architecture::Arm64.is_native() {
        return Ok(Outcome::Skipped("the check `unit` runs these tests on arm64".into()));
    }
    let toolchain = Toolchain::install(context.root, Architecture::Arm64)?;
    for (name, filters) in TESTS {
        shell::visible(&mut tests(context, &toolchain, name, filters)?, LIMIT)?;
    }
    for (name, filter, instructions) in INSTRUCTIONS {
        // The emulator disassembles each block of code when it first executes it.
        let log = tempfile::NamedTempFile::new()?;
        let mut command = tests(context, &toolchain, name, &[filter])?;
        shell::visible(command.env("QEMU_LOG", "in_asm").env("QEMU_LOG_FILENAME", log.path()), LIMIT)?;
        let executed = fs::read_to_string(log.path())?;
        for instruction in instructions {
            ensure!(executed.contains(&format!(" {instruction} ")), "{name} does not execute {instruction}");
        }
    }
    Ok(Outcome::Passed)
}

fn tests(context: &Context<'_>, toolchain: &Toolchain, name: &str, filters: &[&str]) -> Result<Command> {
    let package = format!("--package=mooseng-{name}");
    let targets = if name == "erasure" { "--tests" } else { "--lib" };
    let mut command = toolchain.cargo(context.root, &["test", &package, targets])?;
    command.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER", toolchain.emulator()?);
    command.envs(toolchain.emulator_variables()).env("QEMU_CPU", PROCESSOR);
    command.envs(context.variables.iter().cloned()).arg("--").args(filters);
    Ok(command)
}
