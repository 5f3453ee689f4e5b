//! The files of a machine's S3 gateway.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use mooseng_protocol::principal::Role;
use mooseng_s3::Config;
use mooseng_types::address::Address;

use super::files;
use super::setup::{Setup, listen};
use crate::output;

/// The name of the daemon, its unit and its files.
pub(crate) const NAME: &str = "s3";

impl Setup {
    fn gateway_file(&self, name: &str) -> PathBuf {
        self.machine.state_dir().join(NAME).join(name)
    }

    pub(crate) fn check_gateway(&self, address: &Address) -> Result<()> {
        let config = self.machine.daemon_config(NAME);
        self.refuse_existing(std::slice::from_ref(&config), "it keeps its S3 gateway")?;
        let bound = (!config.exists()).then(|| std::net::TcpListener::bind(listen(address))).transpose();
        bound.map(drop).with_context(|| {
            format!("the gateway cannot listen on {address} (choose another --address or --port)")
        })
    }

    /// Copies the client's credentials, which only root can read, for the gateway's user. Returns the keys that name them.
    pub(crate) fn share_credentials(&self) -> Result<toml::Table> {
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
        fs::remove_file(&path).ok();
        files::create(&path, text, 0o600, self.user).map(|()| path)
    }

    /// Writes the configuration and a self-signed certificate, unless an interrupted run has.
    pub(crate) fn write_gateway(&self, address: &Address) -> Result<Config> {
        let (path, mut config) = (self.machine.daemon_config(NAME), Config::default());
        if path.exists() {
            return Ok(Config::read(&path)?);
        }
        (config.listen, config.advertise) = (listen(address), address.to_string());
        config.client_config = Some(self.machine.config(Role::Client));
        mooseng_s3::probe(&config)?;
        files::create_dir(&self.machine.state_dir(), 0o750, self.user)?;
        files::create_dir(&self.gateway_file(""), 0o700, self.user)?;
        config.client = self.share_credentials()?;
        let host = config.advertise.rsplit_once(':').map_or("", |it| it.0.trim_matches(['[', ']']));
        let buckets = host.parse::<std::net::IpAddr>().is_err().then(|| format!("*.{host}"));
        let names: Vec<String> = [host.to_owned()].into_iter().chain(buckets).collect();
        let (key, mut request) = (rcgen::KeyPair::generate()?, rcgen::CertificateParams::new(names)?);
        // A client finds each of several trusted certificates by its name.
        request.distinguished_name.push(rcgen::DnType::CommonName, config.advertise.clone());
        let certificate = path.with_extension("crt");
        config.tls_key_file = Some(self.write_secret("https.key", &key.serialize_pem())?);
        self.resumes.then(|| fs::remove_file(&certificate));
        files::create(&certificate, &request.self_signed(&key)?.pem(), 0o644, None)?;
        output::note(&format!(
            "S3 clients must trust {}, or name your own certificate in {}",
            output::path(&certificate),
            output::path(&path)
        ));
        config.tls_certificate_file = Some(certificate);
        files::create(
            &path,
            &format!("# The manual's s3.md describes all keys.\n{}", toml::to_string(&config)?),
            0o644,
            None,
        )?;
        Ok(config)
    }
}
