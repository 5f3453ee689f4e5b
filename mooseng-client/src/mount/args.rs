//! The daemon's command line, and the settings that result from it and from the configuration file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use mooseng_env::config::ConfigError;
use mooseng_types::time;

use super::options::{LeaderWait, Options};
use super::source::Source;
use super::stop;
use crate::common::config::discovery::{
    anchor_certificate, default_config, default_name, prefer_users_credentials,
};
use crate::common::config::{ClientOptions, MountFlag};

/// Mount a MooseNG file system and serve it until it is unmounted or stopped by a signal.
#[derive(Debug, Parser)]
#[command(name = "mooseng-mount", version = mooseng_env::version::text())]
pub(super) struct Args {
    /// TOML configuration file; see examples/mooseng-mount.toml.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check the configuration, print the effective values and exit.
    #[arg(long)]
    pub(super) check_config: bool,
    /// Comma-separated master addresses, each HOST or HOST:PORT; overrides the configuration file.
    #[arg(long, value_delimiter = ',')]
    masters: Vec<String>,
    /// What to mount, as for `mooseng mount`. The configuration file then defaults to /etc/mooseng/mount.toml.
    #[arg(long, value_name = "MASTERS[:/SUBDIR]", value_parser = Source::parse, conflicts_with = "masters")]
    source: Option<Source>,
    /// Comma-separated mount options; see mount.mooseng(8).
    #[arg(short, long, value_delimiter = ',')]
    options: Vec<String>,
    /// How long to keep trying to save unwritten data after SIGTERM, such as 90s or 5m; 0 waits indefinitely.
    #[arg(long, value_name = "TIME", value_parser = seconds, default_value = "60s")]
    stop_timeout: Duration,
    /// Leave the terminal once mounted; for `mooseng mount`.
    #[arg(long, hide = true)]
    pub(super) detach: bool,
    /// Serve for the supervisor behind this descriptor.
    #[arg(long, hide = true, value_parser = clap::value_parser!(i32).range(3..))]
    pub(super) worker: Option<i32>,
    /// Directory to mount on; overrides `mount_point` in the configuration file.
    mount_point: Option<PathBuf>,
}

/// Everything that the daemon needs to start, except its key.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) client: ClientOptions,
    pub(super) source: Source,
    pub(super) log_file: Option<PathBuf>,
    pub(super) patience: LeaderWait,
    /// See [`Options::expects_all_squash`].
    pub(super) expects_all_squash: bool,
    pub(super) stop_limits: stop::Limits,
    pub(super) detach: bool,
}

impl Args {
    pub(super) fn stop_limits(&self) -> anyhow::Result<stop::Limits> {
        Ok(stop::Limits {
            delay: Options::parse(&self.options)?.stop_delay,
            timeout: if self.stop_timeout.is_zero() { None } else { Some(self.stop_timeout) },
        })
    }

    pub(super) fn settings(&self) -> anyhow::Result<Settings> {
        let mut options = Options::parse(&self.options)?;
        let source = self.source.clone().unwrap_or_default();
        let masters = if self.masters.is_empty() { source.masters.clone() } else { self.masters.join(",") };
        if !masters.is_empty() {
            options.overrides.retain(|(key, _)| key != "masters");
            options.overrides.push(("masters".into(), masters));
        }
        let named = options.config.clone().or_else(|| self.config.clone());
        let uses_defaults = named.is_none() && self.source.is_some();
        let file = if uses_defaults { default_config() } else { named };
        let mut client = load(file.as_deref(), &options.overrides)?;
        check_credentials_exist(&options.overrides)?;
        client.relatime = options.relatime.unwrap_or(client.relatime);
        let config = &mut client.config;
        options.apply_flags(config);
        if client.backup {
            // A backup may hold an old set-user-ID program, which must not run with its privileges.
            config.read_only = true;
            config.options.retain(|flag| *flag != MountFlag::Suid);
        }
        if let Some(mount_point) = &self.mount_point {
            config.mount_point.clone_from(mount_point);
        }
        if config.name.is_empty() {
            let directory =
                std::path::absolute(&config.mount_point).unwrap_or_else(|_| config.mount_point.clone());
            config.name = default_name(directory.display());
        }
        if uses_defaults {
            prefer_users_credentials(&mut client, &options.overrides);
        }
        anchor_certificate(&mut client);
        Ok(Settings {
            client,
            source,
            patience: options.patience(),
            expects_all_squash: options.expects_all_squash,
            log_file: options.log_file,
            stop_limits: self.stop_limits()?,
            detach: self.detach,
        })
    }
}

/// Loads the settings. If the file loads without the overrides, they are at fault, and the error omits the file's name.
fn load(file: Option<&Path>, overrides: &[(String, String)]) -> Result<ClientOptions, ConfigError> {
    ClientOptions::load(file, overrides).map_err(|error| match error {
        ConfigError::InFile { error, .. } if ClientOptions::load(file, &[]).is_ok() => *error,
        error => error,
    })
}

/// Refuses an option that names a missing credential. The mount would use the other one, which may have other rights.
fn check_credentials_exist(overrides: &[(String, String)]) -> Result<(), ConfigError> {
    let mut named = overrides.iter().filter(|(_, path)| !path.is_empty());
    let missing = named.find_map(|(key, path)| {
        let key = ["client_key_file", "certificate_file"]
            .into_iter()
            .find(|known| known.eq_ignore_ascii_case(key))?;
        matches!(Path::new(path).try_exists(), Ok(false)).then_some((key, path))
    });
    match missing {
        Some((key, path)) => Err(ConfigError::value(key, format!("{path} does not exist: correct the path"))),
        None => Ok(()),
    }
}

/// Parses a duration, or a number of seconds.
fn seconds(text: &str) -> Result<Duration, time::ParseDurationError> {
    match text.parse::<u32>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds.into())),
        Err(_) => time::parse(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_must_name_an_existing_credential() {
        for key in ["client_key_file", "certificate_file"] {
            let option = format!("config=/dev/null,{key}=/absent");
            let args = Args::parse_from(["mooseng-mount", "--source", "a", "-o", &option, "/mnt/x"]);
            let error = args.settings().unwrap_err().to_string();
            assert!(error.contains(key) && error.contains("/absent does not exist"), "{error}");
        }
    }

    #[test]
    fn source_and_options_override_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("mount.toml");
        std::fs::write(&file, "masters = [\"old:1\"]\nthreads = 2\npoll_us = 0").unwrap();
        let options = format!("config={},threads=3,write_buffer_bytes=8MiB,ro", file.display());
        let args = Args::parse_from(["mooseng-mount", "--source", "a,b:7:/x", "-o", &options, "/mnt/x"]);
        let config = args.settings().unwrap().client.config;
        assert_eq!(config.name, format!("{}:/mnt/x", mooseng_env::host::name()));
        assert_eq!(config.masters, ["a:9421", "b:7"]);
        assert_eq!((config.threads, config.poll_us, config.write_buffer_bytes), (3, 0, 8 << 20));
        assert!(config.read_only && config.mount_point == Path::new("/mnt/x"));
        let error = Args::parse_from(["mooseng-mount", "-o", "thredas=3"]).settings().unwrap_err();
        assert!(error.to_string().contains("thredas"), "{error}");
    }
}
