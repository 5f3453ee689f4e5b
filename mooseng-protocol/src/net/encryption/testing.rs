//! TLS configurations and connected sockets for tests.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig, SignatureScheme};

use super::ALPN_FRAMES;
use crate::net::Socket;

pub(super) const LIMIT: Duration = Duration::from_secs(30);

/// Two configurations that share one self-signed certificate and trust only it.
pub(super) struct Configs {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) certificate: CertificateDer<'static>,
}

impl Configs {
    pub(super) fn new() -> Self {
        Self::with(provider())
    }

    pub(super) fn with(provider: CryptoProvider) -> Self {
        let provider = Arc::new(provider);
        let generated = rcgen::generate_simple_self_signed(["test".to_owned()]).unwrap();
        let certificate = generated.cert.der().clone();
        let key = || PrivateKeyDer::Pkcs8(generated.signing_key.serialize_der().into());
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        let roots = Arc::new(roots);
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone());
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyName(servers.build().unwrap())))
            .with_client_auth_cert(vec![certificate.clone()], key());
        let server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(clients.build().unwrap())
            .with_single_cert(vec![certificate.clone()], key());
        Self { client: Arc::new(client.unwrap()), server: Arc::new(server.unwrap()), certificate }
    }

    /// Starts TLS on both sockets. Sessions resume per `peer`.
    pub(super) fn start(&self, (caller, acceptor): &(Socket, Socket), peer: SocketAddr) {
        caller.start_tls(&self.client, peer, ALPN_FRAMES).unwrap();
        acceptor.accept_tls(&self.server).unwrap();
    }

    /// Returns an encrypted caller and acceptor.
    pub(super) fn pair(&self) -> (Socket, Socket) {
        let pair = bare_pair();
        self.start(&pair, pair.0.peer_address().unwrap());
        handshake(&pair).into_iter().for_each(Result::unwrap);
        pair
    }
}

/// Runs the handshakes of both sockets.
pub(super) fn handshake((caller, acceptor): &(Socket, Socket)) -> [std::io::Result<()>; 2] {
    let run = |socket: &Socket| socket.handshake_while(LIMIT, LIMIT, &mut || true);
    std::thread::scope(|scope| {
        let accepting = scope.spawn(|| run(acceptor));
        [run(caller), accepting.join().unwrap()]
    })
}

#[expect(deprecated, reason = "it lacks post-quantum key exchange, like the product")]
pub(super) fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

pub(super) fn bare_pair() -> (Socket, Socket) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let caller = Socket::connect(listener.local_addr().unwrap(), LIMIT).unwrap();
    let acceptor = Socket::accepted(listener.accept().unwrap().0);
    for socket in [&caller, &acceptor] {
        socket.set_nodelay().unwrap();
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        socket.set_write_timeout(Some(LIMIT)).unwrap();
    }
    (caller, acceptor)
}

/// Verifies servers under a fixed name.
#[derive(Debug)]
struct AnyName(Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.verify_server_cert(own, issuers, &"test".try_into().unwrap(), ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
