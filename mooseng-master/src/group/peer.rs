//! The configuration entry of a master.

use serde::Deserialize;

/// A master's number, name and address.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// Its number, from 1.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its listen address.
    pub address: String,
}
