//! The project's task runner: `cargo xtask verify`, `fix`, `tidy`, `test`, `docs`, `bench`, `dist` and others.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool")]

mod api;
mod architecture;
mod bench;
mod cargo;
mod chunks;
mod cluster;
mod conda;
mod csi;
mod debian;
mod dist;
mod emulation;
mod extra_mount;
mod fixture;
mod fuzz;
mod javascript;
mod licences;
mod manual;
mod metrics;
mod mounts;
mod network;
mod random;
mod regions;
mod release;
mod s3;
mod shell;
mod skip;
mod sources;
mod stall;
mod status;
mod suite;
mod test;
mod tidy;
mod tool_cache;
mod toolchain;
mod tree;
mod verify;
mod wait;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Parser, Subcommand};

use crate::suite::{Context, Outcome};

#[derive(Parser)]
#[command(name = "xtask", about = "Checks, tests and measures MooseNG")]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Check formatting, clippy, tidy, licences and the manual without changing files.
    Verify,
    /// Format the code and apply clippy's fixes.
    Fix,
    /// Check only the repository's file rules.
    Tidy,
    /// Rewrite the manual's references of commands, settings, metrics and health conditions from the code.
    References,
    /// Build the manual as a web site in target/site, and check its links.
    Docs(manual::site::SiteArgs),
    /// Run the unit tests, each simulated shape, and the main features on a real cluster.
    Test(test::TestArgs),
    /// Benchmark MooseNG, a directory, or a peer alongside MooseNG.
    Bench(bench::BenchArgs),
    /// Fuzz every decoder.
    Fuzz(fuzz::FuzzArgs),
    /// Build the Debian package, the RPM, the tarball and the container image.
    Dist(dist::DistArgs),
    /// Build those for all architectures, and attach them to a release on GitHub.
    Publish {
        /// The tag that is checked out, such as v1.2.3.
        tag: String,
    },
    /// Write the data fixture of an earlier release with that release's binary.
    Fixture {
        /// The commit of the release.
        #[arg(value_parser = release::ALL)]
        release: String,
    },
    /// Run one suite in this process (used by `test`).
    #[command(hide = true)]
    Suite(SuiteArgs),
    /// Make the lock calls on standard input (used by the suite `locks`).
    #[command(hide = true)]
    LockAgent,
}

#[derive(Args)]
struct SuiteArgs {
    name: String,
    #[arg(long)]
    binary: PathBuf,
    #[arg(long)]
    scratch: PathBuf,
    #[arg(long)]
    port_base: u16,
    #[arg(long)]
    rounds: Option<u32>,
    #[arg(long)]
    seed: Option<u64>,
    /// Run only these steps of the suite `applications`, `mirrors`, `shared_dirs` or `two_mounts`.
    #[arg(long, value_delimiter = ',')]
    steps: Vec<String>,
    #[arg(long)]
    full: bool,
}

fn main() -> ExitCode {
    match run(Cli::parse().task) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> Result<ExitCode> {
    wait::catch_signals()?;
    match task {
        Task::Verify => verify::verify(&root()?)?,
        Task::Fix => verify::fix(&root()?)?,
        Task::Tidy => tidy::run(&root()?)?,
        Task::References => manual::references::write(&root()?)?,
        Task::Docs(args) => manual::site::build(&root()?, &args)?,
        Task::LockAgent => suite::locks::agent::serve()?,
        Task::Test(args) => test::run(&root()?, &args)?,
        Task::Bench(args) => bench::run(&root()?, &args, test::run_timed)?,
        Task::Fuzz(args) => fuzz::run(&root()?, &args)?,
        Task::Dist(args) => dist::run(&root()?, &args)?,
        Task::Publish { tag } => dist::publish::run(&root()?, &tag)?,
        Task::Fixture { release } => fixture::write(&root()?, &release)?,
        Task::Suite(SuiteArgs { name, binary, scratch, port_base, rounds, seed, steps, full }) => {
            let context = Context { root: root()?, binary, scratch, port_base, full, rounds, seed, steps };
            if let Outcome::Skipped(reason) = suite::run(&context, &name)? {
                println!("{name}: SKIPPED: {reason}");
                return Ok(ExitCode::from(suite::SKIPPED));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The root of the repository around the working directory. A compiled-in path would be wrong once cargo reuses a
/// build from another checkout.
fn root() -> Result<PathBuf> {
    let here = std::env::current_dir().context("read the working directory")?;
    let root = here.ancestors().find(|directory| directory.join("xtask/Cargo.toml").is_file());
    root.map(Path::to_owned).with_context(|| format!("{} is not in a checkout of MooseNG", here.display()))
}
