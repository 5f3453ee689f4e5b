//! Checks and canonical forms for the keys that several configuration files have.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;

use mooseng_types::ClusterId;
use mooseng_types::address::{self, Address, MASTER_PORT};

use super::ConfigError;
use crate::host;

/// Parses the address under `key`, and replaces `text` with its canonical form.
pub fn address(key: &'static str, text: &mut String, default_port: u16) -> Result<Address, ConfigError> {
    let parsed =
        Address::parse(text, default_port).map_err(|error| ConfigError::value(key, error.to_string()))?;
    *text = parsed.to_string();
    Ok(parsed)
}

/// Returns the canonical form of the key `masters`.
pub fn masters(list: &[String]) -> Result<Vec<String>, ConfigError> {
    address::parse_list(list, MASTER_PORT).map_err(|error| ConfigError::value("masters", error.to_string()))
}

/// Returns the canonical form of a cluster id, which may be written as a UUID. An invalid one is returned trimmed.
#[must_use]
pub fn cluster_id(text: &str) -> String {
    let text = text.trim();
    match ClusterId::parse(&text.replace('-', "")) {
        Some(id) => id.to_string(),
        None => text.to_owned(),
    }
}

/// Looks up `host:port`, and returns the address to listen on.
pub fn listen_address(address: &str) -> io::Result<SocketAddr> {
    let socket = host::resolve(address)?[0];
    // Debian maps a machine's own name to 127.0.1.1.
    if socket.ip().is_loopback() && Address::parse(address, 0).is_ok_and(|written| !written.is_loopback()) {
        super::warn(&format!(
            "{address} is {} here, which other machines cannot reach: correct /etc/hosts, or listen on 0.0.0.0 or [::]",
            socket.ip()
        ));
    }
    Ok(socket)
}

/// Checks the key `advertise`, which has the port of `listen` by default, and replaces it with its canonical form.
pub fn advertise(text: &mut String, listen: &Address) -> Result<Address, ConfigError> {
    let parsed = address("advertise", text, listen.port())?;
    if parsed.is_wildcard() || parsed.port() == 0 {
        return Err(ConfigError::value(
            "advertise",
            format!("others cannot connect to {parsed}: give this machine's address"),
        ));
    }
    Ok(parsed)
}

/// Warns if a server is announced to other machines, but listens only on loopback. Only a proxy makes that work.
pub fn warn_if_unreachable(listen: &str, advertised: &str) {
    let is_loopback = |text| Address::parse(text, 0).is_ok_and(|address| address.is_loopback());
    if is_loopback(listen) && !advertised.is_empty() && !is_loopback(advertised) {
        super::warn(&format!("listen: {listen} is a loopback address, but others connect to {advertised}"));
    }
}

/// Checks that the address under `key` belongs to this machine. Its port may be in use, by the running daemon.
pub fn check_local(key: &'static str, address: &str) -> Result<(), ConfigError> {
    let mut socket = listen_address(address)
        .map_err(|error| ConfigError::value(key, format!("{address}: {error}: correct the host name")))?;
    // Binding any free port shows whether the machine has the IP address.
    socket.set_port(0);
    match UdpSocket::bind(socket) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            let problem =
                format!("{} is not an address of this machine; `ip address` lists them", socket.ip());
            Err(ConfigError::value(key, problem))
        }
        _ => Ok(()),
    }
}

/// Warns of each address under `key` that cannot be looked up. A daemon starts nevertheless, and keeps trying.
pub fn warn_of_unknown_hosts<'a>(key: &str, addresses: impl IntoIterator<Item = &'a String>) {
    for address in addresses {
        if let Err(error) = host::resolve(address) {
            super::warn(&format!("{key}: {address}: {error}"));
        }
    }
}

/// Checks that the path under `key` is a directory, or could be created as one.
pub fn check_directory(key: &'static str, path: &Path) -> Result<(), ConfigError> {
    if path.as_os_str().is_empty() {
        return Err(ConfigError::value(key, "give a directory"));
    }
    // The path itself or its nearest existing ancestor must be a directory.
    match path.ancestors().find_map(|path| Some((path, path.metadata().ok()?))) {
        Some((file, found)) if !found.is_dir() => {
            Err(ConfigError::value(key, format!("{} is not a directory", file.display())))
        }
        _ => Ok(()),
    }
}
