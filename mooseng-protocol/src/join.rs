//! The join exchange, in which a machine that has only a token obtains its keys (docs/formats/join.md).
//!
//! ```text
//! machine                                              leader
//!   JoinClusterRequest (offer, mac, signature)   ──────►
//!                                         ◄──────   JoinReply (exchange key, sealed grant)
//! ```
//!
//! The MAC proves that the machine has the token. The signature proves that it has the node key in the offer, by which
//! the leader tells a retry from a second use. The grant is encrypted under a key that takes both the token's secret and
//! an ephemeral X25519 exchange to compute: decrypting it authenticates the leader, and a token that leaks later does
//! not reveal a recorded grant.
//!
//! [`Applicant`] is the machine's side and [`Issuer`] the leader's. Neither does any I/O, except to draw random keys.

#[cfg(test)]
mod tests;
mod token;

use bytes::Bytes;
use hmac::{Hmac, Mac as _};
use prost::Message as _;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::agreement::{self, EphemeralPrivateKey, X25519};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::SystemRandom;
use ring::signature::{self, ED25519, Ed25519KeyPair, KeyPair as _};
use sha2::Sha256;
use zeroize::Zeroizing;

pub use self::token::{JoinToken, ParseTokenError, Roles, TOKEN_PREFIX};

use crate::pb;
use crate::principal::{Keyring, Role, finish, hmac};
use crate::status::CallError;
use crate::token::TokenKey;

const OFFER_LABEL: &[u8; 8] = b"MNG1offr";
const GRANT_LABEL: &[u8; 8] = b"MNG1grnt";

/// A machine that has sent, or will send, one request.
#[derive(Debug)]
pub struct Applicant {
    token: JoinToken,
    exchange_key: EphemeralPrivateKey,
    request: pb::JoinClusterRequest,
}

impl Applicant {
    /// Prepares a request for the roles `wanted`. `node_seed` is random, and the same for every retry.
    pub fn new(
        token: &JoinToken,
        wanted: Roles,
        host: &str,
        node_seed: &[u8; 32],
    ) -> Result<Self, CallError> {
        let node_key = Ed25519KeyPair::from_seed_unchecked(node_seed).map_err(|_| key_failure())?;
        let (exchange_key, public) = new_exchange_key()?;
        let offer = pb::JoinOffer {
            token: token.id,
            allowed: token.roles.bits().into(),
            wanted: wanted.bits().into(),
            host: host.to_owned(),
            node_key: Bytes::copy_from_slice(node_key.public_key().as_ref()),
            exchange_key: public,
        };
        let offer = offer.encode_to_vec();
        let request = pb::JoinClusterRequest {
            mac: Bytes::copy_from_slice(&finish(offer_mac(token, &offer))),
            signature: Bytes::copy_from_slice(node_key.sign(&signed(&offer)).as_ref()),
            offer: offer.into(),
        };
        Ok(Self { token: token.clone(), exchange_key, request })
    }

    /// Returns the request to send.
    #[must_use]
    pub fn request(&self) -> &pb::JoinClusterRequest {
        &self.request
    }

    /// Decrypts the reply, which proves that its sender belongs to the cluster that issued the token.
    pub fn open(self, reply: &pb::JoinReply) -> Result<pb::JoinGrant, CallError> {
        let unproven = || reject("the peer has not proved that it issued this token: correct its address");
        let transcript = [&self.request.offer[..], &reply.exchange_key[..]];
        let key = grant_key(&self.token, self.exchange_key, &reply.exchange_key, transcript);
        let mut sealed = Zeroizing::new(reply.sealed.to_vec());
        let plain = key.ok_or_else(unproven)?.open_in_place(only_nonce(), Aad::empty(), &mut sealed);
        pb::JoinGrant::decode(&*plain.map_err(|_| unproven())?).map_err(|_| reject("the grant is malformed"))
    }
}

/// A request whose sender has proved that it holds a token of this cluster, and its node key.
#[derive(Debug)]
pub struct Application {
    /// The token. Whether it is still valid is a matter of the cluster's state.
    pub token: JoinToken,
    /// The roles that the machine takes. The token allows all of them.
    pub wanted: Roles,
    /// The machine's self-reported host name.
    pub host: String,
    /// The machine's public key.
    pub node_key: [u8; 32],
    exchange_key: Bytes,
    offer: Bytes,
}

/// The cluster's side of the exchange.
#[derive(Debug)]
pub struct Issuer<'a> {
    cluster_key: &'a TokenKey,
    keys: Keyring,
}

impl<'a> Issuer<'a> {
    /// Creates an issuer from the cluster key.
    #[must_use]
    pub fn new(cluster_key: &'a TokenKey) -> Self {
        Self { cluster_key, keys: Keyring::derive(cluster_key.bytes()) }
    }

    /// Authenticates a request. The signature, which costs most, is checked only for a holder of the token.
    pub fn verify(&self, request: &pb::JoinClusterRequest) -> Result<Application, CallError> {
        let malformed = || reject("the join request is malformed");
        let offer = pb::JoinOffer::decode(request.offer.clone()).map_err(|_| malformed())?;
        let allowed = Roles::from_bits(offer.allowed).ok_or_else(malformed)?;
        let wanted = Roles::from_bits(offer.wanted).ok_or_else(malformed)?;
        let token = JoinToken::derive(self.keys.of(Role::Admin), offer.token, allowed, Vec::new());
        offer_mac(&token, &request.offer).verify_slice(&request.mac).map_err(|_| {
            reject("this cluster did not issue the token: create one with `mooseng cluster token`")
        })?;
        let node_key = <[u8; 32]>::try_from(&offer.node_key[..]).map_err(|_| malformed())?;
        signature::UnparsedPublicKey::new(&ED25519, node_key)
            .verify(&signed(&request.offer), &request.signature)
            .map_err(|_| malformed())?;
        if !allowed.includes(wanted) {
            return Err(reject(&format!("the token allows only the roles {allowed}, not {wanted}")));
        }
        let (host, exchange_key) = (offer.host, offer.exchange_key);
        Ok(Application { token, wanted, host, node_key, exchange_key, offer: request.offer.clone() })
    }

    /// Adds the keys of the applicant's roles to `grant`, and encrypts it.
    pub fn seal(&self, application: &Application, grant: pb::JoinGrant) -> Result<pb::JoinReply, CallError> {
        let cluster_key = application.wanted.needs_cluster_key().then(|| self.cluster_key.bytes());
        let grant = pb::JoinGrant {
            cluster_key: cluster_key.map(|key| Bytes::copy_from_slice(key)).unwrap_or_default(),
            client_key: Bytes::copy_from_slice(self.keys.of(Role::Client).bytes()),
            ..grant
        };
        let (private, public) = new_exchange_key()?;
        let transcript = [&application.offer[..], &public[..]];
        let key = grant_key(&application.token, private, &application.exchange_key, transcript);
        let key = key.ok_or_else(|| reject("the join request is malformed"))?;
        let mut sealed = grant.encode_to_vec();
        key.seal_in_place_append_tag(only_nonce(), Aad::empty(), &mut sealed).map_err(|_| key_failure())?;
        Ok(pb::JoinReply { exchange_key: public, sealed: sealed.into() })
    }
}

fn offer_mac(token: &JoinToken, offer: &[u8]) -> Hmac<Sha256> {
    hmac(token.secret()).chain_update(OFFER_LABEL).chain_update(offer)
}

fn signed(offer: &[u8]) -> Vec<u8> {
    [&OFFER_LABEL[..], offer].concat()
}

fn new_exchange_key() -> Result<(EphemeralPrivateKey, Bytes), CallError> {
    let private = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new()).map_err(|_| key_failure())?;
    let public = private.compute_public_key().map_err(|_| key_failure())?;
    Ok((private, Bytes::copy_from_slice(public.as_ref())))
}

/// Derives the key of a grant. Returns `None` if the peer's key is invalid.
fn grant_key(
    token: &JoinToken,
    own: EphemeralPrivateKey,
    peer: &[u8],
    [offer, leader_key]: [&[u8]; 2],
) -> Option<LessSafeKey> {
    let derive = |shared: &[u8]| {
        let secret = Salt::new(HKDF_SHA256, token.secret()).extract(shared);
        secret.expand(&[GRANT_LABEL, leader_key, offer], &CHACHA20_POLY1305).map(UnboundKey::from).ok()
    };
    let key = agreement::agree_ephemeral(own, &agreement::UnparsedPublicKey::new(&X25519, peer), derive);
    key.ok()?.map(LessSafeKey::new)
}

/// A key encrypts a single message, so a constant nonce is safe.
fn only_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

fn reject(message: &str) -> CallError {
    CallError::Rejected { message: message.into() }
}

fn key_failure() -> CallError {
    CallError::Unavailable { message: "failed to generate a key".into() }
}
