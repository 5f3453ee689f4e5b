//! `mooseng key`: derives keys for roles that must not have the cluster key, and revokes the shared keys.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand, ValueEnum};
use mooseng_env::owner::AsOwner;
use mooseng_env::secret::Secret;
use mooseng_protocol::pb;
use mooseng_protocol::pb::change_security_request::Change;
use mooseng_protocol::principal::{Keyring, Role};

use super::tls::ChangeArgs;
use crate::command::confirm::confirm;
use crate::layout::CLUSTER_KEY;
use crate::machine::Machine;
use crate::{Target, admin, output};

const FROM_DEFAULT: &str = "/etc/mooseng/cluster.key";

/// The role of a derived key.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum KeyRole {
    /// Key for mounts (client_key_file)
    Client,
    /// Key for this command (--key-file)
    Admin,
    /// Key with which an S3 gateway reads the secrets (gateway_key_file)
    S3,
}

/// Arguments of `key`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct KeyArgs {
    #[command(subcommand)]
    command: Option<KeyCommand>,
    /// Role to derive the key for
    #[arg(ignore_case = true, required = true)]
    role: Option<KeyRole>,
    /// Read the cluster key from this file
    #[arg(long, value_name = "FILE", default_value = FROM_DEFAULT)]
    from: PathBuf,
    /// Write the key to this file, readable only by its owner
    #[arg(long, value_name = "FILE", required = true)]
    to: Option<PathBuf>,
    /// Overwrite a file with other content, such as another key, but never the cluster key
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Subcommand)]
enum KeyCommand {
    /// Refuse a shared key, and close its connections
    Revoke {
        /// The key
        #[arg(ignore_case = true)]
        key: SharedKey,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        options: ChangeArgs,
    },
    /// Accept a revoked shared key again
    Allow {
        /// The key
        #[arg(ignore_case = true)]
        key: SharedKey,
        #[command(flatten)]
        options: ChangeArgs,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum SharedKey {
    /// The key of mounts, and the certificates obtained with it
    Client,
    /// The key of this command, and the certificates obtained with it
    Admin,
    /// The cluster key as the credential of a server; the servers' certificates stay valid
    Server,
}

impl SharedKey {
    /// Returns the key's name, its form in a request, and what its revocation means.
    fn describe(self) -> (&'static str, pb::SharedKey, &'static str) {
        match self {
            Self::Client => {
                ("client", pb::SharedKey::Client, "every mount that uses the client key loses access")
            }
            Self::Admin => {
                ("admin", pb::SharedKey::Admin, "from now on this command needs an admin certificate")
            }
            Self::Server => {
                ("server", pb::SharedKey::Server, "servers without a valid certificate will be refused")
            }
        }
    }
}

pub(crate) fn run(target: &Target, args: &KeyArgs) -> anyhow::Result<ExitCode> {
    match &args.command {
        None => return derive(args, target.data.as_deref()),
        Some(KeyCommand::Allow { key, options }) => {
            let (name, key, _) = key.describe();
            let result = format!("the {name} key is accepted");
            options.apply(&admin::masters(target)?, Change::AllowKey(key.into()), &result)?;
        }
        Some(KeyCommand::Revoke { key, yes, options }) => {
            let (name, key, consequence) = key.describe();
            let masters = admin::masters(target)?;
            if !yes && !options.dry_run {
                options.check(&masters, Change::RevokeKey(key.into()))?;
                confirm(&format!("revoke the {name} key"), consequence)?;
            }
            options.apply(&masters, Change::RevokeKey(key.into()), &format!("the {name} key is revoked"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// `data` is the directory of an `up`, whose key is used on a machine that has none.
fn derive(args: &KeyArgs, data: Option<&Path>) -> anyhow::Result<ExitCode> {
    let (role, path) = args.role.zip(args.to.as_ref()).context("name a role, and a file with --to")?;
    let from = match data {
        Some(data) if args.from == Path::new(FROM_DEFAULT) && !args.from.exists() => data.join(CLUSTER_KEY),
        _ => args.from.clone(),
    };
    let cluster_key = Secret::load(&from, "run this command as root on a master, or correct --from")?;
    let keys = Keyring::derive(cluster_key.bytes());
    let of = |role: Role| (role.name(), *keys.of(role).bytes());
    let (role, mut bytes) = match role {
        KeyRole::Client => of(Role::Client),
        KeyRole::Admin => of(Role::Admin),
        KeyRole::S3 => ("s3", mooseng_protocol::s3::gateway_key(cluster_key.bytes())),
    };
    let key = Secret::take(&mut bytes);
    let to = path.display();
    if key.would_overwrite(path).with_context(|| format!("read {to}"))? {
        // The file is not empty here, so saving the cluster key would be harmless only if the file holds that key.
        // Comparing the content also covers links and copies.
        let holds_cluster_key = !cluster_key.would_overwrite(path)?;
        ensure!(!holds_cluster_key, "{to} contains the cluster key: choose another file with --to");
        ensure!(
            args.force,
            "{to} exists with different content: choose another file with --to, or overwrite it with --force"
        );
    }
    // The web view runs as the user who owns the cluster key, so the installed admin key is written as that user.
    let machine = Machine::this();
    let is_installed = std::path::absolute(path)? == machine.key(Role::Admin);
    let _owner = is_installed.then(|| AsOwner::of(&machine.key(Role::Master))).transpose()?;
    key.save(path).with_context(|| format!("write {to}"))?;
    output::note(&format!("wrote the {role} key to {to}"));
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn released_forms_parse_beside_the_subcommands() {
        use clap::Parser as _;
        let parses = |line: &str| crate::Cli::try_parse_from(line.split(' ')).is_ok();
        for line in ["key client --to f", "key --to f --from g --force ADMIN", "key --data d admin --to f"] {
            assert!(parses(&format!("mooseng {line}")), "{line}");
        }
        assert!(parses("mooseng key revoke client --yes") && parses("mooseng --data d key allow server"));
        assert!(
            !parses("mooseng key client") && !parses("mooseng key --to f") && !parses("mooseng key revoke")
        );
    }

    #[test]
    fn overwrite_needs_force_and_spares_cluster_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let key = |role, to: &str, force| {
            let args =
                KeyArgs { command: None, role: Some(role), from: path("cluster"), to: Some(path(to)), force };
            derive(&args, None)
        };
        let digits = "5a".repeat(32);
        fs::write(path("cluster"), &digits).unwrap();
        fs::hard_link(path("cluster"), path("hard")).unwrap();
        std::os::unix::fs::symlink(path("cluster"), path("soft")).unwrap();
        for (to, force) in [("cluster", false), ("cluster", true), ("hard", true), ("soft", true)] {
            let error = key(KeyRole::Client, to, force).unwrap_err().to_string();
            assert!(error.contains("contains the cluster key"), "{error}");
            assert_eq!(fs::read_to_string(path("cluster")).unwrap(), digits);
        }
        assert_eq!(key(KeyRole::Client, "out", false).unwrap(), ExitCode::SUCCESS);
        assert_eq!(key(KeyRole::Client, "out", false).unwrap(), ExitCode::SUCCESS);
        let client = fs::read(path("out")).unwrap();
        assert!(key(KeyRole::Admin, "out", false).unwrap_err().to_string().contains("--force"));
        assert_eq!(fs::read(path("out")).unwrap(), client);
        assert_eq!(key(KeyRole::Admin, "out", true).unwrap(), ExitCode::SUCCESS);
        assert_ne!(fs::read(path("out")).unwrap(), client);
    }
}
