//! Checks that the files and units which the installed manual names exist on a packaged machine.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::suite::machines::Machine;

const DIRECTORIES: [&str; 4] = ["/etc/", "/var/lib/", "/usr/", "/sbin/"];
const ABSENT: [&str; 10] = [
    // An earlier default, which still works.
    "/etc/mooseng/mooseng-chunkserver.toml",
    // The reader makes these.
    "/etc/mooseng/admin.pem",
    "/etc/mooseng/projects.pem",
    "/etc/systemd/system/mooseng-*",
    // Only a real systemd makes this.
    "/var/lib/systemd/timers/stamp-mooseng-*",
    // The tarball has this.
    "/usr/local/lib/mooseng/prune-updatedb",
    // These exist only during a join, and while the package is removed.
    "/etc/mooseng/join.pending",
    "/etc/mooseng/enabled-units",
    // Only the pods of the CSI driver have these.
    "/etc/mooseng/csi",
    "/var/lib/mooseng-csi",
];

/// `machine` must have a master, a chunkserver and an S3 gateway.
pub(super) fn check(machine: &Machine) -> Result<()> {
    let manual =
        machine.run("cd /usr/share/doc/mooseng; cat README.md; find docs -name '*.md' -exec cat {} +")?;
    let paths: Vec<String> =
        named(&manual).into_iter().filter(|path| !ABSENT.contains(&path.as_str())).collect();
    ensure!(!paths.is_empty(), "the manual names no file");
    let missing =
        machine.run(&format!("for path in {}; do test -e $path || echo $path; done", paths.join(" ")))?;
    ensure!(missing.is_empty(), "the manual names files that a packaged machine lacks:\n{missing}");
    Ok(())
}

/// Returns the paths of MooseNG's files in a text. Capitals other than `ROLE` stand for something that varies.
fn named(text: &str) -> BTreeSet<String> {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && !"/._-*".contains(it));
    let paths =
        words.filter(|word| word.contains("mooseng")).filter_map(|word| locate(word.trim_end_matches('.')));
    let paths = paths.flat_map(|path| ["master", "chunkserver"].map(|role| path.replace("ROLE", role)));
    paths.filter(|path| !path.contains(char::is_uppercase)).collect()
}

fn locate(word: &str) -> Option<String> {
    if word.contains('/') {
        return DIRECTORIES.iter().any(|directory| word.starts_with(directory)).then(|| word.to_owned());
    }
    match word.rsplit_once('.')?.1 {
        "toml" => Some(format!("/etc/mooseng/{word}")),
        "service" | "timer" => Some(format!("/usr/lib/systemd/system/{word}")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_configurations_and_units_are_found() {
        let text = "Edit `mooseng-master.toml` or --config=/etc/mooseng/ROLE.toml. Start mooseng-web.service. \
                    Not /etc/fstab, /mnt/mooseng, examples/mooseng-mount.toml or /var/lib/mooseng/damaged-N.";
        let expected = [
            "/etc/mooseng/chunkserver.toml",
            "/etc/mooseng/master.toml",
            "/etc/mooseng/mooseng-master.toml",
            "/usr/lib/systemd/system/mooseng-web.service",
        ];
        assert_eq!(Vec::from_iter(named(text)), expected);
    }
}
