//! `dist` builds the release files: a Debian package, an RPM, a tarball, a container image and their checksums.

mod binary;
mod deb;
mod description;
mod image;
pub(crate) mod publish;
mod rpm;
mod tree;
mod units;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::Args;
use ring::digest::{self, SHA256};

use self::binary::Binary;
use crate::architecture::Architecture;
use crate::toolchain::Toolchain;
use crate::{cargo, shell};

/// The commands of MooseFS that the binary stands in for.
pub(crate) const MFS_TOOLS: [&str; 16] = [
    "mfsgetgoal",
    "mfssetgoal",
    "mfsgetsclass",
    "mfssetsclass",
    "mfsgettrashtime",
    "mfssettrashtime",
    "mfsgetquota",
    "mfssetquota",
    "mfsdelquota",
    "mfsdirinfo",
    "mfsfileinfo",
    "mfscheckfile",
    "mfsmakesnapshot",
    "mfsrmsnapshot",
    "mfsmount",
    "mount.moosefs",
];
/// The programs that build the two packages.
const DEB_PACKER: &str = "dpkg-deb";
const RPM_PACKER: &str = "rpmbuild";
/// The revision of an RPM within its version.
pub(crate) const FIRST_REVISION: u32 = 1;

#[derive(Debug, Args)]
pub(crate) struct DistArgs {
    /// Build for these architectures [default: that of this machine].
    #[arg(long = "arch", value_name = "ARCH", value_delimiter = ',', conflicts_with = "binary")]
    architectures: Vec<Architecture>,
    /// Package this `mooseng` binary instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Write the files to this directory [default: target/dist].
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Compression {
    Least,
    Best,
}

/// What to package, and where.
#[derive(Debug)]
pub(crate) struct Dist<'a> {
    root: &'a Path,
    binary: Binary,
    output: PathBuf,
    compression: Compression,
}

pub(crate) fn run(root: &Path, args: &DistArgs) -> Result<()> {
    let binaries = match &args.binary {
        Some(binary) => vec![binary.clone()],
        None if args.architectures.is_empty() => build(root, &[Architecture::native()?])?,
        None => build(root, &args.architectures)?,
    };
    let output = args.output.clone().unwrap_or_else(|| default_output(root));
    for file in package(root, &binaries, &output)? {
        println!("{}", file.display());
    }
    Ok(())
}

fn default_output(root: &Path) -> PathBuf {
    cargo::target_directory(root).join("dist")
}

/// Builds a binary for each architecture, and checks that it runs on all supported distributions.
fn build(root: &Path, architectures: &[Architecture]) -> Result<Vec<PathBuf>> {
    // A missing tool must not show only after the first build.
    let mut toolchains = Vec::new();
    for architecture in architectures {
        let toolchain = Toolchain::install(root, *architecture)?;
        if !architecture.is_native() {
            toolchain.emulator()?;
        }
        toolchains.push(toolchain);
    }
    let mut binaries = Vec::new();
    for toolchain in toolchains {
        let path = toolchain.build_for_packages(root)?;
        Binary::open(root, &path)?.needs.check_portable()?;
        binaries.push(path);
    }
    Ok(binaries)
}

/// Returns the files that it has written.
fn package(root: &Path, binaries: &[PathBuf], output: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for binary in binaries {
        let dist = Dist::new(root, binary, output, Compression::Best)?;
        if let Err(error) = dist.binary.needs.check_portable() {
            eprintln!("xtask: these packages do not run on every distribution: {error}");
        }
        files.push(dist.tarball()?);
        files.push(dist.image()?);
        if has_packer(DEB_PACKER) {
            files.push(dist.deb()?);
        }
        if has_packer(RPM_PACKER) {
            files.push(dist.rpm(FIRST_REVISION)?);
        }
    }
    let checksums = std::path::absolute(output)?.join("SHA256SUMS");
    fs::write(&checksums, list_checksums(&files)?)?;
    files.push(checksums);
    Ok(files)
}

fn has_packer(program: &str) -> bool {
    let is_installed = shell::has_program(program);
    if !is_installed {
        eprintln!("xtask: a package was not built, because {program} is missing");
    }
    is_installed
}

/// Returns a list that `sha256sum --check` reads.
fn list_checksums(files: &[PathBuf]) -> Result<String> {
    let mut list = String::new();
    for file in files {
        let name = file.file_name().context("a file has a name")?;
        writeln!(list, "{}  {}", digest(&fs::read(file)?), name.display())?;
    }
    Ok(list)
}

fn digest(content: &[u8]) -> String {
    hex_simd::encode_to_string(digest::digest(&SHA256, content), hex_simd::AsciiCase::Lower)
}

impl<'a> Dist<'a> {
    pub(crate) fn new(
        root: &'a Path,
        binary: &Path,
        output: &Path,
        compression: Compression,
    ) -> Result<Self> {
        let binary = Binary::open(root, binary)?;
        Ok(Self { root, binary, output: std::path::absolute(output)?, compression })
    }

    /// Builds the tarball, whose `install.sh` installs into `/usr/local`.
    pub(crate) fn tarball(&self) -> Result<PathBuf> {
        let work = self.work_directory()?;
        let name = format!("mooseng-{}-linux-{}", self.binary.version()?, self.architecture().machine());
        let stage = work.path().join(&name);
        tree::stage(self.root, &self.binary, &stage, "/usr/local")?;
        tree::copy(&self.root.join("packaging/install.sh"), &stage.join("install.sh"))?;
        tree::copy(&self.scripts(), &stage.join("scripts"))?;
        tree::normalize_modes(&stage)?;
        let tarball = self.output.join(format!("{name}.tar.gz"));
        let mut tar = Command::new("tar");
        tar.args(["--create", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "-I"]);
        tar.arg(format!("gzip {}", self.gzip_options()));
        shell::stdout(tar.arg("--file").arg(&tarball).arg(&name).current_dir(work.path()))?;
        Ok(tarball)
    }

    fn architecture(&self) -> Architecture {
        self.binary.needs.architecture
    }

    fn gzip_options(&self) -> &'static str {
        match self.compression {
            Compression::Least => "-n1",
            Compression::Best => "-n9",
        }
    }

    fn work_directory(&self) -> Result<tempfile::TempDir> {
        let created = fs::create_dir_all(&self.output).and_then(|()| tempfile::tempdir_in(&self.output));
        created.with_context(|| format!("create a directory in {}", self.output.display()))
    }

    fn scripts(&self) -> PathBuf {
        self.root.join("packaging/scripts")
    }
}

/// Both package managers sort a pre-release before its release only with a tilde.
fn sortable(version: &str) -> String {
    version.replace('-', "~")
}
