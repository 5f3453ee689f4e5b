//! `mooseng key`: derives keys for roles that must not have the cluster key.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use mooseng_env::secret::{self, Secret};
use mooseng_protocol::principal::{Keyring, Role};

use crate::output;

/// The role of a derived key.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum KeyRole {
    /// Key for mounts (client_key_file)
    Client,
    /// Key for this command (--key-file)
    Admin,
}

/// Arguments of `key`.
#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// Role to derive the key for
    #[arg(ignore_case = true)]
    role: KeyRole,
    /// Read the cluster key from this file
    #[arg(long, value_name = "FILE", default_value = "/etc/mooseng/cluster.key")]
    from: PathBuf,
    /// Write the key to this file, readable only by its owner
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Overwrite a file with other content, such as another key, but never the cluster key
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(args: &KeyArgs) -> anyhow::Result<ExitCode> {
    let cluster_key = Secret::load(&args.from, secret::REMEDY)?;
    let keys = Keyring::derive(cluster_key.bytes());
    let role = match args.role {
        KeyRole::Client => Role::Client,
        KeyRole::Admin => Role::Admin,
    };
    let key = Secret::take(&mut keys.of(role).bytes().clone());
    let to = args.to.display();
    if key.would_overwrite(&args.to).with_context(|| format!("read {to}"))? {
        // Comparing the content also covers links and copies.
        let holds_cluster_key = !cluster_key.would_overwrite(&args.to)?;
        ensure!(!holds_cluster_key, "{to} contains the cluster key: choose another file with --to");
        ensure!(
            args.force,
            "{to} exists with different content: choose another file with --to, or overwrite it with --force"
        );
    }
    key.save(&args.to).with_context(|| format!("write {}", args.to.display()))?;
    output::note(&format!("wrote the {role} key to {}", args.to.display()));
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn overwrite_needs_force_and_spares_cluster_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let key = |role, to: &str, force| run(&KeyArgs { role, from: path("cluster"), to: path(to), force });
        let digits = "5a".repeat(32);
        fs::write(path("cluster"), &digits).unwrap();
        fs::hard_link(path("cluster"), path("hard")).unwrap();
        std::os::unix::fs::symlink(path("cluster"), path("soft")).unwrap();
        for (to, force) in [("cluster", false), ("cluster", true), ("hard", true), ("soft", true)] {
            let error = key(KeyRole::Client, to, force).unwrap_err().to_string();
            assert!(error.contains("contains the cluster key"), "{error}");
            assert_eq!(fs::read_to_string(path("cluster")).unwrap(), digits);
        }
        key(KeyRole::Client, "out", false).unwrap();
        key(KeyRole::Client, "out", false).unwrap();
        let client = fs::read(path("out")).unwrap();
        assert!(key(KeyRole::Admin, "out", false).unwrap_err().to_string().contains("--force"));
        assert_eq!(fs::read(path("out")).unwrap(), client);
        key(KeyRole::Admin, "out", true).unwrap();
        assert_ne!(fs::read(path("out")).unwrap(), client);
    }
}
