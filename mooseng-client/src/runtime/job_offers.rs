//! Relays a program's requests for jobs on trees, such as a clone or a removal, to the masters.
//!
//! The program takes several steps under one token: it names the source of a clone, *offers* the request to the
//! directory that is to change, and then has it relayed. The mount remembers the offer between these steps.
//!
//! A caller names no inode itself. It reaches the source and the directory that changes through the kernel, which checks
//! the way there, and that the mount is writable. The masters check the caller's permissions from there on.

use std::collections::VecDeque;

use mooseng_protocol::schema;
use mooseng_protocol::schema::tree_job_request::Task;
use mooseng_types::{FsError, InodeId};
use parking_lot::Mutex;
use prost::Message as _;

use super::master::MasterClient;
use crate::Result;

/// The offers that a mount remembers, and their length. A caller repeats one that was displaced.
const OFFERS_MAX: usize = 1024;
const OFFER_BYTES_MAX: usize = 2048;

/// A job's token, and the user who has named it.
type Key = (u64, u32);

#[derive(Debug, Default)]
struct Offer {
    source: Option<InodeId>,
    request: Option<schema::TreeJobRequest>,
}

/// The latest offers, the oldest first.
#[derive(Debug, Default)]
struct Offers(VecDeque<(Key, Offer)>);

impl Offers {
    fn change(&mut self, key: Key, change: impl FnOnce(&mut Offer)) {
        let known = self.0.iter().position(|(other, _)| *other == key).and_then(|at| self.0.remove(at));
        let mut offer = known.map(|(_, offer)| offer).unwrap_or_default();
        change(&mut offer);
        if self.0.len() >= OFFERS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((key, offer));
    }

    /// Returns the request that was offered to this directory. If no source was named for a clone, its source is inode
    /// 0, which does not exist.
    fn request(&self, key: Key, directory: InodeId) -> Option<schema::TreeJobRequest> {
        let (_, offer) = self.0.iter().find(|(other, _)| *other == key)?;
        let mut request = offer.request.clone().filter(|request| request.directory == directory.raw())?;
        if let Some(Task::Clone(clone)) = &mut request.task {
            clone.source_directory = offer.source.map_or(0, InodeId::raw);
        }
        Some(request)
    }
}

/// For whom a job acts.
#[derive(Debug)]
pub(crate) struct JobUser {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
    pub(crate) is_privileged: bool,
}

/// The offers of a mount's callers in one cell.
#[derive(Debug, Default)]
pub(crate) struct JobOffers(Mutex<Offers>);

impl JobOffers {
    pub(crate) fn name_source(&self, directory: InodeId, key: Key) {
        self.0.lock().change(key, |offer| offer.source = Some(directory));
    }

    /// Records the encoded request for a job that changes this directory. A job would ignore any mount at or below the
    /// entry that it changes, and that mount may be there to protect the entry. The job is therefore refused if
    /// `may_be_covered` says that the entry with this name may have such a mount.
    pub(crate) fn offer(
        &self,
        directory: InodeId,
        key: Key,
        value: &[u8],
        may_be_covered: impl FnOnce(&[u8]) -> bool,
    ) -> Result<()> {
        let (token, _) = key;
        let request =
            if value.len() <= OFFER_BYTES_MAX { schema::TreeJobRequest::decode(value).ok() } else { None };
        let request =
            schema::TreeJobRequest { token, directory: directory.raw(), ..request.ok_or(FsError::Invalid)? };
        let is_possible = match &request.task {
            _ if request.action() != schema::TreeJobAction::Start => true,
            Some(Task::Clone(clone)) => {
                clone.existing() == schema::CloneExisting::Refuse || !may_be_covered(&clone.name)
            }
            Some(Task::Remove(remove)) => !may_be_covered(&remove.name),
            Some(Task::Restore(_)) | None => false,
        };
        if !is_possible {
            return Err(FsError::NotSupported.into());
        }
        self.0.lock().change(key, |offer| offer.request = Some(request));
        Ok(())
    }

    /// Sends the request that was offered, and returns the encoded reply.
    pub(crate) fn relay(
        &self,
        masters: &MasterClient,
        directory: InodeId,
        token: u64,
        user: JobUser,
    ) -> Result<Vec<u8>> {
        let JobUser { uid, gid, groups, is_privileged } = user;
        let request = self.0.lock().request((token, uid), directory).ok_or(FsError::NoAttribute)?;
        let user = Some(schema::TreeJobUser { uid, gid, groups, is_privileged });
        masters.admin().tree_job(&schema::TreeJobRequest { user, ..request })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caller_cannot_name_a_source_or_use_the_offer_of_another() {
        let mut offers = Offers::default();
        let [here, source] = [5, 6].map(InodeId::from_raw);
        let task = Task::Clone(schema::CloneTask { source_directory: 9, ..Default::default() });
        let request = schema::TreeJobRequest { directory: 5, task: Some(task), ..Default::default() };
        let source_of = |offers: &Offers, key, directory| match offers.request(key, directory)?.task? {
            Task::Clone(clone) => Some(clone.source_directory),
            _ => None,
        };
        offers.change((1, 100), |offer| offer.request = Some(request));
        offers.change((1, 200), |offer| offer.source = Some(source));
        assert_eq!(source_of(&offers, (1, 100), here), Some(0));
        offers.change((1, 100), |offer| offer.source = Some(source));
        assert_eq!(source_of(&offers, (1, 100), here), Some(6));
        assert_eq!([source_of(&offers, (1, 100), source), source_of(&offers, (1, 200), here)], [None; 2]);
        for token in 0..OFFERS_MAX as u64 {
            offers.change((token, 7), |_| {});
        }
        assert_eq!((offers.0.len(), source_of(&offers, (1, 100), here)), (OFFERS_MAX, None));
    }
}
