//! `mooseng bench`: measures the file system of a directory through ordinary system calls.

mod load;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;

use self::load::{Figure, Load};
use crate::{output, units};

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    /// A writable directory. The command works in a temporary directory there, and removes it
    path: PathBuf,
    /// The longest time for each of the nine loads, in seconds
    #[arg(long, default_value_t = 5, value_parser = units::bare_or(|text| Ok(units::period(text)?.as_secs()), 1..=600))]
    seconds: u64,
    /// The most data that it stores, in MiB. It uses at most a quarter of the free space
    #[arg(long, default_value_t = 1024, value_parser = units::bare_or(units::mebibytes, 1..=1 << 20))]
    size_mib: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &BenchArgs) -> anyhow::Result<ExitCode> {
    let is_interrupted = crate::interrupt::flag()?;
    let work = tempfile::Builder::new().prefix("mooseng-bench-").tempdir_in(&args.path);
    let work = work
        .with_context(|| format!("{} must be a directory that you may write to", output::path(&args.path)))?;
    let space = rustix::fs::statvfs(work.path())?;
    let bytes = (args.size_mib << 20).min(space.f_bavail.saturating_mul(space.f_frsize) / 4);
    let load =
        Load { directory: work.path(), time: Duration::from_secs(args.seconds), bytes, is_interrupted };
    let figures = load.run()?;
    work.close().context("remove the temporary directory")?;
    if args.json {
        output::json(&serde_json::json!({ "path": output::json_path(&args.path), "results": figures }))?;
    } else {
        let rows: Vec<_> = figures.iter().map(row).collect();
        output::table(&["LOAD", "COUNT", "PER SECOND", "DATA/S", "MEDIAN", "P99"], &rows);
    }
    Ok(ExitCode::SUCCESS)
}

fn row(figure: &Figure) -> Vec<String> {
    let [median, p99] = [figure.median_us, figure.p99_us].map(|us| format!("{:.2} ms", us as f64 / 1000.0));
    let data = output::bytes_or_dash(Some(figure.bytes_per_s).filter(|bytes| *bytes > 0));
    vec![
        figure.name.replace('_', " "),
        figure.operations.to_string(),
        format!("{:.0}", figure.operations_per_s),
        data,
        median,
        p99,
    ]
}
