//! Generates the spec of the RPM, and builds the package with `rpmbuild`.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::description::Description;
use super::{Compression, Dist, RPM_PACKER, sortable, tree};
use crate::shell;

/// The files are complete, so `rpmbuild` must not strip, compress or add any. SHA-256 is for machines in FIPS mode.
const MACROS: [&str; 4] = [
    "__os_install_post %{nil}",
    "_build_id_links none",
    "_binary_filedigest_algorithm 8",
    "_buildhost localhost",
];

impl Dist<'_> {
    pub(crate) fn rpm(&self, revision: u32) -> Result<PathBuf> {
        // `rpmbuild` fails in a directory with a space in its path, as a checkout may be.
        let work = tempfile::tempdir()?;
        let stage = work.path().join("stage");
        tree::stage_package(self.root, &self.binary, &stage)?;
        let description = Description::read(self.root)?;
        let version = self.binary.version()?;
        let spec = [
            preamble(&description, &version, revision)?,
            format!("%install\nmkdir -p %{{buildroot}}\ncp -a {}/. %{{buildroot}}\n", stage.display()),
            self.script_sections(&description)?,
            files_section(&description, &stage)?,
        ];
        let spec_file = work.path().join("mooseng.spec");
        fs::write(&spec_file, spec.join("\n"))?;

        let machine = self.architecture().machine();
        let payload = match self.compression {
            Compression::Least => "w0.gzdio",
            Compression::Best => "w6.xzdio",
        };
        let mut build = Command::new(RPM_PACKER);
        build.args(["-bb", "--target", &format!("{machine}-linux")]).arg(&spec_file);
        build.args(MACROS.iter().flat_map(|definition| ["--define", definition]));
        build.args(["--define", &format!("_binary_payload {payload}")]);
        build.args(["--define", &format!("_topdir {}", work.path().display())]);
        build.args(["--define", "_rpmfilename built.rpm"]);
        shell::stdout(&mut build)?;

        let rpm = self.output.join(format!("mooseng-{version}-{revision}.{machine}.rpm"));
        tree::copy(&work.path().join("RPMS/built.rpm"), &rpm)?;
        Ok(rpm)
    }

    /// The scripts expect the arguments of dpkg. rpm passes the number of versions that remain installed.
    fn script_sections(&self, description: &Description) -> Result<String> {
        let postinst = escape(&fs::read_to_string(self.scripts().join("postinst"))?);
        let prerm = escape(&fs::read_to_string(self.scripts().join("prerm"))?);
        let watched = description.triggers.rpm.join(", ");
        Ok(format!(
            "%post\nset -- configure\n{postinst}\n\
             %triggerin -- {watched}\nset -- triggered\n{postinst}\n\
             %preun\nif [ \"$1\" = 0 ]; then set -- remove; else set -- upgrade; fi\n{prerm}"
        ))
    }
}

/// `rpmbuild` adds the libraries and their symbol versions to the requirements.
fn preamble(description: &Description, version: &str, revision: u32) -> Result<String> {
    let mut spec = String::from("Name: mooseng\n");
    writeln!(spec, "Version: {}", sortable(version))?;
    writeln!(spec, "Release: {revision}")?;
    writeln!(spec, "License: {}", env!("CARGO_PKG_LICENSE"))?;
    writeln!(spec, "Packager: {}", escape(&description.maintainer))?;
    writeln!(spec, "Summary: {}", escape(&description.summary))?;
    let requires = description.requires.rpm.join(", ");
    writeln!(spec, "Requires: {requires}")?;
    // Only this makes rpm install them before it runs the script.
    writeln!(spec, "Requires(post): {requires}, coreutils, findutils, grep, sed")?;
    writeln!(spec, "%description\n{}", escape(&description.text))?;
    Ok(spec)
}

fn files_section(description: &Description, stage: &Path) -> Result<String> {
    let listing =
        shell::stdout(Command::new("find").arg(stage).args(["-mindepth", "1", "-printf", "%y/%P\n"]))?;
    let mut section = String::from("%files\n%defattr(-,root,root,-)\n");
    for line in listing.lines() {
        let (kind, path) = line.split_at(1);
        let marker = if kind == "d" {
            // A directory that other packages use too, such as /usr/bin, would conflict with its owner's mode.
            if !path.split('/').any(|name| name == "mooseng") {
                continue;
            }
            "%dir "
        } else if description.configuration.iter().any(|file| file == path) {
            "%config(noreplace) "
        } else {
            ""
        };
        writeln!(section, "{marker}\"{path}\"")?;
    }
    Ok(section)
}

/// Keeps `rpmbuild` from reading a percent sign as a macro.
fn escape(text: &str) -> String {
    text.replace('%', "%%")
}
