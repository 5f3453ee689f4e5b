//! Builds and runs programs for an architecture against an old glibc, with a C compiler from conda-forge.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::architecture::Architecture;
use crate::{cargo, conda, shell};

/// The minor version of the oldest glibc that the packages support, which is that of RHEL 8.
pub(crate) const GLIBC_MINOR: u32 = 28;
const GCC: u32 = 15;

#[derive(Debug)]
pub(crate) struct Toolchain {
    architecture: Architecture,
    prefix: PathBuf,
    /// The compiler's own files, which include `libgcc_s`.
    gcc_directory: PathBuf,
}

impl Toolchain {
    /// Installs the toolchain on first use.
    pub(crate) fn install(root: &Path, architecture: Architecture) -> Result<Self> {
        let platform = match architecture {
            Architecture::Amd64 => "linux-64",
            Architecture::Arm64 => "linux-aarch64",
        };
        let compiler = format!("gcc_impl_{platform}={GCC}");
        let glibc = format!("sysroot_{platform}=2.{GLIBC_MINOR}");
        let prefix = conda::install(root, &format!("toolchain-{architecture}"), &[&compiler, &glibc])?;
        let mut versions = fs::read_dir(prefix.join("lib/gcc").join(triple(architecture)))?;
        let gcc_directory = versions.next().context("the toolchain has no compiler")??.path();
        // This file would make every program search the toolchain for libraries, also on the users' machines.
        let specs = gcc_directory.join("specs");
        if specs.exists() {
            fs::remove_file(specs)?;
        }
        Ok(Self { architecture, prefix, gcc_directory })
    }

    /// Returns the path of `gcc` or of one of the binutils.
    pub(crate) fn program(&self, name: &str) -> PathBuf {
        self.prefix.join("bin").join(format!("{}-{name}", triple(self.architecture)))
    }

    /// The root directory with the old glibc.
    fn system_root(&self) -> PathBuf {
        self.prefix.join(triple(self.architecture)).join("sysroot")
    }

    /// The program that loads the old glibc.
    pub(crate) fn loader(&self) -> PathBuf {
        let name = match self.architecture {
            Architecture::Amd64 => "ld-linux-x86-64.so.2",
            Architecture::Arm64 => "ld-linux-aarch64.so.1",
        };
        self.system_root().join("lib64").join(name)
    }

    /// The directories of the old glibc and of `libgcc_s`, as for `LD_LIBRARY_PATH`.
    pub(crate) fn library_path(&self) -> String {
        format!("{}:{}", self.system_root().join("lib64").display(), self.gcc_directory.display())
    }

    /// Returns the emulator that runs a program of this architecture, given the [variables](Self::emulator_variables).
    pub(crate) fn emulator(&self) -> Result<String> {
        let name = format!("qemu-{}", self.architecture.machine());
        ensure!(shell::has_program(&name), "{name} is missing: install the package qemu-user");
        Ok(name)
    }

    /// With these, an emulated program loads the old glibc.
    pub(crate) fn emulator_variables(&self) -> [(&'static str, String); 2] {
        [
            ("QEMU_LD_PREFIX", self.system_root().display().to_string()),
            ("QEMU_SET_ENV", format!("LD_LIBRARY_PATH={}", self.library_path())),
        ]
    }

    /// Returns a command of cargo for this architecture.
    pub(crate) fn cargo(&self, root: &Path, args: &[&str]) -> Result<Command> {
        let target = self.architecture.rust_target();
        install_standard_library(&target)?;
        let variable = target.replace('-', "_");
        let mut command = cargo::command(root, args);
        command.args(["--locked", "--target", &target]);
        command.env(format!("CC_{variable}"), self.program("gcc"));
        command.env(format!("AR_{variable}"), self.program("ar"));
        // The native linker also links build scripts, so changing it would rebuild everything for both architectures.
        if !self.architecture.is_native() {
            command.env(format!("CARGO_TARGET_{}_LINKER", variable.to_uppercase()), self.program("gcc"));
        }
        Ok(command)
    }

    /// Builds `mooseng` as the packages have it, and returns its path.
    pub(crate) fn build_for_packages(&self, root: &Path) -> Result<PathBuf> {
        let args = ["rustc", "--package", "mooseng-cli", "--bin", "mooseng", "--profile", "packaging"];
        let mut command = self.cargo(root, &args)?;
        command.arg("--").arg(format!("-Clinker={}", self.program("gcc").display()));
        shell::visible(&mut command, 2 * cargo::BUILD_LIMIT)?;
        Ok(self.output(root, "packaging").join("mooseng"))
    }

    /// Makes debug builds of these programs, and returns their directory.
    pub(crate) fn build_debug(&self, root: &Path, programs: &[&str]) -> Result<PathBuf> {
        let mut command = self.cargo(root, &["build", "--workspace"])?;
        for program in programs {
            command.args(["--bin", program]);
        }
        shell::visible(&mut command, cargo::BUILD_LIMIT)?;
        Ok(self.output(root, "debug"))
    }

    fn output(&self, root: &Path, profile: &str) -> PathBuf {
        cargo::target_directory(root).join(self.architecture.rust_target()).join(profile)
    }
}

fn triple(architecture: Architecture) -> String {
    format!("{}-conda-linux-gnu", architecture.machine())
}

fn install_standard_library(target: &str) -> Result<()> {
    let directory = shell::stdout(Command::new("rustc").args(["--print=target-libdir", "--target", target]))?;
    if !Path::new(directory.trim()).exists() {
        shell::stdout(Command::new("rustup").args(["target", "add", target]))
            .with_context(|| format!("install Rust's standard library for {target}"))?;
    }
    Ok(())
}
