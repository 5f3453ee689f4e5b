//! A `mooseng` binary of any architecture, and what it needs from the system.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use crate::architecture::Architecture;
use crate::shell;
use crate::toolchain::{GLIBC_MINOR, Toolchain};

/// The libraries that every distribution installs. All but the first are parts of glibc.
const COMMON_LIBRARIES: [&str; 9] = [
    "libgcc_s.so.1",
    "libc.so.6",
    "libdl.so.2",
    "libm.so.6",
    "libpthread.so.0",
    "librt.so.1",
    "libutil.so.1",
    "ld-linux-aarch64.so.1",
    "ld-linux-x86-64.so.2",
];
/// Rust itself requires glibc 2.17.
const RUST_GLIBC_MINOR: u32 = 17;

#[derive(Debug)]
pub(super) struct Binary {
    path: PathBuf,
    pub(super) needs: Needs,
    /// Runs and strips a binary of another architecture.
    foreign: Option<Toolchain>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Needs {
    pub(super) architecture: Architecture,
    /// The absolute path of the dynamic linker.
    pub(super) interpreter: Option<String>,
    pub(super) libraries: Vec<String>,
    /// The minor version of the newest glibc whose symbols it uses.
    pub(super) glibc_minor: u32,
    /// Further directories in which it looks for libraries.
    search_path: Option<String>,
}

impl Binary {
    pub(super) fn open(root: &Path, path: &Path) -> Result<Self> {
        let path = std::path::absolute(path)?;
        let mut readelf = Command::new("readelf");
        readelf.args(["--wide", "--file-header", "--program-headers", "--dynamic", "--version-info"]);
        let listing = shell::stdout(readelf.arg(&path).env("LC_ALL", "C"))
            .context("inspect the binary, which needs binutils")?;
        let needs = Needs::parse(&listing)?;
        let mut foreign = None;
        if !needs.architecture.is_native() {
            foreign = Some(Toolchain::install(root, needs.architecture)?);
        }
        Ok(Self { path, needs, foreign })
    }

    /// Returns a command that runs the binary.
    pub(super) fn command(&self) -> Result<Command> {
        let Some(toolchain) = &self.foreign else { return Ok(Command::new(&self.path)) };
        let mut emulator = Command::new(toolchain.emulator()?);
        emulator.envs(toolchain.emulator_variables()).arg(&self.path);
        Ok(emulator)
    }

    pub(super) fn version(&self) -> Result<String> {
        let printed = shell::stdout(self.command()?.arg("--version"))?;
        match printed.split_whitespace().collect::<Vec<_>>()[..] {
            ["mooseng", version, ..] => Ok(version.to_owned()),
            _ => bail!("{} is not the mooseng binary", self.path.display()),
        }
    }

    /// Writes a copy without symbols.
    pub(super) fn copy_stripped(&self, to: &Path) -> Result<()> {
        std::fs::create_dir_all(to.parent().context("a file has a directory")?)?;
        let mut strip = match &self.foreign {
            Some(toolchain) => Command::new(toolchain.program("strip")),
            None => Command::new("strip"),
        };
        shell::stdout(strip.arg("-o").arg(to).arg(&self.path))?;
        Ok(())
    }
}

impl Needs {
    /// Reads the output of `readelf`.
    fn parse(listing: &str) -> Result<Self> {
        let architecture = match values(listing, "Machine:", '\n').next() {
            Some("Advanced Micro Devices X86-64") => Architecture::Amd64,
            Some("AArch64") => Architecture::Arm64,
            other => {
                bail!("the binary is for {}, and not for x86-64 or arm64", other.unwrap_or("no machine"))
            }
        };
        let mut glibc_minor = RUST_GLIBC_MINOR;
        for version in values(listing, "Name: GLIBC_", ' ') {
            // A name such as `GLIBC_ABI_DT_RELR` requires a glibc that it does not state.
            let minor =
                version.split('.').nth(1).with_context(|| format!("the binary needs GLIBC_{version}"))?;
            glibc_minor = glibc_minor.max(minor.parse()?);
        }
        let mut search_paths = values(listing, "runpath: [", ']').chain(values(listing, "rpath: [", ']'));
        Ok(Self {
            architecture,
            interpreter: values(listing, "program interpreter:", ']').next().map(str::to_owned),
            libraries: values(listing, "Shared library: [", ']').map(str::to_owned).collect(),
            glibc_minor,
            search_path: search_paths.next().map(str::to_owned),
        })
    }

    /// Fails unless every supported distribution can run the binary.
    pub(super) fn check_portable(&self) -> Result<()> {
        ensure!(
            self.glibc_minor <= GLIBC_MINOR,
            "the binary needs glibc 2.{}, but the limit is 2.{GLIBC_MINOR}",
            self.glibc_minor
        );
        for library in &self.libraries {
            ensure!(COMMON_LIBRARIES.contains(&library.as_str()), "the binary needs {library}");
        }
        if let Some(path) = &self.search_path {
            bail!("the binary looks for libraries in {path}");
        }
        Ok(())
    }
}

/// Returns the text between each `label` and the next `end`.
fn values<'a>(listing: &'a str, label: &'a str, end: char) -> impl Iterator<Item = &'a str> {
    listing.split(label).skip(1).filter_map(move |rest| rest.split(end).next()).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORTABLE: &str = "  Machine:                           AArch64
      [Requesting program interpreter: /lib/ld-linux-aarch64.so.1]
 0x0000000000000001 (NEEDED)             Shared library: [libgcc_s.so.1]
 0x0000000000000001 (NEEDED)             Shared library: [libc.so.6]
  0x0010:   Name: GCC_4.2.0  Flags: none  Version: 9
  0x0020:   Name: GLIBC_2.28  Flags: none  Version: 8
  0x0030:   Name: GLIBC_2.3.4  Flags: none  Version: 7
";

    fn check(listing: &str) -> Result<()> {
        Needs::parse(listing)?.check_portable()
    }

    #[test]
    fn needs_are_read() {
        let expected = Needs {
            architecture: Architecture::Arm64,
            interpreter: Some("/lib/ld-linux-aarch64.so.1".into()),
            libraries: vec!["libgcc_s.so.1".into(), "libc.so.6".into()],
            glibc_minor: 28,
            search_path: None,
        };
        assert_eq!(Needs::parse(PORTABLE).unwrap(), expected);
        check(PORTABLE).unwrap();
    }

    #[test]
    fn binary_that_an_old_distribution_cannot_run_is_refused() {
        let additions = [
            ("Name: GLIBC_2.29  Flags: WEAK", "needs glibc 2.29"),
            ("Name: GLIBC_ABI_DT_RELR  Flags: none", "needs GLIBC_ABI_DT_RELR"),
            ("Shared library: [libssl.so.3]", "needs libssl.so.3"),
            ("Library runpath: [/build/lib]", "libraries in /build/lib"),
            ("Library rpath: [/build/lib]", "libraries in /build/lib"),
        ];
        for (line, message) in additions {
            let error = check(&format!("{PORTABLE}{line}\n")).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
