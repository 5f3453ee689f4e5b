//! Rate limits, as commands show them.

use std::collections::BTreeMap;

use mooseng_protocol::schema;
use serde::Serialize;

use super::Masters;
use crate::output;

/// The total that the clients of a name, a host, an address or an export may use. `None` is no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct RateLimit {
    pub(crate) client: Option<String>,
    pub(crate) export: Option<String>,
    pub(crate) read_bytes_per_s: Option<u64>,
    pub(crate) written_bytes_per_s: Option<u64>,
    pub(crate) requests_per_s: Option<u64>,
}

/// What its limits mean for a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LimitState {
    #[default]
    Unlimited,
    /// It uses less than they allow.
    Limited,
    /// One of them is slowing it down.
    Throttled,
    /// It is of an earlier release.
    Ignored,
}

/// A connected client to which limits apply.
#[derive(Debug)]
pub(crate) struct LimitedClient {
    pub(crate) name: String,
    pub(crate) state: LimitState,
    pub(crate) limits: Vec<RateLimit>,
}

#[derive(Debug, Default)]
pub(crate) struct RateLimits {
    pub(crate) limits: Vec<RateLimit>,
    /// By their sessions in the root cell.
    pub(crate) clients: BTreeMap<u64, LimitedClient>,
}

pub(crate) fn list(masters: &Masters) -> anyhow::Result<RateLimits> {
    let reply = super::call_recent(masters, &schema::ListRateLimitsRequest {})?;
    let limits: Vec<RateLimit> = reply.limits.into_iter().map(RateLimit::from).collect();
    let mut clients = BTreeMap::new();
    for client in reply.clients {
        let state = LimitState::of(&client);
        let applied = client.limits.iter().filter_map(|index| limits.get(*index as usize).cloned()).collect();
        clients.insert(client.session, LimitedClient { name: client.name, state, limits: applied });
    }
    Ok(RateLimits { limits, clients })
}

impl From<schema::RateLimit> for RateLimit {
    fn from(limit: schema::RateLimit) -> Self {
        let name = |name: String| Some(name).filter(|name| !name.is_empty());
        let rate = |rate: u64| Some(rate).filter(|rate| *rate > 0);
        Self {
            client: name(limit.client),
            export: name(limit.export),
            read_bytes_per_s: rate(limit.read_bytes_per_s),
            written_bytes_per_s: rate(limit.written_bytes_per_s),
            requests_per_s: rate(limit.requests_per_s),
        }
    }
}

impl RateLimit {
    /// Returns `client NAME` or `export NAME`.
    pub(crate) fn subject(&self) -> String {
        match &self.export {
            Some(export) => format!("export {}", output::name(export)),
            None => format!("client {}", output::name(self.client.as_deref().unwrap_or_default())),
        }
    }

    pub(crate) fn has_subject_of(&self, other: &Self) -> bool {
        self.client == other.client && self.export == other.export
    }
}

impl LimitState {
    fn of(client: &schema::LimitedClient) -> Self {
        if client.ignores_limits {
            Self::Ignored
        } else if client.is_throttled {
            Self::Throttled
        } else {
            Self::Limited
        }
    }

    /// Returns the word for a table.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Unlimited => "-",
            Self::Limited => "limited",
            Self::Throttled => "throttled",
            Self::Ignored => "ignored",
        }
    }
}
