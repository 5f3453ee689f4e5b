//! Exports, through the command line and real mounts.

mod access;
mod commands;
mod lifetime;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use super::steps::in_parallel;
use super::testbed::step;
use super::{Context, Outcome};
use crate::cluster::{Cluster, Options};
use crate::extra_mount::ExtraMount;

/// A step that disturbs no other.
type Healthy = (&'static str, fn(&Bed) -> Result<()>);
/// A step that affects the whole cluster.
type Disruptive = (&'static str, fn(&mut Bed) -> Result<()>);

const HEALTHY: &[Healthy] = &[
    ("subtree", access::subtree),
    ("read-only", access::read_only),
    ("root squash", access::root_squash),
    ("all squash", access::all_squash),
    ("cells", access::cells),
    ("networks", lifetime::networks),
    ("change", lifetime::change),
    ("removal", lifetime::removal),
    ("create", commands::create),
    ("list", commands::list),
    ("import", commands::import),
    ("events", commands::events),
];
const DISRUPTIVE: &[Disruptive] = &[("failover", lifetime::failover), ("client key", lifetime::client_key)];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("squash needs root, to act as several users".into()));
    }
    let names: Vec<_> = HEALTHY.iter().map(|it| it.0).chain(DISRUPTIVE.iter().map(|it| it.0)).collect();
    let is_selected = context.step_filter(&names)?;
    let options = &Options { chunkservers: 2, ..context.options() };
    let mut bed = Bed { cluster: Cluster::start(options)?, scratch: context.scratch.clone() };
    let title = |name: &str| format!("exports: {name}");
    let mut results = Vec::new();
    // Each step starts mounts, so only a few run at once.
    for some in HEALTHY.chunks(4) {
        let selected = some.iter().filter(|it| is_selected(it.0));
        results.extend(in_parallel(selected, |(name, act)| step(options, &title(name), || act(&bed))));
    }
    for (name, act) in DISRUPTIVE.iter().filter(|it| is_selected(it.0)) {
        results.push(step(options, &title(name), || act(&mut bed)));
    }
    results.push(step(options, &title("fsck"), || bed.cluster.admin_eventually(&["fsck"])));
    results.into_iter().collect::<Result<()>>().with_context(|| bed.cluster.log_tails())?;
    bed.cluster.stop()?;
    Ok(Outcome::Passed)
}

/// The cluster, whose own mount is not confined, and a place for credentials.
struct Bed {
    cluster: Cluster,
    scratch: PathBuf,
}

impl Bed {
    /// Returns a path on the cluster's own mount.
    fn full(&self, path: &str) -> PathBuf {
        self.cluster.mount_point().join(path)
    }

    /// Creates a directory in which everyone may create files, and returns its path on the cluster's own mount.
    fn directory(&self, path: &str) -> Result<PathBuf> {
        let full = self.full(path);
        fs::create_dir_all(&full)?;
        fs::set_permissions(&full, Permissions::from_mode(0o1777))?;
        Ok(full)
    }

    fn credential(&self, export: &str) -> String {
        self.scratch.join(format!("{export}.pem")).display().to_string()
    }

    /// Exports a directory, which is given relative to the root, and returns what the command prints.
    fn create(&self, name: &str, path: &str, flags: &[&str]) -> Result<String> {
        let words = ["export", "create", name, &format!("/{path}"), "--output", &self.credential(name)];
        self.cluster.admin(&[&words, flags].concat())
    }

    /// Mounts an export with nothing but its credential.
    fn mount(&self, export: &str) -> Result<ExtraMount> {
        ExtraMount::start_with_certificate(&self.cluster, export, &self.credential(export))
    }

    /// Creates the directory `name`, exports it under that name and mounts it. Returns its full path and the mount.
    fn export(&self, name: &str, flags: &[&str]) -> Result<(PathBuf, ExtraMount)> {
        let full = self.directory(name)?;
        self.create(name, name, flags)?;
        Ok((full, self.mount(name)?))
    }
}

/// Returns the sorted names in a directory.
fn names(directory: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = entries.collect::<Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

fn expect_content(path: &Path, expected: &[u8]) -> Result<()> {
    let found = fs::read(path).with_context(|| format!("read {}", path.display()))?;
    ensure!(found == expected, "{} has other content, of {} bytes", path.display(), found.len());
    Ok(())
}

/// Returns content that needs a chunk.
fn large(seed: u64) -> Vec<u8> {
    crate::random::Random::seeded(seed).bytes(300_000)
}
