//! Starts a client's session, which an earlier process of its mount may have used.

use mooseng_protocol::pb;
use mooseng_types::FsError;

use super::MasterClient;
use crate::common::ledger::{Ledger, Record, Risks};
use crate::pure::cache::MetaCache;
use crate::pure::rpc::Kind;
use crate::{ClientError, Result};

fn is_unsupported(error: &ClientError) -> bool {
    matches!(error, ClientError::Rejected { .. } | ClientError::Refused(FsError::NotSupported))
}

impl MasterClient {
    pub(crate) fn ledger(&self) -> &Ledger {
        &self.identity.ledger
    }

    pub(super) fn start_session(&self) -> Result<()> {
        if !self.ledger().is_inherited() {
            return self.open_session(MetaCache::FIRST_EPOCH);
        }
        // The session is opened without a read epoch (0). The first keep-alive then starts one, which ends the
        // delegations of the predecessor, the mount's earlier process.
        self.open_session(0)?;
        // After any numbered request the masters refuse those of the predecessor that are still on their way.
        let restart = |meta| pb::RestartSessionRequest { meta: Some(meta) };
        match self.numbered(Kind::Bound, "continue the session", restart) {
            Err(error) if is_unsupported(&error) => self.restart_with_earlier_format(),
            restarted => restarted.map(drop),
        }
    }

    /// Below format version 20, write leases end only with their session, so the session is replaced if the predecessor
    /// held any.
    fn restart_with_earlier_format(&self) -> Result<()> {
        let is_leased =
            |record: &Record| matches!(record, Record::AtRisk(_, risks) if risks.has_any(Risks::LEASED));
        if self.ledger().inherited(Some(self.cell().id)).iter().any(is_leased) {
            self.close_session()?;
            return self.open_session(0);
        }
        // This empty acknowledgement serves as the numbered request that shuts out the predecessor's.
        match self.locks().acknowledge_revocation(&[]) {
            Err(error) if !is_unsupported(&error) => Err(error),
            _ => Ok(()),
        }
    }
}
