//! What the suites on cells share: administrative commands, the cell map, trees to write and compare, and a time limit
//! for steps that may block in a mount. [`Proxied`](crate::regions::Proxied) has the faults.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::cluster::{self, Cluster, Options};
use crate::tree::{self, Digest};
use crate::{shell, wait};

/// The limit of a command, and of a wait for a state.
pub(super) const LIMIT: Duration = Duration::from_secs(60);
/// The limit of a whole step.
const STEP_LIMIT: Duration = Duration::from_secs(240);
/// The same with `--full`, in which a step reads thousands of files one by one across regions.
const FULL_STEP_LIMIT: Duration = Duration::from_secs(900);
/// Whether this process runs its suite with `--full`.
pub(super) static IS_FULL: AtomicBool = AtomicBool::new(false);

/// A row of `mooseng cell list --json`.
#[derive(Debug, Deserialize, PartialEq, Eq)]
pub(super) struct Cell {
    pub(super) cell: u32,
    pub(super) path: String,
    pub(super) region: Option<String>,
    pub(super) phase: String,
    pub(super) leader: Option<String>,
    masters: Vec<Member>,
}

#[derive(Debug, Deserialize, PartialEq, Eq)]
struct Member {
    name: String,
    voter: bool,
}

impl Cell {
    /// Returns the names of its voters.
    pub(super) fn voters(&self) -> BTreeSet<&str> {
        self.masters.iter().filter(|it| it.voter).map(|it| it.name.as_str()).collect()
    }

    /// Whether it has a leader, and exactly these members, all of which vote.
    pub(super) fn has_voters(&self, numbers: &[u32]) -> bool {
        let is_voter =
            |number| self.masters.iter().any(|it| it.voter && it.name == format!("master-{number}"));
        self.leader.is_some() && self.masters.len() == numbers.len() && numbers.iter().all(is_voter)
    }
}

impl Cluster {
    /// Runs a command that must succeed, and returns its output.
    pub(super) fn admin(&self, args: &[&str]) -> Result<String> {
        shell::stdout_within(&mut self.mooseng(args), LIMIT)
    }

    /// Runs a command with `--json`.
    pub(super) fn admin_json<T: DeserializeOwned>(&self, args: &[&str]) -> Result<T> {
        let output = self.admin(&[args, &["--json"]].concat())?;
        serde_json::from_str(&output).with_context(|| format!("{args:?} printed {output}"))
    }

    /// Runs a command that must fail with a message that contains `reason`.
    pub(super) fn refuses(&self, args: &[&str], reason: &str) -> Result<()> {
        let done = shell::finish(&mut self.mooseng(args), LIMIT)?;
        ensure!(
            !done.status.success() && done.stderr.contains(reason),
            "{args:?} was not refused because of {reason:?}: {}{}",
            done.stdout,
            done.stderr
        );
        Ok(())
    }

    /// Repeats a command until it succeeds, for one that is refused until the leader has recent reports.
    pub(super) fn admin_eventually(&self, args: &[&str]) -> Result<()> {
        eventually(&format!("{args:?} to succeed"), || self.admin(args)).map(drop)
    }

    pub(super) fn cells(&self) -> Result<Vec<Cell>> {
        #[derive(Deserialize)]
        struct List {
            cells: Vec<Cell>,
        }
        Ok(self.admin_json::<List>(&["cell", "list"])?.cells)
    }

    /// Waits until a cell at `path` satisfies `done`, and returns it.
    pub(super) fn wait_for_cell(&self, path: &str, done: impl Fn(&Cell) -> bool) -> Result<Cell> {
        eventually(&format!("the cell at {path}"), || {
            let mut cells = self.cells()?;
            let found = cells.iter().position(|cell| cell.path == path && done(cell));
            Ok(cells.swap_remove(found.with_context(|| format!("the cells are {cells:?}"))?))
        })
    }

    /// Returns the chunkservers that have copies of a file.
    pub(super) fn holders(&self, file: &Path) -> Result<BTreeSet<String>> {
        let info: serde_json::Value = self.admin_json(&["file", "info", &file.to_string_lossy()])?;
        let chunks = info["chunks"].as_array().into_iter().flatten();
        let copies = chunks.flat_map(|chunk| chunk["copies"].as_array().into_iter().flatten());
        Ok(copies.filter_map(|copy| copy["name"].as_str().map(str::to_owned)).collect())
    }
}

/// Repeats `attempt` until it succeeds. After [`LIMIT`] it fails with the last error.
pub(super) fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut last = None;
    let waited = wait::until(LIMIT, what, || Ok(last.insert(attempt()).is_ok()));
    let last = last.context("no attempt")?;
    match waited {
        Ok(()) => last,
        Err(error) => last.context(error),
    }
}

/// Writes a tree of `files` files, makes it durable, and returns its digest.
pub(super) fn write_tree(top: &Path, files: usize, seed: u64) -> Result<Digest> {
    tree::generate(top, files, seed).with_context(|| format!("write {}", top.display()))?;
    // A large file ensures that the tree has a chunk.
    write_synced(&top.join("large"), &crate::random::Random::seeded(seed).bytes(300_000))?;
    for name in tree::digest(top)?.keys() {
        let path = top.join(name);
        if !path.is_symlink() {
            std::fs::File::open(&path)?.sync_all().with_context(|| format!("sync {}", path.display()))?;
        }
    }
    tree::digest(top)
}

pub(super) fn write_synced(path: &Path, bytes: &[u8]) -> Result<()> {
    let write = || {
        let mut file = std::fs::File::create(path)?;
        std::io::Write::write_all(&mut file, bytes)?;
        file.sync_all()
    };
    write().with_context(|| format!("write {}", path.display()))
}

/// Fails with the first differences unless the tree at `top` has this digest.
pub(super) fn expect_tree(top: &Path, expected: &Digest) -> Result<()> {
    tree::expect_equal(&top.to_string_lossy(), expected, &tree::digest(top)?)
}

/// Fails unless a system call has failed with `errno`.
pub(super) fn expect_errno<T>(what: &str, result: std::io::Result<T>, errno: i32) -> Result<()> {
    match result {
        Err(error) if error.raw_os_error() == Some(errno) => Ok(()),
        Err(error) => bail!("{what}: {error}, and not {}", std::io::Error::from_raw_os_error(errno)),
        Ok(_) => bail!("{what} succeeded"),
    }
}

/// Runs a step of a suite and prints its duration. If it exceeds its limit, the cluster is killed, which fails
/// the calls that are blocked in its mounts.
pub(super) fn step<T>(options: &Options, what: &str, act: impl FnOnce() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    let limit = if IS_FULL.load(Ordering::SeqCst) { FULL_STEP_LIMIT } else { STEP_LIMIT };
    let (running, ended) = sync_channel::<()>(0);
    let result = std::thread::scope(|scope| {
        scope.spawn(move || {
            if ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                println!("{what}: still running after {} s; killing the cluster", limit.as_secs());
                cluster::sweep(&options.data, &options.mount);
            }
        });
        let _running = running;
        act()
    });
    match &result {
        Ok(_) => println!("{what}: {:.1} s", started.elapsed().as_secs_f64()),
        Err(error) => println!("{what}: FAILED: {error:#}"),
    }
    result.with_context(|| what.to_owned())
}

/// Writes a file, and moves it to the trash with a new class of the file's name.
pub(crate) fn write_to_trash(cluster: &Cluster, path: &Path, bytes: &[u8]) -> Result<()> {
    let class = path.file_name().unwrap_or_default().to_string_lossy();
    write_synced(path, bytes)?;
    cluster.admin(&["class", "create", &class, "--keep", "1", "--trash-retention", "24h"])?;
    cluster.admin_eventually(&["file", "class", "--set", &class, &path.to_string_lossy()])?;
    Ok(std::fs::remove_file(path)?)
}
