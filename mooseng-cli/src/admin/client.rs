//! Points the client library at the cluster that the command line names.

use std::path::{Path, PathBuf};

use mooseng_protocol::principal::Role;
use mooseng_protocol::tls::{Identity, IdentityFile};

use crate::{Target, layout};

/// A client's configuration file, and the keys that override it.
#[derive(Debug)]
pub(crate) struct ClientSetup {
    /// `None` stands for the default configuration file of this machine.
    pub(crate) config: Option<PathBuf>,
    pub(crate) settings: Vec<(String, String)>,
}

impl ClientSetup {
    /// `config` is a file that the user has named.
    pub(crate) fn of(target: &Target, mut config: Option<PathBuf>) -> anyhow::Result<Self> {
        let mut settings = Vec::new();
        let mut set = |key: &str, value| settings.push((key.to_owned(), value));
        if !target.master.is_empty() {
            set("masters", target.master.join(","));
        } else if let (Some(data), None) = (&target.data, &config) {
            set("masters", super::known_masters(target)?.join(","));
            set("client_key_file", data.join(layout::CLIENT_KEY).display().to_string());
            // This machine's configuration may be that of another cluster, so an empty file replaces it.
            config = Some("/dev/null".into());
        }
        if let Some(file) = target.cert_file.as_ref().filter(|file| !is_for_administrator(file)) {
            set("certificate_file", std::path::absolute(file)?.display().to_string());
        }
        Ok(Self { config, settings })
    }
}

/// Whether the file holds an administrator's certificate. The environment may name one for the administrative commands,
/// and a client must not use it.
pub(crate) fn is_for_administrator(path: &Path) -> bool {
    let identity = IdentityFile::load(path).ok().flatten().and_then(|file| Identity::of(&file.chain).ok());
    identity.is_some_and(|identity| identity.subject.role == Role::Admin)
}
