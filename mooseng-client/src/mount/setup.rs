//! What never changes about a mount. A successor reads no configuration or key file, which may have changed or gone.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use mooseng_env::config;
use mooseng_protocol::principal::PrincipalKey;
use mooseng_types::InodeId;
use prost::Message as _;

use super::place::Place;
use crate::common::config::ClientOptions;
use crate::common::ledger::FORMAT;
use crate::fuse::Mounted;
use crate::fuse::succession::Protocol;
use crate::library::posix::Root;

#[derive(Clone, prost::Message)]
#[prost(skip_debug)]
pub(super) struct Setup {
    #[prost(uint32, tag = "1")]
    format: u32,
    /// The effective settings, as TOML.
    #[prost(string, tag = "2")]
    settings: String,
    /// Empty without a client key.
    #[prost(bytes = "vec", tag = "3")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) client_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    mount_point: Vec<u8>,
    /// See [`Place`].
    #[prost(string, optional, tag = "6")]
    device: Option<String>,
    #[prost(uint64, tag = "7")]
    root: u64,
    #[prost(uint32, optional, tag = "8")]
    junction_of_root: Option<u32>,
    #[prost(bool, tag = "9")]
    kernel_checks: bool,
    #[prost(message, required, tag = "10")]
    pub(super) protocol: Protocol,
    /// The configuration file, beside which the host remembers its masters.
    #[prost(bytes = "vec", optional, tag = "11")]
    source_file: Option<Vec<u8>>,
}

impl Setup {
    pub(super) fn new(
        options: &ClientOptions,
        key: Option<&PrincipalKey>,
        client_id: [u8; 16],
        place: &Place,
        mounted: Mounted,
        protocol: Protocol,
    ) -> Result<Self> {
        let mut options = options.clone();
        // TOML holds only UTF-8. The mount point has a field of its own, and a successor never reads the key file.
        options.config.mount_point = "/".into();
        options.config.client_key_file = options.config.client_key_file.to_string_lossy().into_owned().into();
        options.ca_file = std::path::absolute(&options.ca_file).unwrap_or_default();
        let settings = config::show(&options);
        // If `show` fails, it returns a comment with the reason.
        ensure!(!settings.starts_with('#'), "{}", settings.trim_matches(['#', ' ', '\n']));
        Ok(Self {
            format: FORMAT,
            settings,
            key: key.map(|key| key.bytes().to_vec()).unwrap_or_default(),
            client_id: client_id.into(),
            source_file: options.source_file.map(|path| path.as_os_str().as_bytes().into()),
            mount_point: place.point.as_os_str().as_bytes().into(),
            device: place.device.clone(),
            root: mounted.root.0.raw(),
            junction_of_root: mounted.junction_of_root,
            kernel_checks: mounted.kernel_checks,
            protocol,
        })
    }

    pub(super) fn read(bytes: &[u8]) -> Result<Self> {
        let setup = Self::decode(bytes)?;
        let format = setup.format;
        ensure!(
            format == FORMAT,
            "the mount's state has format {format}, and this program needs {FORMAT}; mount it again"
        );
        Ok(setup)
    }

    pub(super) fn options(&self) -> Result<ClientOptions> {
        let mut options = ClientOptions::parse(&self.settings).context("read the mount's settings")?;
        options.config.mount_point = self.place().point;
        options.source_file = self.source_file.as_deref().map(|path| OsStr::from_bytes(path).into());
        Ok(options)
    }

    pub(super) fn key(&self) -> Option<PrincipalKey> {
        self.key[..].try_into().ok().map(PrincipalKey::new)
    }

    pub(super) fn place(&self) -> Place {
        Place { point: PathBuf::from(OsStr::from_bytes(&self.mount_point)), device: self.device.clone() }
    }

    pub(super) fn mounted(&self) -> Mounted {
        let root = Root(InodeId::from_raw(self.root));
        Mounted { root, junction_of_root: self.junction_of_root, kernel_checks: self.kernel_checks }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_gets_the_same_settings_unless_the_format_differs() {
        for text in
            ["", "retry_ms = 5000\nexclusive = true\noptions = ['ro', 'relatime']\nmetrics_listen = ''"]
        {
            let mut options = ClientOptions::parse(text).unwrap();
            options.config.mount_point = OsStr::from_bytes(b"/mnt/\xff").into();
            options.source_file = Some("/etc/mooseng/mount.toml".into());
            let place = Place { point: options.config.mount_point.clone(), device: None };
            let mounted = Mounted { root: Root(InodeId::ROOT), junction_of_root: None, kernel_checks: true };
            let setup = Setup::new(&options, None, [1; 16], &place, mounted, Protocol::default()).unwrap();
            assert_eq!(Setup::read(&setup.encode_to_vec()).unwrap().options().unwrap(), options);
            assert!(Setup::read(&Setup { format: FORMAT + 1, ..setup }.encode_to_vec()).is_err());
        }
    }
}
