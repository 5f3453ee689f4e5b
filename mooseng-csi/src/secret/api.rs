//! The one request that the driver sends to the Kubernetes API. Only the status of its reply matters.

use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use mooseng_protocol::tls::read_authorities;
use mooseng_protocol::transport::Socket;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

const TIMEOUT: Duration = Duration::from_secs(20);
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Applies a JSON Patch to a Secret in the namespace of the pod's service account.
pub(super) fn patch_secret(account: &Path, name: &str, patch: &str) -> Result<()> {
    let read = |file: &str| {
        let text = mooseng_env::text::read(&account.join(file), FILE_BYTES_MAX);
        text.map(|text| text.trim().to_owned()).with_context(|| format!("read the service account's {file}"))
    };
    let server = Server::of_pod()?;
    let address = &server.address;
    let namespace = read("namespace")?;
    let token = read("token")?;
    let length = patch.len();
    let request = format!(
        "PATCH /api/v1/namespaces/{namespace}/secrets/{name} HTTP/1.1\r\nHost: {address}\r\n\
         Authorization: Bearer {token}\r\nContent-Type: application/json-patch+json\r\n\
         Content-Length: {length}\r\nConnection: close\r\n\r\n{patch}"
    );
    let status =
        send(&server, &account.join("ca.crt"), &request).with_context(|| format!("call {address}"))?;
    match status.as_str() {
        "200" => Ok(()),
        "403" => bail!("the service account may not patch it: grant that, as the chart does"),
        "422" => bail!("it has changed since the kubelet updated its files"),
        other => bail!("the API server has replied with status {other:?}"),
    }
}

/// The API server.
#[derive(Debug)]
struct Server {
    /// The host name or IP address that its certificate must have.
    name: ServerName<'static>,
    /// `HOST:PORT`, with brackets around an IPv6 address.
    address: String,
}

impl Server {
    fn of_pod() -> Result<Self> {
        let variable =
            |name: &str| std::env::var(name).with_context(|| format!("read {name}, which a pod has"));
        Self::parse(&variable("KUBERNETES_SERVICE_HOST")?, &variable("KUBERNETES_SERVICE_PORT")?)
    }

    fn parse(host: &str, port: &str) -> Result<Self> {
        let name = ServerName::try_from(host.to_owned()).with_context(|| {
            format!("KUBERNETES_SERVICE_HOST is {host:?}: give a host name or an IP address")
        })?;
        let port: u16 =
            port.parse().with_context(|| format!("KUBERNETES_SERVICE_PORT is {port:?}: give a port"))?;
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        Ok(Self { name, address })
    }

    /// Connects to the first of its addresses that accepts.
    fn connect(&self) -> io::Result<Socket> {
        let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for candidate in mooseng_env::host::resolve(&self.address)? {
            match Socket::connect(candidate, TIMEOUT) {
                Ok(socket) => return Ok(socket),
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

/// Returns the three digits of the reply's status.
fn send(server: &Server, authorities: &Path, request: &str) -> Result<String> {
    let tls = ClientConnection::new(client_config(authorities)?, server.name.clone())?;
    let socket = server.connect()?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    let mut stream = StreamOwned::new(tls, &socket);
    let mut start = [0; "HTTP/1.1 200".len()];
    stream.write_all(request.as_bytes())?;
    stream.flush()?;
    stream.read_exact(&mut start)?;
    Ok(String::from_utf8_lossy(&start["HTTP/1.1 ".len()..]).into_owned())
}

fn client_config(authorities: &Path) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    for authority in &read_authorities(authorities)? {
        roots.add(CertificateDer::from(&authority[..]))?;
    }
    #[expect(deprecated, reason = "it lacks post-quantum key exchange, like the cluster's own connections")]
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    Ok(Arc::new(
        builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_has_a_name_or_an_address_of_either_family() {
        for (host, address) in [
            ("api.example.test", "api.example.test:443"),
            ("api.example.test.", "api.example.test.:443"),
            ("192.0.2.1", "192.0.2.1:443"),
            ("2001:db8::1", "[2001:db8::1]:443"),
        ] {
            assert_eq!(Server::parse(host, "443").unwrap().address, address);
        }
        for (host, port) in [("", "443"), ("a\r\nb", "443"), ("api:443", "443"), ("api", "https")] {
            assert!(Server::parse(host, port).is_err(), "{host:?} {port:?}");
        }
    }
}
