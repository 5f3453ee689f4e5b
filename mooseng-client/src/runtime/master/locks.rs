//! Locks: one typed function for each request.

use mooseng_protocol::pb;
use mooseng_protocol::rate_limit::Resource;
use mooseng_types::InodeId;

use super::MasterClient;
use crate::Result;
use crate::pure::locks::{Job, Outcome};
use crate::pure::rpc::Kind;
use crate::runtime::messages::locks::{self, LockRequest};
use crate::runtime::revocations::Subject;
use crate::runtime::throttle::Payer;

/// The requests about advisory locks and their revocation.
#[derive(Clone, Copy)]
pub(crate) struct LockRequests<'a> {
    masters: &'a MasterClient,
}

impl MasterClient {
    pub(crate) fn locks(&self) -> LockRequests<'_> {
        LockRequests { masters: self }
    }
}

impl LockRequests<'_> {
    /// Sends the requests of jobs: one of any kind, or several that return delegations.
    pub(crate) fn send_lock_jobs(&self, jobs: &[Job]) -> Result<Outcome> {
        // Programs that wait or poll for a lock would use up a limit on requests, and so hold up the lock's holder.
        // A request is therefore charged only if it is executed or brings a delegation.
        let outcome = Payer::Exempt.run(|| self.request_locks(jobs))?;
        if matches!(outcome, Outcome::Granted | Outcome::Delegated) {
            self.masters.throttle().charge(Resource::Requests, 1);
        }
        Ok(outcome)
    }

    fn request_locks(&self, jobs: &[Job]) -> Result<Outcome> {
        let mut files = Vec::new();
        for job in jobs {
            let reply = match locks::request(job) {
                LockRequest::Set(request) => self
                    .masters
                    .mutate_bound("lock a file", |meta| pb::SetLockRequest { meta: Some(meta), ..request })?,
                LockRequest::Query(request) => self
                    .masters
                    .query("ask about a lock", |session| pb::QueryLockRequest { session, ..request })?,
                LockRequest::Return(file) => {
                    files.push(file);
                    continue;
                }
            };
            return Ok(locks::outcome(reply, self.masters.session().id)?);
        }
        let request = |meta| pb::ReturnLocksRequest { meta: Some(meta), files: files.clone() };
        self.masters.mutate_bound("return lock delegations", request).map(|_| Outcome::Granted)
    }

    pub(crate) fn report_locks(&self, survey: u64, files: &[pb::FileLocks]) -> Result<()> {
        let request =
            |session| pb::ReportLocksRequest { session, survey, files: files.to_vec(), probe: None };
        self.masters.query_now("report locks", request).map(drop)
    }

    pub(crate) fn answer_probe(&self, inode: InodeId, ticket: u64) -> Result<()> {
        let probe = Some(pb::LockProbe { inode: inode.raw(), ticket });
        let request = |session| pb::ReportLocksRequest { session, probe, ..Default::default() };
        self.masters.query_now("confirm locks", request).map(drop)
    }

    /// Confirms that these files are fenced. Returns the revoked files that remain.
    pub(crate) fn acknowledge_revocation(&self, fenced: &[InodeId]) -> Result<Vec<InodeId>> {
        let inodes: Vec<u64> = fenced.iter().map(|inode| inode.raw()).collect();
        let request = |meta| pb::AcknowledgeRevocationRequest { meta: Some(meta), inodes: inodes.clone() };
        let send = || self.masters.numbered(Kind::Bound, "acknowledge a revocation", request);
        let reply = self.masters.revocations.scope(Subject::Acknowledgement, send)?;
        Ok(reply.revoked.into_iter().map(InodeId::from_raw).collect())
    }
}
