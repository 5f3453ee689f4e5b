//! `publish` builds the files of a tagged version, and attaches them to a release on GitHub.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{DEB_PACKER, RPM_PACKER};
use crate::architecture::Architecture;
use crate::shell;

const UPLOAD_LIMIT: Duration = Duration::from_secs(30 * 60);
const NOTES: &str = "docs/packages.md says how to install these files, and docs/upgrading.md how to upgrade a cluster. \
                     Check a download with `sha256sum --check --ignore-missing SHA256SUMS`.";

pub(crate) fn run(root: &Path, tag: &str) -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    check_tag(root, tag, version)?;
    // `dist` would skip what needs one of these.
    for program in [DEB_PACKER, RPM_PACKER, "systemd-analyze", "gh"] {
        ensure!(shell::has_program(program), "a release needs the program {program}");
    }
    let binaries = super::build(root, &Architecture::ALL)?;
    let files = super::package(root, &binaries, &super::default_output(root))?;

    // `gh` finds the repository by the checkout's remote, and publishes the release only after the last upload.
    let mut create = Command::new("gh");
    create.current_dir(root).args(["release", "create", tag, "--verify-tag"]);
    create.args(["--title", &format!("MooseNG {version}"), "--notes", NOTES]);
    if version.contains('-') {
        create.arg("--prerelease");
    }
    shell::visible(create.args(files), UPLOAD_LIMIT)
}

/// Fails unless the checkout is exactly what the tag names.
fn check_tag(root: &Path, tag: &str, version: &str) -> Result<()> {
    let git = |args: &[&str]| shell::stdout(Command::new("git").args(args).current_dir(root));
    ensure!(
        tag == format!("v{version}"),
        "the tag of version {version} in Cargo.toml is v{version}, not {tag}"
    );
    let tagged = git(&["rev-parse", "--verify", "--quiet", &format!("refs/tags/{tag}^{{commit}}")])
        .with_context(|| format!("the tag {tag} does not exist"))?;
    ensure!(
        tagged == git(&["rev-parse", "HEAD"])?,
        "another commit is checked out: run `git checkout {tag}`"
    );
    let changes = git(&["status", "--porcelain"])?;
    ensure!(changes.is_empty(), "the checkout has changes that {tag} lacks:\n{changes}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_tagged_commit_of_this_version_is_published_needs_git() {
        let checkout = tempfile::tempdir().unwrap();
        let run = |script: &str| {
            let mut shell = Command::new("sh");
            shell.args(["-ec", script]).current_dir(checkout.path()).env("GIT_CONFIG_GLOBAL", "/dev/null");
            shell::stdout(&mut shell).unwrap();
        };
        let refusal = |tag: &str| check_tag(checkout.path(), tag, "1.2.3").unwrap_err().to_string();
        let commit = "git -c user.name=test -c user.email=test@localhost commit -qm test --allow-empty";

        run(&format!("git init -q; {commit}"));
        assert!(refusal("v1.2.3").contains("does not exist"));
        run("git tag v1.2.3; git tag v1.2.4");
        check_tag(checkout.path(), "v1.2.3", "1.2.3").unwrap();
        assert!(refusal("v1.2.4").contains("Cargo.toml"));
        run("touch file");
        assert!(refusal("v1.2.3").contains("has changes"));
        run(&format!("git add file; {commit}"));
        assert!(refusal("v1.2.3").contains("another commit"));
    }
}
