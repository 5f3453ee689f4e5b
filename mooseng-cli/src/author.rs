//! The client and the user behind a change, as the commands show them.

use std::collections::BTreeMap;

use mooseng_protocol::schema;
use serde::Serialize;

use crate::{accounts, output};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub(crate) struct Author {
    /// The name of its session, or an administrator's credential and address.
    pub(crate) client: Option<String>,
    pub(crate) uid: Option<u32>,
}

impl From<Option<schema::Author>> for Author {
    fn from(author: Option<schema::Author>) -> Self {
        let schema::Author { client, user } = author.unwrap_or_default();
        Self { client: Some(client).filter(|name| !name.is_empty()), uid: user }
    }
}

impl Author {
    /// Formats the client, or a dash if it is unknown.
    pub(crate) fn shown_client(&self) -> String {
        output::or_dash(self.client.as_deref().map(output::name))
    }
}

/// Caches the names that users have on this machine, by uid.
#[derive(Debug, Default)]
pub(crate) struct UserNames(BTreeMap<u32, String>);

impl UserNames {
    /// Each lookup starts a process, so further users are shown by number.
    const NAMED_MAX: usize = 1024;

    /// Formats a user by name if it has one, and an unknown one as a dash.
    pub(crate) fn show(&mut self, uid: Option<u32>) -> String {
        if let Some(uid) = uid
            && !self.0.contains_key(&uid)
            && self.0.len() < Self::NAMED_MAX
        {
            let name = accounts::find("passwd", &uid.to_string()).map(|fields| output::name(&fields[0]));
            self.0.insert(uid, name.unwrap_or_else(|| uid.to_string()));
        }
        uid.and_then(|uid| self.0.get(&uid).cloned()).unwrap_or_else(|| output::or_dash(uid))
    }
}
