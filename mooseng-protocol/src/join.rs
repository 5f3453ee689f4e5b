//! The join exchange, in which a machine that has only a token obtains its credentials (docs/formats/join.md).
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
use prost::Message as _;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::agreement::{self, EphemeralPrivateKey, X25519};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::SystemRandom;
use ring::signature::{self, ED25519, Ed25519KeyPair, KeyPair as _};
use zeroize::Zeroizing;

pub use self::token::{JoinToken, ParseTokenError, Roles, TOKEN_PREFIX};

use crate::principal::{Keyring, Role};
use crate::sha256::Hmac;
use crate::status::CallError;
use crate::tls::Request;
use crate::token::TokenKey;
use crate::{pb, schema};

const OFFER_LABEL: &[u8; 8] = b"MNG1offr";
const GRANT_LABEL: &[u8; 8] = b"MNG1grnt";

/// The reason of the denial of a key pair that is revoked or has other rights. The machine may ask with new ones.
pub const STALE_KEY: &str = "stale_key";

/// The certificates that a machine asks for.
#[derive(Clone, Debug, Default)]
pub struct Certification {
    /// One request for each of [`Roles::ORDER`]. The keys must be the same in every retry.
    pub requests: Vec<pb::CertificateRequest>,
    /// The roles that need a certificate.
    pub roles: Option<Roles>,
    /// The machine has joined before, and needs nothing else.
    pub renews: bool,
}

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
        certification: &Certification,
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
            requests: certification.requests.clone(),
            certified: certification.roles.map_or(0, Roles::bits).into(),
            renew: certification.renews,
        };
        let offer = offer.encode_to_vec();
        let request = pb::JoinClusterRequest {
            mac: Bytes::copy_from_slice(&offer_mac(token, &offer).finish()),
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
        self.open_current(reply).map(Into::into)
    }

    /// Like [`Self::open`], with the fields of the current schema.
    #[doc(hidden)]
    pub fn open_current(self, reply: &pb::JoinReply) -> Result<schema::JoinGrant, CallError> {
        let unproven = || reject("the peer has not proved that it issued this token: correct its address");
        let transcript = [&self.request.offer[..], &reply.exchange_key[..]];
        let key = grant_key(&self.token, self.exchange_key, &reply.exchange_key, transcript);
        let mut sealed = Zeroizing::new(reply.sealed.to_vec());
        let plain = key.ok_or_else(unproven)?.open_in_place(only_nonce(), Aad::empty(), &mut sealed);
        schema::JoinGrant::decode(&*plain.map_err(|_| unproven())?)
            .map_err(|_| reject("the grant is malformed"))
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
    /// Identifies the machine: a hash of its node key and the keys to certify, or its node key if there are none. One
    /// use of a token therefore certifies one set of keys.
    pub node_key: [u8; 32],
    /// One request for each of [`Roles::ORDER`]; none from a release without certificates.
    pub requests: Vec<Request>,
    /// The machine has joined before, and gets only certificates.
    pub renews: bool,
    certified: Option<Roles>,
    exchange_key: Bytes,
    offer: Bytes,
}

impl Application {
    /// The requests to fulfil: those for wanted roles, and for the client, because every machine may mount.
    pub fn certified(&self) -> impl Iterator<Item = (Role, &Request)> {
        let is_allowed = |role| role == Role::Client || self.wanted.has(role);
        let requests = Roles::ORDER.into_iter().zip(&self.requests);
        requests
            .filter(move |(role, _)| is_allowed(*role) && self.certified.is_some_and(|set| set.has(*role)))
    }
}

/// The cluster's side of the exchange.
#[derive(Debug)]
pub struct Issuer<'a> {
    cluster_key: &'a TokenKey,
    keys: Keyring,
    /// The role from whose key the tokens' secrets derive.
    secret_role: Role,
}

impl<'a> Issuer<'a> {
    /// Creates an issuer from the cluster key. Once the admin key is revoked, its holders cannot compute tokens.
    #[must_use]
    pub fn new(cluster_key: &'a TokenKey, is_admin_key_revoked: bool) -> Self {
        let secret_role = if is_admin_key_revoked { Role::Master } else { Role::Admin };
        Self { cluster_key, keys: Keyring::derive(cluster_key.bytes()), secret_role }
    }

    /// Returns the secret of a token, for an administrator who may lack the key to compute it.
    #[must_use]
    pub fn secret(&self, id: u64, roles: Roles) -> Bytes {
        Bytes::copy_from_slice(self.token(id, roles).secret())
    }

    fn token(&self, id: u64, roles: Roles) -> JoinToken {
        JoinToken::derive(self.keys.of(self.secret_role), id, roles, Vec::new())
    }

    /// Authenticates a request. The signature, which costs most, is checked only for a holder of the token.
    pub fn verify(&self, request: &pb::JoinClusterRequest) -> Result<Application, CallError> {
        let malformed = || reject("the join request is malformed");
        let offer = pb::JoinOffer::decode(request.offer.clone()).map_err(|_| malformed())?;
        let allowed = Roles::from_bits(offer.allowed).ok_or_else(malformed)?;
        let wanted = Roles::from_bits(offer.wanted).ok_or_else(malformed)?;
        let token = self.token(offer.token, allowed);
        if !offer_mac(&token, &request.offer).matches(&request.mac) {
            return Err(reject(
                "this cluster did not issue the token: create one with `mooseng cluster token` on a master",
            ));
        }
        let node_key = <[u8; 32]>::try_from(&offer.node_key[..]).map_err(|_| malformed())?;
        signature::UnparsedPublicKey::new(&ED25519, node_key)
            .verify(&signed(&request.offer), &request.signature)
            .map_err(|_| malformed())?;
        if !allowed.includes(wanted) {
            return Err(reject(&format!("the token allows only the roles {allowed}, not {wanted}")));
        }
        if ![0, Roles::ORDER.len()].contains(&offer.requests.len()) {
            return Err(malformed());
        }
        let requests: Result<Vec<_>, _> = offer.requests.iter().map(Request::parse).collect();
        let requests = requests.map_err(|error| reject(&error.to_string()))?;
        let nodes: Vec<_> = requests.iter().map(|request| *request.node().as_bytes()).collect();
        if (1..nodes.len()).any(|at| nodes[..at].contains(&nodes[at])) {
            return Err(reject("each role needs its own key pair"));
        }
        let all_keys = crate::sha256::digest_all(&[&node_key, &nodes.concat()]);
        Ok(Application {
            token,
            wanted,
            host: offer.host,
            node_key: if requests.is_empty() { node_key } else { all_keys },
            requests,
            renews: offer.renew,
            certified: Roles::from_bits(offer.certified),
            exchange_key: offer.exchange_key,
            offer: request.offer.clone(),
        })
    }

    /// Adds the keys of the applicant's roles to `grant`, and encrypts it. With a policy in the grant, certificates
    /// replace the shared keys, except on a master.
    pub fn seal(&self, application: &Application, grant: pb::JoinGrant) -> Result<pb::JoinReply, CallError> {
        self.seal_current(application, grant.into())
    }

    /// Like [`Self::seal`], with the fields of the current schema.
    #[doc(hidden)]
    pub fn seal_current(
        &self,
        application: &Application,
        grant: schema::JoinGrant,
    ) -> Result<pb::JoinReply, CallError> {
        let wanted = application.wanted;
        let is_certified = grant.policy.is_some();
        let gets_cluster_key = !application.renews
            && if is_certified { wanted.has(Role::Master) } else { wanted.needs_cluster_key() };
        let is_chunkserver =
            grant.certificates.iter().any(|certificate| certificate.role() == pb::Role::Chunkserver);
        let key =
            |given: bool, key: &[u8; 32]| if given { Bytes::copy_from_slice(key) } else { Bytes::new() };
        let grant = schema::JoinGrant {
            cluster_key: key(gets_cluster_key, self.cluster_key.bytes()),
            client_key: key(gets_cluster_key || !is_certified, self.keys.of(Role::Client).bytes()),
            token_key: key(is_chunkserver, self.cluster_key.derived()),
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

fn offer_mac(token: &JoinToken, offer: &[u8]) -> Hmac {
    Hmac::new(token.secret()).chain_update(OFFER_LABEL).chain_update(offer)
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
