//! Generates the control files of the Debian package, and builds it with `dpkg-deb`.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::description::Description;
use super::{Compression, DEB_PACKER, Dist, sortable, tree};
use crate::shell;

impl Dist<'_> {
    pub(crate) fn deb(&self) -> Result<PathBuf> {
        let work = self.work_directory()?;
        let stage = work.path();
        tree::stage_package(self.root, &self.binary, stage)?;
        let description = Description::read(self.root)?;
        let version = self.binary.version()?;
        let control = self.control_file(&description, &version, stage)?;

        let metadata = stage.join("DEBIAN");
        tree::copy(&self.scripts(), &metadata)?;
        tree::write(&metadata.join("control"), &control)?;
        tree::write(&metadata.join("conffiles"), &lines("", &description.configuration))?;
        tree::write(&metadata.join("triggers"), &lines("interest-noawait ", &description.triggers.deb))?;
        tree::normalize_modes(&metadata)?;

        let deb = self.output.join(format!("mooseng_{version}_{}.deb", self.architecture()));
        let compression = match self.compression {
            Compression::Least => "-Znone",
            Compression::Best => "-Zxz",
        };
        let mut build = Command::new(DEB_PACKER);
        shell::stdout(build.args(["--root-owner-group", compression, "--build"]).arg(stage).arg(&deb))?;
        Ok(deb)
    }

    fn control_file(&self, description: &Description, version: &str, stage: &Path) -> Result<String> {
        let usage = shell::stdout(Command::new("du").args(["-sk", "--apparent-size"]).arg(stage))?;
        // Debian 10 has `libgcc1`, which the later `libgcc-s1` provides.
        let libraries = format!("libc6 (>= 2.{}), libgcc-s1 | libgcc1", self.binary.needs.glibc_minor);
        let mut control = String::from("Package: mooseng\nSection: net\nPriority: optional\n");
        writeln!(control, "Version: {}", sortable(version))?;
        writeln!(control, "Architecture: {}", self.architecture())?;
        writeln!(control, "Maintainer: {}", description.maintainer)?;
        writeln!(control, "Installed-Size: {}", usage.split_whitespace().next().unwrap_or_default())?;
        writeln!(control, "Depends: {}, {libraries}", description.requires.deb.join(", "))?;
        writeln!(control, "Description: {}", description.summary)?;
        for line in description.text.lines() {
            writeln!(control, " {line}")?;
        }
        Ok(control)
    }
}

fn lines(prefix: &str, values: &[String]) -> String {
    values.iter().flat_map(|value| [prefix, value, "\n"]).collect()
}
