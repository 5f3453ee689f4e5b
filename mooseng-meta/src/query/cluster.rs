//! Cluster queries: sessions, servers, settings and totals.

use mooseng_types::backup::BackupPolicy;
use mooseng_types::tuning::{BACKUP_SETTINGS, S3_OPEN_SECRETS, S3_OPEN_SECRETS_DEFAULT};
use mooseng_types::{ChunkId, FormatVersion, RequestId, SessionId, Setting, TimeNs, Topology, Tuning};

use crate::clock::LogClock;
use crate::codec::v1::row::decode;
use crate::key;
use crate::regions::Regions;
use crate::reply::Reply;
use crate::response::Response;
use crate::server::ServerRow;
use crate::session::{SessionRecord, SessionRow};
use crate::settings::{Settings, Totals};
use crate::state::MetaState;
use crate::store::StoreCache;
use crate::tables::{AccessPolicy, SessionTable};

impl SessionTable<'_> {
    /// All sessions.
    #[must_use]
    pub fn sessions(self) -> Vec<SessionRow> {
        self.tables.rows.collect(b"s", &[], usize::MAX, |key, value| {
            let SessionRecord { name, client } = decode(key, value);
            SessionRow { session: SessionId::from_raw(key::number_at(key, 1)), name, client }
        })
    }

    /// Whether the session is open.
    #[must_use]
    pub fn session_exists(self, session: SessionId) -> bool {
        self.tables.windows.contains_key(&session)
    }

    /// Returns up to `limit` of the chunks whose write leases the session holds.
    #[must_use]
    pub fn write_leases_of(self, session: SessionId, limit: usize) -> Vec<ChunkId> {
        let chunk = |key: &[u8], _: &[u8]| ChunkId::from_raw(key::number_at(key, 9));
        self.tables.rows.collect(&key::leases(session), &[], limit, chunk)
    }

    /// When the session lapsed, in steady time; `None` if it is active or has ended.
    #[must_use]
    pub fn session_lapsed_at(self, session: SessionId) -> Option<TimeNs> {
        self.tables.lapsed.get(&session).copied()
    }

    /// Whether the session is open and has not lapsed.
    #[must_use]
    pub fn session_is_active(self, session: SessionId) -> bool {
        self.session_exists(session) && self.session_lapsed_at(session).is_none()
    }

    /// Whether the session was opened and has ended permanently. A session that a later entry opens has not ended.
    #[must_use]
    pub fn session_has_ended(self, session: SessionId) -> bool {
        let next = SessionId::of_cell(self.tables.cell, self.tables.counters.next_session);
        !self.session_exists(session) && next.is_none_or(|next| session < next)
    }

    /// Returns the sequence number below which a session has acknowledged all replies, or `None` for an unknown
    /// session.
    #[must_use]
    pub fn acked_below(self, session: SessionId) -> Option<u64> {
        Some(self.tables.windows.get(&session)?.acked_below)
    }

    /// Returns a request's stored reply, unless it was acknowledged or the request was never made.
    #[must_use]
    pub fn stored_response(self, id: RequestId) -> Option<Response> {
        self.stored_reply(id).map(Response::from)
    }

    /// Like [`MetaState::stored_response`], with all stored attributes.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_reply(self, id: RequestId) -> Option<Reply> {
        if self.tables.windows.get(&id.session)?.highest < id.seq {
            return None;
        }
        let key = key::response(id.session, id.seq);
        self.tables.rows.read(&key, |value| match Reply::decode(value) {
            Ok(response) => response,
            Err(error) => crate::damage::stop(&key, Some(value), error),
        })
    }
}

impl MetaState {
    /// All registered chunkservers.
    #[must_use]
    pub fn servers(&self) -> Vec<ServerRow> {
        self.tables.rows.collect(b"v", &[], usize::MAX, decode)
    }

    /// Returns the locations of machines that do not report their own.
    #[must_use]
    pub fn topology(&self) -> Topology {
        self.tables.row(&key::TOPOLOGY).unwrap_or_default()
    }

    /// Returns the regions. Only the root cell has any.
    #[must_use]
    pub fn regions(&self) -> &Regions {
        &self.tables.regions
    }

    /// Returns the replicated clock.
    #[must_use]
    pub fn clock(&self) -> LogClock {
        self.tables.clock
    }

    /// Whether an object in the trash or a lapsed session waits for steady time to pass.
    #[must_use]
    pub fn has_retention(&self) -> bool {
        !self.tables.lapsed.is_empty() || !self.tables.rows.collect(b"e", &[], 1, |_, _| ()).is_empty()
    }

    /// Whether inode numbers are reserved. Reservations also expire by steady time.
    #[must_use]
    pub fn has_reservations(&self) -> bool {
        !self.tables.rows.collect(key::RESERVATIONS, &[], 1, |_, _| ()).is_empty()
    }

    /// Returns the settings fixed at bootstrap, or `None` before it.
    #[must_use]
    pub fn settings(&self) -> Option<Settings> {
        self.tables.settings
    }

    /// Returns the effective cluster settings: `defaults` with the administrator's overrides.
    #[must_use]
    pub fn tuning(&self, defaults: Tuning) -> Tuning {
        self.tables.tuning(defaults)
    }

    /// Returns the settings of scheduled backups.
    #[must_use]
    pub fn backup_policy(&self) -> BackupPolicy {
        let values = self.tables.values().0;
        let set = values.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        Setting::apply(BACKUP_SETTINGS, BackupPolicy::default(), set)
    }

    /// Returns the store's cache, if any.
    #[must_use]
    pub fn cache(&self) -> Option<&dyn StoreCache> {
        self.tables.rows.store().cache()
    }

    /// Returns the cluster's format version. No higher format is written.
    #[must_use]
    pub fn format_version(&self) -> FormatVersion {
        self.tables.format_version
    }

    /// Returns the namespace totals.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.tables.counters.totals
    }
}

impl AccessPolicy<'_> {
    /// Whether clients without the gateway key may read the S3 secrets.
    #[must_use]
    pub fn has_open_s3_secrets(self) -> bool {
        let values = self.tables.values().0;
        let set = values.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        Setting::apply(&[S3_OPEN_SECRETS], S3_OPEN_SECRETS_DEFAULT, set)
    }
}
