//! `mooseng debug bundle`: collects the cluster's state and this machine's logs in one archive, without secrets.

mod local;
mod probes;
mod redact;

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use flate2::Compression;
use flate2::write::GzEncoder;
use mooseng_env::{Clock as _, SystemClock};
use serde::Serialize;

use crate::machine::Machine;
use crate::{Target, output, units};

/// The directory that holds all files of the archive.
const TOP: &str = "mooseng-debug";

/// Debug subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Collect the cluster's state and this machine's logs and configuration in an archive, without secrets
    Bundle(BundleArgs),
}

#[derive(Debug, Args)]
pub(crate) struct BundleArgs {
    /// Write this new file [default: mooseng-debug-TIME.tar.gz]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Wait at most this long for the queries, which run in parallel
    #[arg(long, value_name = "TIME", default_value = "6s", value_parser = units::period)]
    timeout: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The content of an archive.
#[derive(Debug, Default)]
struct Bundle {
    files: Vec<(String, String)>,
    /// What could not be collected, and why.
    problems: Vec<String>,
}

#[derive(Serialize)]
struct Manifest<'a> {
    path: String,
    version: &'static str,
    created_unix_s: u64,
    files: Vec<&'a str>,
    problems: &'a [String],
}

impl Bundle {
    /// Adds a file. All content passes through here, and so is redacted.
    fn add(&mut self, name: String, content: &[u8]) {
        self.files.push((name, redact::redact(&String::from_utf8_lossy(content))));
    }

    fn missed(&mut self, what: &str, why: &str) {
        self.problems.push(redact::redact(&format!("{what}: {why}")));
    }
}

pub(crate) fn run(target: &Target, DebugCommand::Bundle(args): &DebugCommand) -> anyhow::Result<ExitCode> {
    let now = u64::try_from(SystemClock::default().wall().timespec().0).unwrap_or(0);
    let path = args.output.clone().unwrap_or_else(|| format!("{TOP}-{now}.tar.gz").into());
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let file =
        file.with_context(|| format!("create {} (choose a new file with --output)", output::path(&path)))?;
    let mut bundle = Bundle::default();
    let machine = Machine::this();
    local::collect(&mut bundle, target.data.as_deref(), &machine);
    probes::collect(&mut bundle, target, &machine, args.timeout);
    let manifest = Manifest {
        path: output::json_path(&path),
        version: env!("CARGO_PKG_VERSION"),
        created_unix_s: now,
        files: bundle.files.iter().map(|(name, _)| name.as_str()).collect(),
        problems: &bundle.problems,
    };
    let listing = ("manifest.json".to_owned(), output::json_text(&manifest)?);
    write(file, bundle.files.iter().chain([&listing]), now)
        .with_context(|| format!("write {}", manifest.path))?;
    if args.json {
        output::json(&manifest)?;
    } else {
        for problem in &bundle.problems {
            output::note(&format!("not included: {problem}"));
        }
        output::line(&output::path(&path));
        output::note("the archive holds no keys or tokens, but addresses and some file names");
    }
    Ok(ExitCode::SUCCESS)
}

fn write<'a>(file: File, files: impl Iterator<Item = &'a (String, String)>, now: u64) -> std::io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::fast()));
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now);
        archive.append_data(&mut header, format!("{TOP}/{name}"), content.as_bytes())?;
    }
    archive.into_inner()?.finish()?.sync_all()
}
