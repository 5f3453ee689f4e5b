//! Finds the configuration, the credentials and the name of a client that was given none.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use super::{ClientConfig, ClientOptions};

/// The file that `mooseng cluster init` and `mooseng join` write.
const INSTALLED_CONFIG: &str = "/etc/mooseng/mount.toml";

/// Replaces the installed credentials, which only root can read, with those in `~/.config/mooseng`.
pub(crate) fn prefer_users_credentials(client: &mut ClientOptions, overrides: &[(String, String)]) {
    if client.config.client_key_file == ClientConfig::default().client_key_file
        && let Some(key) = users_file("client.key")
    {
        client.config.client_key_file = key;
    }
    // A certificate that the user has chosen, by an option or outside the installed directory, is kept.
    let is_named = overrides.iter().any(|(key, _)| key.eq_ignore_ascii_case("certificate_file"));
    let certificate = &mut client.certificate_file;
    let is_installed =
        certificate.as_os_str().is_empty() || certificate.parent() == Path::new(INSTALLED_CONFIG).parent();
    if is_named || !is_installed {
        return;
    }
    let is_denied = std::fs::File::open(&certificate)
        .is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied);
    if let Some(own) = users_file("client.pem") {
        *certificate = own;
    } else if is_denied && client.config.client_key_file.exists() {
        // An empty path means no certificate, so the client authenticates with the key.
        *certificate = PathBuf::new();
    }
}

/// Returns the configuration that a client reads if none is named.
#[must_use]
pub fn default_config() -> Option<PathBuf> {
    users_file("mount.toml").or_else(|| Path::new(INSTALLED_CONFIG).exists().then(|| INSTALLED_CONFIG.into()))
}

/// Returns a file in `~/.config/mooseng`, if it exists and the user is not root.
fn users_file(name: &str) -> Option<PathBuf> {
    Some(users_directory("XDG_CONFIG_HOME", ".config")?.join(name)).filter(|path| path.exists())
}

/// Returns our directory within an XDG base directory; `None` for root, who uses those of the system.
pub(crate) fn users_directory(variable: &str, default: &str) -> Option<PathBuf> {
    if rustix::process::geteuid().is_root() {
        return None;
    }
    let named = std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    Some(named.or_else(|| Some(std::env::home_dir()?.join(default)))?.join("mooseng"))
}

/// Returns `HOST:USE`, which no other client has.
pub(crate) fn default_name(used_for: impl Display) -> String {
    let mut name = format!("{}:{used_for}", mooseng_env::host::name());
    name.truncate(name.floor_char_boundary(mooseng_protocol::limits::TEXT_MAX));
    name
}

/// Makes the certificate's path absolute. The process may leave its working directory before it renews the file.
pub(crate) fn anchor_certificate(client: &mut ClientOptions) {
    if let Ok(absolute) = std::path::absolute(&client.certificate_file) {
        client.certificate_file = absolute;
    }
}
