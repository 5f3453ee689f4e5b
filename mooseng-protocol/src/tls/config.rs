//! The `rustls` configurations: TLS 1.3 only, with MooseNG's verifiers and session resumption.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_types::TimeNs;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::kx_group::X25519;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, ConfigBuilder, ConfigSide, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme, WantsVerifier, WantsVersions,
};

use super::key::NodeKey;
use super::provider::{has_aes_instructions, provider};
use super::refusal::Refusal;
use super::trust::Trust;
use super::x509::{Draft, Party, Profile};
use crate::net::{ALPN_FRAMES, ALPN_GRPC};
use crate::role::Role;

/// The session tickets that a caller keeps; `rustls` counts 8 for each server.
const TICKETS_MAX: usize = 2048;
/// 9999-12-31, which RFC 5280 reserves for "no expiry".
const NO_EXPIRY_S: i64 = 253_402_300_799;

/// A configuration that accepts any server. The caller must authenticate the server by other means, and bind that to
/// the TLS exporter.
#[must_use]
pub fn unverified_client_config() -> Arc<ClientConfig> {
    client(Trust::default(), Role::Master, None, ALPN_FRAMES)
}

pub(super) fn certified(key: &NodeKey, chain: &[Bytes]) -> Arc<CertifiedKey> {
    Arc::new(CertifiedKey::new(chain.iter().map(|der| der.to_vec().into()).collect(), key.signer()))
}

pub(super) fn client(
    trust: Trust,
    server: Role,
    own: Option<Arc<CertifiedKey>>,
    alpn: &[u8],
) -> Arc<ClientConfig> {
    // Only X25519 is offered. A server would choose P-384 whenever that is offered, which takes most of a handshake's
    // time, and is stronger than the nodes' keys.
    let provider = CryptoProvider { kx_groups: vec![X25519], ..CryptoProvider::clone(&provider()) };
    let builder = tls13(ClientConfig::builder_with_provider(Arc::new(provider)))
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier { trust, server }));
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    config.enable_sni = false;
    config.resumption = Resumption::in_memory_sessions(TICKETS_MAX);
    Arc::new(config)
}

/// Without a chain, the server presents a self-signed certificate.
pub(super) fn server(trust: Trust, key: &NodeKey, chain: &[Bytes]) -> Arc<ServerConfig> {
    let own = if chain.is_empty() { self_signed(key) } else { Some(certified(key, chain)) };
    let mut config = tls13(ServerConfig::builder_with_provider(provider()))
        .with_client_cert_verifier(Arc::new(ClientVerifier(trust)))
        .with_cert_resolver(Arc::new(OwnCertificate(own)));
    config.alpn_protocols = vec![ALPN_FRAMES.to_vec(), ALPN_GRPC.to_vec()];
    // ChaCha20 is chosen if either side lacks AES instructions.
    config.ignore_client_order = !has_aes_instructions();
    // Each configuration has its own ticket key, so no session outlives a certificate or a policy.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    // Without a ticketer, sessions are not resumed, and every connection makes a full handshake.
    if let Ok(ticketer) = ring::Ticketer::new() {
        config.ticketer = ticketer;
    }
    Arc::new(config)
}

fn self_signed(key: &NodeKey) -> Option<Arc<CertifiedKey>> {
    let party = Party::new("MooseNG", "not enrolled", key.public()).ok()?;
    let profile = Profile::Unenrolled;
    let draft = Draft { subject: &party, issuer: &party, not_before_s: 0, not_after_s: NO_EXPIRY_S, profile };
    Some(certified(key, &[draft.sign(key).ok()?]))
}

fn tls13<Side: ConfigSide>(
    builder: ConfigBuilder<Side, WantsVersions>,
) -> ConfigBuilder<Side, WantsVerifier> {
    match builder.with_protocol_versions(&[&rustls::version::TLS13]) {
        Ok(builder) => builder,
        Err(error) => unreachable!("the provider has TLS 1.3 cipher suites: {error}"),
    }
}

#[derive(Debug)]
struct OwnCertificate(Option<Arc<CertifiedKey>>);

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.clone()
    }
}

fn whole<'a>(leaf: &'a CertificateDer<'_>, rest: &'a [CertificateDer<'_>]) -> Vec<CertificateDer<'a>> {
    std::iter::once(leaf).chain(rest).map(|der| der[..].into()).collect()
}

fn time(now: UnixTime) -> TimeNs {
    TimeNs::from_timespec(i64::try_from(now.as_secs()).unwrap_or(i64::MAX), 0)
}

/// The methods that both verifier traits share. They check that the peer holds the key of its certificate.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

#[derive(Debug)]
struct ServerVerifier {
    trust: Trust,
    server: Role,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trust.server(&whole(leaf, rest), self.server, time(now)).map_err(Refusal::into_tls)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

#[derive(Debug)]
struct ClientVerifier(Trust);

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.client(&whole(leaf, rest), time(now)).map_err(Refusal::into_tls)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, HandshakeKind, NamedGroup, ServerConnection};

    use super::*;

    /// Returns the key exchange that a server chooses for a caller's first message.
    fn chosen_for(caller: Arc<ClientConfig>) -> NamedGroup {
        let mut hello = Vec::new();
        ClientConnection::new(caller, "a".try_into().unwrap()).unwrap().write_tls(&mut hello).unwrap();
        let config = server(Trust::default(), &NodeKey::generate().unwrap(), &[]);
        let mut server = ServerConnection::new(config).unwrap();
        server.read_tls(&mut &hello[..]).unwrap();
        server.process_new_packets().unwrap();
        assert_eq!(server.handshake_kind(), Some(HandshakeKind::Full), "it needs another round trip");
        server.negotiated_key_exchange_group().unwrap().name()
    }

    #[test]
    fn nodes_use_x25519_and_accept_the_choice_of_earlier_releases() {
        assert_eq!(chosen_for(unverified_client_config()), NamedGroup::X25519);
        let earlier = tls13(ClientConfig::builder_with_provider(provider()))
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        assert_eq!(chosen_for(Arc::new(earlier)), NamedGroup::secp384r1);
    }
}
