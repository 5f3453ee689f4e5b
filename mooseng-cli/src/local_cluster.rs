//! Finds the cluster of a `mooseng up` in the working directory, for a command that has no other cluster.
//!
//! That cluster is the last choice. An `up` must never redirect a command that reaches another cluster without it.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use mooseng_tree::mount::{normalize, split_at_mount};

use crate::layout::{self, LAYOUT_FILE, Layout};
use crate::machine::Machine;
use crate::{Target, output};

/// The default data directory of `up`.
pub(crate) const DATA_DEFAULT: &str = "./mooseng-data";

/// The result of the search.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Search {
    /// The absolute path of the data directory.
    Found(PathBuf),
    Absent,
    /// There is a cluster, which is not used for this reason.
    Ignored(String),
}

/// Selects the cluster in the working directory, unless an option selects one. `paths` are those of the command line.
pub(crate) fn select(target: &mut Target, paths: &[PathBuf]) {
    if target.data.is_some() || !target.master.is_empty() {
        return;
    }
    match search(paths) {
        Search::Found(data) => target.data = Some(data),
        Search::Ignored(reason) => target.local_cluster_ignored = Some(reason),
        Search::Absent => {}
    }
}

/// Looks for the cluster on behalf of a command that acts on `paths`.
pub(crate) fn search(paths: &[PathBuf]) -> Search {
    // A machine that is set up uses its own cluster. This is checked first, because the working directory may be on a
    // mount that does not answer.
    if Machine::this().is_set_up() {
        return Search::Absent;
    }
    let Ok(data) = std::path::absolute(DATA_DEFAULT) else { return Search::Absent };
    if data.join(LAYOUT_FILE).symlink_metadata().is_err() {
        return Search::Absent;
    }
    if let Some(config) = mooseng_client::default_config() {
        return Search::Ignored(format!("{} configures a cluster", output::path(&config)));
    }
    if let Some(reason) = reason_to_distrust(&data, rustix::process::geteuid().as_raw()) {
        return Search::Ignored(reason.into());
    }
    // The paths and inode numbers of another cluster's mount would select unrelated files in this cluster.
    for path in paths.iter().map(PathBuf::as_path).chain([Path::new(".")]) {
        if let Some(point) = foreign_mount(&data, path) {
            return Search::Ignored(format!("{} is a mount of another cluster", output::path(&point)));
        }
    }
    Search::Found(data)
}

/// Returns why `user` must not trust a data directory. Its author chooses the masters that a command calls and mounts.
fn reason_to_distrust(data: &Path, user: u32) -> Option<&'static str> {
    let layout_file = data.join(LAYOUT_FILE);
    // A symbolic link counts too, since its owner chooses where it leads.
    for found in [data.symlink_metadata(), data.metadata(), layout_file.metadata()] {
        let Ok(found) = found else { return Some("it cannot be read") };
        if found.uid() != user {
            return Some("it belongs to another user");
        }
        if !found.is_symlink() && found.mode() & 0o002 != 0 {
            return Some("every user can change it");
        }
    }
    None
}

/// Returns the point of the mount that `path` enters, unless that is a mount of the cluster in `data`.
fn foreign_mount(data: &Path, path: &Path) -> Option<PathBuf> {
    let whole = std::path::absolute(path).ok()?;
    let (point, _) = split_at_mount(&normalize(&whole))?;
    let (source, _) = mooseng_client::mount_source(&point)?;
    if serves(data, &source.to_string_lossy()) { None } else { Some(point) }
}

/// Whether the cluster in `data` is behind a mount with this source, `MASTERS:/SUBDIR`.
fn serves(data: &Path, source: &str) -> bool {
    let Ok(Some(layout)) = Layout::load(data) else { return false };
    let addresses = source.split_once(":/").map_or(source, |(addresses, _)| addresses);
    // All clusters of `up` have the same default addresses. A matching address therefore proves nothing unless this
    // cluster's master is the one that runs.
    layout.masters.iter().any(|master| {
        addresses.split(',').any(|address| address == master.address) && is_running(data, &master.name)
    })
}

fn is_running(data: &Path, daemon: &str) -> bool {
    let text = fs::read_to_string(layout::pid_path(data, daemon)).unwrap_or_default();
    let pid = text.trim().parse().ok().and_then(rustix::process::Pid::from_raw);
    pid.is_some_and(|pid| rustix::process::test_kill_process(pid).is_ok())
}

/// Returns the values of all arguments that are paths, also those of the subcommands.
pub(crate) fn path_arguments(matches: &ArgMatches) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for id in matches.ids() {
        if let Ok(Some(values)) = matches.try_get_many::<PathBuf>(id.as_str()) {
            paths.extend(values.cloned());
        }
    }
    if let Some((_, below)) = matches.subcommand() {
        paths.extend(path_arguments(below));
    }
    paths
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use clap::CommandFactory as _;

    use super::*;
    use crate::layout::LayoutOptions;

    fn cluster() -> tempfile::TempDir {
        let data = tempfile::tempdir().unwrap();
        Layout::load_or_create(data.path(), &LayoutOptions::default()).unwrap();
        fs::set_permissions(data.path().join(LAYOUT_FILE), fs::Permissions::from_mode(0o644)).unwrap();
        data
    }

    #[test]
    fn only_the_owner_trusts_a_directory_that_others_cannot_change() {
        let data = cluster();
        let owner = rustix::process::geteuid().as_raw();
        fs::set_permissions(data.path(), fs::Permissions::from_mode(0o775)).unwrap();
        assert_eq!(reason_to_distrust(data.path(), owner), None);
        assert_eq!(reason_to_distrust(data.path(), owner + 1), Some("it belongs to another user"));
        fs::set_permissions(data.path(), fs::Permissions::from_mode(0o777)).unwrap();
        assert_eq!(reason_to_distrust(data.path(), owner), Some("every user can change it"));
    }

    #[test]
    fn mount_belongs_to_the_running_cluster_with_its_addresses() {
        let data = cluster();
        let own = "127.0.0.1:9421,127.0.0.1:9422,127.0.0.1:9423:/";
        assert!(!serves(data.path(), own), "the cluster is stopped");
        let pid_file = layout::pid_path(data.path(), "master-2");
        fs::create_dir(pid_file.parent().unwrap()).unwrap();
        fs::write(pid_file, std::process::id().to_string()).unwrap();
        assert!(serves(data.path(), own));
        for other in ["10.0.0.1:9422:/", "10.0.0.1:/a,127.0.0.1:9422", "mooseng"] {
            assert!(!serves(data.path(), other), "{other}");
        }
    }

    #[test]
    fn paths_of_subcommands_are_collected() {
        let words = "mooseng file class --set gold /a b".split(' ');
        let paths = path_arguments(&crate::Cli::command().get_matches_from(words));
        assert!(paths.ends_with(&["/a".into(), "b".into()]), "{paths:?}");
        assert!(!paths.contains(&"gold".into()));
    }
}
