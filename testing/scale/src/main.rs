//! The scale benchmark: three real masters, with synthetic chunkservers and clients that speak the real protocol but
//! store no data. It follows HDFS's Dynamometer.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the program prints its progress and results")]

mod bench;
mod chunkserver;
mod client;
mod control;
mod copies;
mod fleet;
mod image;
mod link;
mod masters;
mod observer;
mod options;
mod phases;
mod populate;
mod report;
mod session;
mod tools;
mod wait;
mod writer;

use anyhow::Result;
use clap::Parser as _;

use crate::bench::Bench;
use crate::image::Image;
use crate::options::Options;
use crate::report::Report;

fn main() -> Result<()> {
    let options = Options::parse();
    mooseng_env::daemon::raise_open_files();
    wait::catch_signals()?;
    let mut report = Report::new(&options);
    let outcome = run(&options, &mut report);
    print!("{}", report.table());
    if let Some(path) = &options.json {
        std::fs::write(path, format!("{:#}\n", report.json()))?;
    }
    outcome
}

fn run(options: &Options, report: &mut Report) -> Result<()> {
    let temporary = tempfile::Builder::new().prefix("mooseng-scale-").tempdir()?;
    let root = options.keep.as_deref().unwrap_or(temporary.path());
    std::fs::create_dir_all(root)?;
    let _lock = mooseng_env::daemon::DirLock::take(root)?;
    let (kept, work) = (root.join("populated"), root.join("run"));
    if work.exists() {
        anyhow::ensure!(work.join("cluster.key").exists(), "{} is not this benchmark's", work.display());
        std::fs::remove_dir_all(&work)?;
    }
    let image = kept.exists().then(|| Image::restore(&kept, &work, options)).transpose()?;
    let mut bench = Bench::new(options, &work, report)?;
    let tree = match image {
        Some(image) => image.load_into(&bench.fleet),
        None => {
            let tree = populate::run(&mut bench)?;
            if options.keep.is_some() {
                Image::of(options, &bench.fleet, tree.clone()).save(&work, &kept)?;
            }
            tree
        }
    };
    phases::run(&mut bench, tree)
}
