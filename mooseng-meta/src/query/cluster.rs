//! Questions about the cluster: sessions, servers, settings, sums.

use mooseng_types::{Level, RequestId, SessionId, TimeNs, Topology, Tuning};

use crate::key;
use crate::response::Response;
use crate::server::ServerRow;
use crate::session::{SessionRecord, SessionRow};
use crate::settings::{Settings, Totals};
use crate::state::MetaState;
use crate::store::StoreCache;
use crate::tables::decode;

impl MetaState {
    /// All sessions.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionRow> {
        self.tables.rows.collect(b"s", &[], usize::MAX, |key, value| {
            let SessionRecord { name, client } = decode(key, value);
            SessionRow { session: SessionId::from_raw(key::number_at(key, 1)), name, client }
        })
    }

    /// The session is open.
    #[must_use]
    pub fn session_exists(&self, session: SessionId) -> bool {
        self.tables.windows.contains_key(&session)
    }

    /// When the session lapsed; `None` if it is active or has ended.
    #[must_use]
    pub fn session_lapsed_at(&self, session: SessionId) -> Option<TimeNs> {
        self.tables.lapsed.get(&session).copied()
    }

    /// Whether the session is open and has not lapsed.
    #[must_use]
    pub fn session_is_active(&self, session: SessionId) -> bool {
        self.session_exists(session) && self.session_lapsed_at(session).is_none()
    }

    /// The session was open, and never will be again. One that a later entry opens has not ended.
    #[must_use]
    pub fn session_has_ended(&self, session: SessionId) -> bool {
        let next = SessionId::of_cell(self.tables.cell, self.tables.counters.next_session);
        !self.session_exists(session) && next.is_none_or(|next| session < next)
    }

    /// Below which number a session has acknowledged all answers; `None` if there is no such session.
    #[must_use]
    pub fn acked_below(&self, session: SessionId) -> Option<u64> {
        Some(self.tables.windows.get(&session)?.acked_below)
    }

    /// All chunkservers that ever registered.
    #[must_use]
    pub fn servers(&self) -> Vec<ServerRow> {
        self.tables.rows.collect(b"v", &[], usize::MAX, decode)
    }

    /// Where machines stand that do not say it themselves.
    #[must_use]
    pub fn topology(&self) -> Topology {
        self.tables.row(&key::TOPOLOGY).unwrap_or_default()
    }

    /// What was settled when the cluster was made; `None` before.
    #[must_use]
    pub fn settings(&self) -> Option<Settings> {
        self.tables.settings
    }

    /// What holds for the whole cluster now, where an administrator has set something and where not.
    #[must_use]
    pub fn tuning(&self, defaults: Tuning) -> Tuning {
        let values = self.tables.values().0;
        defaults.with(values.iter().map(|(name, value)| (name.as_str(), value.as_str())))
    }

    /// The cache before the store, if there is one.
    #[must_use]
    pub fn cache(&self) -> Option<&dyn StoreCache> {
        self.tables.rows.store().cache()
    }

    /// The cluster's level: no format of a higher one is written.
    #[must_use]
    pub fn level(&self) -> Level {
        self.tables.level
    }

    /// Sums over the namespace.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.tables.counters.totals
    }

    /// The answer that a request was given, unless it is acknowledged or was never asked.
    #[must_use]
    pub fn stored_response(&self, id: RequestId) -> Option<Response> {
        if self.tables.windows.get(&id.session)?.highest < id.seq {
            return None;
        }
        let key = key::response(id.session, id.seq);
        self.tables.rows.read(&key, |value| match Response::decode(value) {
            Ok(response) => response,
            Err(error) => panic!("metadata row {} is damaged: {error}", key.escape_ascii()),
        })
    }
}
