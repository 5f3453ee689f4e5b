//! `mooseng csi`, which prints the Secret of the Kubernetes driver, and `mooseng daemon csi`.

mod secret;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, anyhow};
use clap::{Args, Subcommand, ValueEnum};
use mooseng_csi::{Config, Driver, Services};
use mooseng_env::daemon;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::Target;
use crate::exit::Exit;

#[derive(Debug, Subcommand)]
pub(crate) enum CsiCommand {
    /// Export a directory for volumes, and print the driver's Secret with new credentials
    Secret(secret::SecretArgs),
}

pub(crate) fn run(target: &Target, CsiCommand::Secret(args): &CsiCommand) -> Result<ExitCode> {
    secret::print(target, args).map(|()| ExitCode::SUCCESS)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Role {
    /// Serve the identity, controller and node services
    All,
    /// Serve the identity and controller services
    Controller,
    /// Serve the identity and node services
    Node,
    /// Run the mount that the node service shares among the pods
    Mount,
}

#[derive(Debug, Args)]
pub(crate) struct DriverArgs {
    /// What this process does
    #[arg(long, ignore_case = true, default_value = "all")]
    role: Role,
    /// The socket to serve
    #[arg(long, env = "CSI_ENDPOINT", value_name = "PATH", default_value = "/csi/csi.sock", value_parser = socket)]
    endpoint: PathBuf,
    /// The directory with the files of the Secret
    #[arg(long, value_name = "DIR", default_value = "/etc/mooseng/csi")]
    secret: PathBuf,
    /// Write renewed certificates to this Secret, through the Kubernetes API
    #[arg(long, value_name = "NAME", value_parser = object_name)]
    secret_name: Option<String>,
    /// The directory with the service account's token, CA and namespace [default: that of a pod]
    #[arg(long, value_name = "DIR")]
    service_account: Option<PathBuf>,
    /// A private directory, which the node service and the mount share
    #[arg(long, value_name = "DIR", default_value = "/var/lib/mooseng-csi")]
    state: PathBuf,
    /// The driver's name [default: mooseng]
    #[arg(long, value_parser = object_name)]
    name: Option<String>,
    /// This node's name [default: the host name]
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    node_id: Option<String>,
    /// Comma-separated mount options, for the role mount; see mount.mooseng(8)
    #[arg(short, long)]
    options: Vec<String>,
}

fn socket(text: &str) -> Result<PathBuf, String> {
    match text.split_once("://") {
        None => Ok(text.strip_prefix("unix:").unwrap_or(text).into()),
        Some((scheme, path)) if scheme.eq_ignore_ascii_case("unix") => Ok(path.into()),
        Some(_) => Err("the driver serves only a Unix socket".into()),
    }
}

fn object_name(text: &str) -> Result<String, String> {
    let is_alphanumeric = |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();
    let is_valid = text.len() <= 63
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|character| is_alphanumeric(character) || matches!(character, '-' | '.'));
    let rule = "use up to 63 lower-case letters and digits, with - or . between them";
    if is_valid { Ok(text.into()) } else { Err(rule.into()) }
}

impl DriverArgs {
    fn config(&self) -> Result<Config> {
        let mut config = Config::new(self.secret.clone(), std::path::absolute(&self.state)?);
        config.name = self.name.clone().unwrap_or(config.name);
        config.node_id = self.node_id.clone().unwrap_or(config.node_id);
        config.service_account = self.service_account.clone().unwrap_or(config.service_account);
        config.secret_name.clone_from(&self.secret_name);
        Ok(config)
    }
}

pub(crate) fn serve(args: &DriverArgs) -> Result<ExitCode> {
    let config = args.config()?;
    daemon::start_logging(false);
    let services = match args.role {
        // `run_mount` replaces this process, and returns only an error.
        Role::Mount => match mooseng_csi::run_mount(&config, &args.options)? {},
        _ if !args.options.is_empty() => {
            return Err(Exit::Usage.error(anyhow!("--options needs --role mount")));
        }
        Role::All => Services::All,
        Role::Controller => Services::Controller,
        Role::Node => Services::Node,
    };
    daemon::raise_open_files();
    daemon::disable_huge_pages();
    let mut signals = signal_hook::iterator::Signals::new([SIGINT, SIGTERM])?;
    let driver = Driver::start(&config, services, &args.endpoint)?;
    tracing::info!(socket = %args.endpoint.display(), ?services, "serving CSI");
    // This waits for the first signal.
    signals.forever().next();
    driver.stop();
    Ok(ExitCode::SUCCESS)
}
