//! The options of an import.

use std::path::PathBuf;
use std::time::Duration;

/// What an import copies, and how.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The local directory to copy.
    pub source: PathBuf,
    /// The directory that becomes its copy, from the client's root.
    pub destination: PathBuf,
    /// An absolute path of the destination on a mount. The import fails unless it leads to the same directory.
    pub mounted_destination: Option<PathBuf>,
    /// Patterns, as for `rsync --exclude`, of the objects that are neither copied, compared nor deleted.
    pub exclude: Vec<String>,
    /// Whether to delete what the source lacks.
    pub delete: bool,
    /// Whether to accept a destination with other content, or another source than that of the earlier passes.
    pub force: bool,
    /// Whether to change nothing, and only report the space needed and what cannot be kept.
    pub dry_run: bool,
    /// Whether to compare all contents and attributes after the copy; in a dry run, instead of it.
    pub verify: bool,
    /// The limit on reading the source.
    pub bytes_per_second: Option<u64>,
    /// The objects to copy at once. Large files share a further `jobs - 1` threads among them.
    pub jobs: u16,
    /// Whether to ignore the goals, classes, trash times, quotas and shared data of MooseFS.
    pub posix_only: bool,
    /// How far the source's clock may be behind this machine's.
    pub clock_skew: Duration,
    /// The local directory that remembers what was copied, instead of `~/.local/state/mooseng`.
    pub state: Option<PathBuf>,
    /// The configuration file of a mount, instead of this machine's.
    pub client_config: Option<PathBuf>,
    /// Other values for its keys.
    pub client_settings: Vec<(String, String)>,
}

impl Options {
    /// Returns the defaults of `mooseng import`.
    pub fn new(source: impl Into<PathBuf>, destination: impl Into<PathBuf>) -> Self {
        Self {
            source: source.into(),
            destination: destination.into(),
            mounted_destination: None,
            exclude: Vec::new(),
            delete: false,
            force: false,
            dry_run: false,
            verify: false,
            bytes_per_second: None,
            jobs: 16,
            posix_only: false,
            clock_skew: Duration::from_secs(60),
            state: None,
            client_config: None,
            client_settings: Vec::new(),
        }
    }
}
