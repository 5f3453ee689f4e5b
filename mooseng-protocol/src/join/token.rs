//! The join token as a person copies it: `mng1-ID-SECRET@MASTER,MASTER`.

use std::fmt;

use mooseng_types::address::{self, MASTER_PORT};
use zeroize::Zeroizing;

use crate::pb;
use crate::principal::{PrincipalKey, Role};

/// The start of every token.
pub const TOKEN_PREFIX: &str = "mng1-";

const SECRET_LABEL: &[u8; 8] = b"MNG1join";
/// The hexadecimal digits of the roles, the secret and the checksum.
const SECRET_DIGITS: usize = 2 + 32 + 4;

/// A non-empty set of the roles that a machine can take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Roles(u8);

impl Roles {
    /// The roles, in the order of their bits.
    pub const ORDER: [Role; 3] = [Role::Master, Role::Chunkserver, Role::Client];
    /// Master, chunkserver and client.
    pub const ALL: Self = Self(7);

    /// Returns `None` if there is no role, or if one is the administrator's.
    pub fn of(roles: impl IntoIterator<Item = Role>) -> Option<Self> {
        let mut bits = 0_u32;
        for role in roles {
            let bit = Self::ORDER.iter().position(|other| *other == role)?;
            bits |= 1 << bit;
        }
        Self::from_bits(bits)
    }

    /// Converts the roles of a message; `None` unless they form a valid set.
    #[must_use]
    pub fn from_wire(roles: &[i32]) -> Option<Self> {
        let role = |raw: &i32| Role::from_wire(pb::Role::try_from(*raw).ok()?);
        Self::of(roles.iter().map(role).collect::<Option<Vec<_>>>()?)
    }

    /// Converts the roles for a message.
    #[must_use]
    pub fn to_wire(self) -> Vec<i32> {
        self.iter().map(|role| pb::Role::from(role).into()).collect()
    }

    /// Decodes [`Roles::bits`].
    #[must_use]
    pub fn from_bits(bits: u32) -> Option<Self> {
        (1..=u32::from(Self::ALL.0)).contains(&bits).then_some(Self(bits as u8))
    }

    /// Returns 1 for a master, plus 2 for a chunkserver, plus 4 for a client.
    #[must_use]
    pub fn bits(self) -> u8 {
        self.0
    }

    /// Returns the roles, the master first.
    pub fn iter(self) -> impl Iterator<Item = Role> {
        Self::ORDER
            .into_iter()
            .enumerate()
            .filter(move |(bit, _)| self.0 >> bit & 1 == 1)
            .map(|(_, role)| role)
    }

    /// Whether the set has this role.
    #[must_use]
    pub fn has(self, role: Role) -> bool {
        self.iter().any(|other| other == role)
    }

    /// Whether the set has all roles of `other`.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }

    /// Whether one of the roles runs a daemon, which needs the cluster key unless it gets a certificate.
    #[must_use]
    pub fn needs_cluster_key(self) -> bool {
        self.has(Role::Master) || self.has(Role::Chunkserver)
    }
}

impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(Role::name).collect::<Vec<_>>().join(","))
    }
}

/// A join token with its secret.
#[derive(Clone)]
pub struct JoinToken {
    /// The public id.
    pub id: u64,
    /// The roles that it allows.
    pub roles: Roles,
    /// The masters when it was created.
    pub masters: Vec<String>,
    secret: Zeroizing<[u8; 16]>,
}

/// A text that is not a join token. The error does not quote it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParseTokenError {
    /// It lacks the prefix.
    #[error(
        "this is not a join token, which begins with {TOKEN_PREFIX}: create one with `mooseng cluster token` on a master"
    )]
    Prefix,
    /// It is truncated, or its checksum is wrong.
    #[error("the token is incomplete or mistyped: copy it again")]
    Damaged,
}

impl JoinToken {
    /// Computes the token with this id. The secret depends on the roles, so a holder cannot add one.
    #[must_use]
    pub fn derive(admin_key: &PrincipalKey, id: u64, roles: Roles, masters: Vec<String>) -> Self {
        let mac = admin_key.mac().chain_update(SECRET_LABEL).chain_update(id.to_be_bytes());
        let full = Zeroizing::new(mac.chain_update([roles.0]).finish());
        Self { id, roles, masters, secret: Zeroizing::new(std::array::from_fn(|at| full[at])) }
    }

    /// The token with a secret that the leader has computed; `None` unless that has 16 bytes.
    #[must_use]
    pub fn with_secret(secret: &[u8], id: u64, roles: Roles, masters: Vec<String>) -> Option<Self> {
        Some(Self { id, roles, masters, secret: Zeroizing::new(secret.try_into().ok()?) })
    }

    /// Parses [`JoinToken::text`]. Letter case, whitespace and line breaks do not matter.
    pub fn parse(text: &str) -> Result<Self, ParseTokenError> {
        let text = Zeroizing::new(text.split_whitespace().collect::<String>().to_ascii_lowercase());
        let rest = text.strip_prefix(TOKEN_PREFIX).ok_or(ParseTokenError::Prefix)?;
        Self::parse_fields(rest).ok_or(ParseTokenError::Damaged)
    }

    fn parse_fields(text: &str) -> Option<Self> {
        let (id, rest) = text.split_once('-')?;
        let (digits, masters) = rest.split_once('@')?;
        if digits.len() != SECRET_DIGITS || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        // `digits` has 2 digits for the roles, 32 for the secret and 4 for the checksum.
        let token = Self {
            id: u64::from_str_radix(id, 16).ok()?,
            roles: Roles::from_bits(u32::from_str_radix(&digits[..2], 16).ok()?)?,
            masters: address::parse_list(&[masters], MASTER_PORT).ok().filter(|list| !list.is_empty())?,
            secret: Zeroizing::new(u128::from_str_radix(&digits[2..34], 16).ok()?.to_be_bytes()),
        };
        (u16::from_str_radix(&digits[34..], 16).ok()? == token.checksum()).then_some(token)
    }

    /// Returns the text to copy. It contains the secret.
    #[must_use]
    pub fn text(&self) -> String {
        let id = self.id;
        let roles = self.roles.0;
        let secret = u128::from_be_bytes(*self.secret);
        let masters = self.masters.join(",");
        format!("{TOKEN_PREFIX}{id:016x}-{roles:02x}{secret:032x}{:04x}@{masters}", self.checksum())
    }

    /// Detects typing errors. The addresses are not covered, so that they can be edited.
    fn checksum(&self) -> u16 {
        crc32c::crc32c(&[&self.id.to_be_bytes()[..], &[self.roles.0], &self.secret[..]].concat()) as u16
    }

    pub(super) fn secret(&self) -> &[u8] {
        &self.secret[..]
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({:016x}, ..)", self.id)
    }
}
