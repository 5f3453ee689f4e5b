//! The files of a machine's S3 gateway.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use mooseng_env::config::FILE_BYTES_MAX;
use mooseng_protocol::principal::Role;
use mooseng_s3::Config;
use mooseng_types::address::Address;

use super::GATEWAY;
use super::location::Location;
use super::service::{Service, gateway_user};
use super::setup::Setup;
use super::{Machine, edit, files};
use crate::output;

const HTTPS_KEY: &str = "https.key";
/// Lets the gateway's user pass through the other daemons' directory, whose entries are private.
const SEARCH_BY_OTHERS: u32 = 0o001;

impl Machine {
    fn gateway_text(&self) -> Result<String> {
        let path = self.daemon_config(GATEWAY);
        mooseng_env::text::read(&path, FILE_BYTES_MAX).with_context(|| output::path(&path))
    }

    /// Returns where the gateway is, if this machine has one.
    pub(crate) fn gateway_location(&self) -> Result<Option<Location>> {
        let read = || Location::with_default_port(&self.gateway_text()?, mooseng_s3::PORT);
        self.daemon_config(GATEWAY).exists().then(read).transpose()
    }
}

impl Setup {
    fn gateway_file(&self, name: &str) -> PathBuf {
        self.machine.state_dir().join(GATEWAY).join(name)
    }

    pub(crate) fn check_gateway(&self, location: &Location) -> Result<()> {
        let config = self.machine.daemon_config(GATEWAY);
        self.refuse_existing(std::slice::from_ref(&config), "it keeps its S3 gateway")?;
        // Only a resumed set-up gets here with a configuration, and its gateway may already hold the port.
        if config.exists() {
            return Ok(());
        }
        let address = &location.announced;
        location.check_listen().with_context(|| {
            format!("the gateway cannot listen on {address} (choose another --address or --port)")
        })
    }

    /// Copies the client's credentials, which only root can read, for the gateway's user. Returns the keys that name them.
    fn share_credentials(&self) -> Result<toml::Table> {
        let mut keys = toml::Table::new();
        for (key, name, from) in [
            ("certificate_file", "client.pem", self.machine.configured_certificate(Role::Client)?),
            ("client_key_file", "client.key", self.machine.key(Role::Client)),
        ] {
            if from.exists() {
                keys.insert(
                    key.into(),
                    toml::Value::try_from(self.write_secret(name, &fs::read_to_string(from)?)?)?,
                );
            }
        }
        Ok(keys)
    }

    fn write_secret(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.gateway_file(name);
        // `files::create` replaces no file, and fails if the old one could not be removed.
        fs::remove_file(&path).ok();
        files::create(&path, text, 0o600, gateway_user(&self.machine)).map(|()| path)
    }

    /// Writes the gateway key, if the token has yielded one.
    fn write_gateway_key(&self, key: &[u8]) -> Result<Option<PathBuf>> {
        let text = hex_simd::encode_to_string(key, hex_simd::AsciiCase::Lower) + "\n";
        (!key.is_empty()).then(|| self.write_secret("gateway.key", &text)).transpose()
    }

    fn create_gateway_dir(&self) -> Result<()> {
        let state = self.machine.state_dir();
        files::create_dir(&state, 0o750, self.user)?;
        let opened = fs::metadata(&state).map(|metadata| metadata.permissions().mode() | SEARCH_BY_OTHERS);
        opened
            .and_then(|mode| fs::set_permissions(&state, fs::Permissions::from_mode(mode)))
            .with_context(|| output::path(&state))?;
        files::create_dir(&self.gateway_file(""), 0o700, gateway_user(&self.machine))
    }

    /// Writes a self-signed certificate for an address. Returns its file and that of its key.
    fn write_https_certificate(&self, address: &Address) -> Result<(PathBuf, PathBuf)> {
        let host = address.host().trim_matches(['[', ']']);
        let mut names = vec![host.to_owned()];
        if address.ip().is_none() {
            names.push(format!("*.{host}"));
        }
        // A client finds each of several trusted certificates by its name.
        let identity = mooseng_protocol::tls::self_signed_for_https(&address.to_string(), &names)?;
        let config = self.machine.daemon_config(GATEWAY);
        let certificate = config.with_extension("crt");
        let key_file = self.write_secret(HTTPS_KEY, &identity.key_pem)?;
        files::create(&certificate, &identity.certificate_pem, 0o644, None)?;
        output::note(&format!(
            "S3 clients must trust {}, or name your own certificate in {}",
            output::path(&certificate),
            output::path(&config)
        ));
        Ok((certificate, key_file))
    }

    /// Writes the configuration and a self-signed certificate, unless an interrupted run has.
    pub(crate) fn write_gateway(&self, location: &Location, gateway_key: &[u8]) -> Result<Config> {
        let path = self.machine.daemon_config(GATEWAY);
        let mut config = Config::default();
        if path.exists() {
            return Ok(Config::read(&path)?);
        }
        config.listen = location.listen.to_string();
        config.advertise = location.announced.to_string();
        config.client_config = Some(self.machine.config(Role::Client));
        self.create_gateway_dir()?;
        config.gateway_key_file = self.write_gateway_key(gateway_key)?;
        mooseng_s3::probe(&config)?;
        config.client = self.share_credentials()?;
        if self.resumes {
            // The interrupted run may have left a certificate, which `files::create` would not replace.
            fs::remove_file(path.with_extension("crt")).ok();
        }
        let (certificate_file, key_file) = self.write_https_certificate(&location.announced)?;
        config.tls_certificate_file = Some(certificate_file);
        config.tls_key_file = Some(key_file);
        let text = format!("# The manual's s3.md describes all keys.\n{}", toml::to_string(&config)?);
        files::create(&path, &text, 0o644, None).map(|()| config)
    }

    /// Gives the gateway the renewed credentials, and its key if it is of a release without one.
    pub(crate) fn renew_gateway(&self, gateway_key: &[u8]) -> Result<()> {
        self.create_gateway_dir()?;
        self.share_credentials()?;
        let path = self.machine.daemon_config(GATEWAY);
        if let Some(file) = self.write_gateway_key(gateway_key)?
            && Config::read(&path)?.gateway_key_file.is_none()
        {
            let text = edit::with_new_key(
                &self.machine.gateway_text()?,
                "gateway_key_file",
                &toml::Value::try_from(file)?,
            );
            files::replace(&path, &text)?;
            output::note("the gateway now has its key: restart it");
        }
        Ok(())
    }

    /// Starts a stopped gateway at a location. If the address changes, a self-signed certificate is created anew.
    pub(crate) fn move_gateway(&self, to: &Location) -> Result<Service> {
        let machine = &self.machine;
        let path = self.machine.daemon_config(GATEWAY);
        let config = Config::read(&path)?;
        let has_moved = machine.gateway_location()?.is_some_and(|old| old.announced != to.announced);
        let self_signed_files = (Some(path.with_extension("crt")), Some(self.gateway_file(HTTPS_KEY)));
        if has_moved && (config.tls_certificate_file.clone(), config.tls_key_file) == self_signed_files {
            fs::remove_file(path.with_extension("crt")).ok();
            self.write_https_certificate(&to.announced)?;
        } else if has_moved && config.tls_certificate_file.is_some() {
            output::note(&format!("the gateway's certificate must be valid for {}", to.announced.host()));
        }
        files::replace(&path, &edit::with_location(&machine.gateway_text()?, to)?)?;
        Service::start(machine, GATEWAY)
    }
}
