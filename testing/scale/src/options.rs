//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};

/// Measures three real masters under synthetic chunkservers and clients.
#[derive(Parser, Debug)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// The `mooseng` binary that provides the masters and the command-line tools.
    #[arg(long, value_name = "PATH")]
    pub(crate) binary: PathBuf,
    /// Files to create, each with one chunk of 5 KB in two copies.
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    pub(crate) chunks: u64,
    /// Synthetic chunkservers.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u16).range(3..=2000))]
    pub(crate) servers: u16,
    /// Synthetic clients.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u16).range(0..=10_000))]
    pub(crate) clients: u16,
    /// Give one empty directory this storage class, so that the leader cannot assume the default for any file.
    #[arg(long, value_name = "NAME")]
    pub(crate) other_class: Option<String>,
    /// The first of seven ports on 127.0.0.0/8.
    #[arg(long, default_value_t = 25_000, value_parser = value_parser!(u16).range(1024..=65_000))]
    pub(crate) port: u16,
    /// The phases to run. They always run in the order of the default.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Phase::value_variants().to_vec())]
    pub(crate) phases: Vec<Phase>,
    /// Keep the populated cluster in this directory. Later runs start from a copy of it, with any binary.
    #[arg(long, value_name = "DIR")]
    pub(crate) keep: Option<PathBuf>,
    /// Write the results to this file.
    #[arg(long, value_name = "PATH")]
    pub(crate) json: Option<PathBuf>,
    /// How long to wait for each result before the benchmark goes on without it.
    #[arg(long, default_value_t = 120, value_parser = value_parser!(u64).range(1..=1_000_000))]
    pub(crate) limit_s: u64,
    /// How long the population may take. Without all its files, the benchmark fails.
    #[arg(long, default_value_t = 7200, value_parser = value_parser!(u64).range(1..=1_000_000))]
    pub(crate) populate_limit_s: u64,
    /// The length of the phases `steady` and `contended`.
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u64).range(1..=3600))]
    pub(crate) steady_s: u64,
    /// Files written per second while a master is replaced.
    #[arg(long, default_value_t = 2000, value_parser = value_parser!(u64).range(10..=1_000_000))]
    pub(crate) write_rate: u64,
}

impl Options {
    pub(crate) fn limit(&self) -> Duration {
        Duration::from_secs(self.limit_s)
    }
}

/// A part of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Phase {
    /// Only the clients' light load.
    Steady,
    /// All clients look up and create files in one directory.
    Contended,
    /// The command-line tools, and a scrape of the leader's metrics.
    Tools,
    /// A metadata backup, which is discarded.
    Backup,
    /// The leader is killed.
    Failover,
    /// A follower loses its data directory, under a write load.
    Replace,
    /// All masters are killed and started again. The page cache is kept.
    Cold,
    /// A chunkserver is lost. It comes last, because the server does not return.
    Loss,
}
