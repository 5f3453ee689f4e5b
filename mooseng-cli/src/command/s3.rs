//! `mooseng s3`, which manages the access keys, and `mooseng daemon s3`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use mooseng_env::{Entropy as _, SystemEntropy, daemon};
use mooseng_protocol::{pb, s3};
use mooseng_s3::{Config, Gateway};
use mooseng_types::TimeNs;
use mooseng_types::tuning::S3_OPEN_SECRETS;
use serde::Serialize;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::accounts::{Accounts as _, System};
use crate::admin::{self, Masters};
use crate::exit::Exit;
use crate::{Target, output};

#[derive(Debug, Subcommand)]
pub(crate) enum S3Command {
    /// Create, list and revoke access keys
    #[command(subcommand)]
    Key(KeyCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Create a key, and print it as environment variables; its secret is shown only now
    Create(CreateArgs),
    /// List the keys, without their secrets
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Revoke a key and the URLs that it has signed
    Revoke {
        /// The access key
        key: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// The export whose directories are the buckets, or / for the whole file system
    #[arg(long, value_name = "NAME")]
    export: String,
    /// The user as whom the key acts, by name or number
    #[arg(long)]
    user: String,
    /// Its only group [default: the user's primary group]
    #[arg(long)]
    group: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
pub(crate) struct Key {
    access_key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    secret_key: String,
    export: String,
    uid: u32,
    gid: u32,
    created_ns: i64,
}

impl From<pb::S3Key> for Key {
    fn from(pb::S3Key { id, export, uid, gid, created_ns, secret }: pb::S3Key) -> Self {
        Self { access_key: s3::access_key(id), secret_key: secret, export, uid, gid, created_ns }
    }
}

pub(crate) fn run(target: &Target, S3Command::Key(command): &S3Command) -> Result<ExitCode> {
    let masters = admin::masters(target)?;
    match command {
        KeyCommand::Create(args) => create(&masters, args),
        KeyCommand::List { json } => list(&masters, *json),
        KeyCommand::Revoke { key, json } => revoke(&masters, &key.trim().to_uppercase(), *json),
    }?;
    warn_of_open_secrets(target, &masters);
    Ok(ExitCode::SUCCESS)
}

/// Warns if every client that no export confines may read the S3 secrets. A cluster of `mooseng up` gets no warning,
/// because its clients' key is stored beside the cluster key anyway.
fn warn_of_open_secrets(target: &Target, masters: &Masters) {
    let name = S3_OPEN_SECRETS.name();
    let is_open = || {
        let reply = admin::call_leader(masters, &pb::ListSettingsRequest { name: name.into() });
        reply.is_ok_and(|reply| reply.settings.iter().any(|setting| setting.value == "on"))
    };
    if target.data.is_none() && is_open() {
        output::note(&format!(
            "every unconfined client can read the S3 secrets: give each gateway its key (s3.md in the manual), and run `mooseng config set {name} off`"
        ));
    }
}

/// Lets only gateways read the secrets.
pub(crate) fn close_secrets(masters: &Masters) -> Result<()> {
    admin::call_leader(
        masters,
        &pb::ChangeSettingRequest { name: S3_OPEN_SECRETS.name().into(), value: Some("off".into()) },
    )
    .map(drop)
}

fn create(masters: &Masters, args: &CreateArgs) -> Result<()> {
    let mut accounts = System::default();
    let number = |text: &str| text.parse().ok().filter(|id| *id < u32::MAX);
    let (known_uid, primary_gid) = accounts.user(&args.user).unzip();
    let uid =
        number(&args.user).or(known_uid).context("this machine has no such user: give --user a number")?;
    let gid = args.group.as_deref().map_or(primary_gid, |name| number(name).or_else(|| accounts.group(name)));
    let gid = gid.context("this machine does not know the group: give --group a number")?;
    let request =
        pb::CreateS3KeyRequest { id: SystemEntropy.next_u64(), export: args.export.clone(), uid, gid };
    let key = Key::from(admin::call_leader(masters, &request)?);
    if args.json {
        return output::json(&key);
    }
    output::line(&format!("AWS_ACCESS_KEY_ID={}\nAWS_SECRET_ACCESS_KEY={}", key.access_key, key.secret_key));
    Ok(())
}

fn list(masters: &Masters, json: bool) -> Result<()> {
    let keys = admin::call_leader(masters, &pb::ListS3KeysRequest {})?.keys.into_iter().map(Key::from);
    if json {
        return output::json(&serde_json::json!({ "keys": keys.collect::<Vec<_>>() }));
    }
    let row = |key: Key| {
        vec![
            key.access_key,
            key.export,
            key.uid.to_string(),
            key.gid.to_string(),
            output::time(TimeNs::from_raw(key.created_ns)),
        ]
    };
    output::table(&["ACCESS KEY", "EXPORT", "UID", "GID", "CREATED"], &keys.map(row).collect::<Vec<_>>());
    Ok(())
}

fn revoke(masters: &Masters, name: &str, json: bool) -> Result<()> {
    let mut keys = admin::call_leader(masters, &pb::ListS3KeysRequest {})?.keys.into_iter();
    let key = keys
        .find(|key| s3::access_key(key.id) == name)
        .context("there is no such key: see `mooseng s3 key list`")?;
    admin::call_leader(masters, &pb::RevokeS3KeyRequest { id: key.id })?;
    if json {
        return output::json(&Key::from(key));
    }
    output::line(&format!("key {name} revoked; the gateways refuse it within 5 s"));
    Ok(())
}

#[derive(Debug, Args)]
pub(crate) struct GatewayArgs {
    /// The configuration file
    #[arg(long, value_name = "FILE", default_value = "/etc/mooseng/s3.toml")]
    config: PathBuf,
    /// Print the configuration with its defaults, and exit
    #[arg(long)]
    check_config: bool,
}

pub(crate) fn serve(args: &GatewayArgs) -> Result<ExitCode> {
    let config = Config::read(&args.config).map_err(|error| Exit::Usage.error(error.into()))?;
    if args.check_config {
        mooseng_env::config::print(&config);
        return Ok(ExitCode::SUCCESS);
    }
    daemon::start_logging(false);
    daemon::raise_open_files();
    daemon::disable_huge_pages();
    let mut signals = signal_hook::iterator::Signals::new([SIGINT, SIGTERM])?;
    let mut gateway = Gateway::start(&config)?;
    gateway.connect();
    tracing::info!(url = config.url(), "serving S3");
    signals.forever().next();
    tracing::info!("stopping when the transfers have finished; a second signal cuts them");
    gateway.drain(Duration::from_secs(config.stop_timeout_s), || signals.pending().next().is_some());
    Ok(ExitCode::SUCCESS)
}
