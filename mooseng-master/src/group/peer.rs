//! The configuration entry of a master.

use serde::{Deserialize, Serialize};

/// A master's number, name and address.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// Its number, from 1.
    pub id: u64,
    /// Its name; `master-ID` if the file omits it.
    #[serde(default)]
    pub name: String,
    /// The address at which others reach it.
    pub address: String,
}
