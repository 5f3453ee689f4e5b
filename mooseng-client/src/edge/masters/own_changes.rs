//! Sends delegated operations to the masters before any other request of this client.

use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::pb;
use mooseng_types::{FsError, InodeId};

use super::MasterClient;
use crate::edge::messages::names as messages;
use crate::edge::teller::Task;
use crate::session::{Kind, OwnAnswer, OwnChange};
use crate::{ClientError, Result, interrupt};

impl MasterClient {
    /// Flushes all earlier delegated operations to the masters.
    pub(crate) fn tell_changes(&self) -> Result<()> {
        let Some(count) = self.teller.untold() else { return Ok(()) };
        while let Some((changes, begun)) = self.teller.begin(count)? {
            // A batch that is sent again under a new number could conflict with itself.
            match interrupt::masked(|| self.send_changes(&changes)) {
                Ok(answers) => self.teller.answered(&answers, begun),
                // The masters will never accept this operation.
                Err(ClientError::Refused(error)) if error != FsError::SessionExpired => {
                    let refused =
                        OwnAnswer { refused: Some(error), delegated: false, names_delegated: false };
                    self.teller.answered(&[refused], begun);
                }
                Err(error) => {
                    self.teller.failed();
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// The body of the thread that flushes delegated operations when they are due. Runs while the client exists.
    pub(crate) fn keep_telling(&self, is_there: impl Fn() -> bool) {
        while let Some(task) = self.teller.next_task(&is_there) {
            let done = match task {
                Task::Reserve => self.reserve_inodes(),
                Task::Tell => self.tell_changes(),
            };
            if let Err(error) = done {
                tracing::warn!(%error, ?task, "the masters do not know yet what was changed here");
                self.teller.pause();
            }
        }
    }

    fn reserve_inodes(&self) -> Result<()> {
        // A retry under another session is safe: unused inode numbers cost nothing.
        let request = |meta| pb::ReserveInodesRequest { meta: Some(meta) };
        let reply = self.numbered(Kind::Query, "reserve inode numbers", request)?;
        self.teller.reserved(InodeId::from_raw(reply.first), reply.count);
        Ok(())
    }

    fn send_changes(&self, own: &[OwnChange]) -> Result<Vec<OwnAnswer>> {
        // A retry under another session is safe: each operation is applied once and overwrites nothing newer.
        let reply = self.numbered(Kind::Query, "tell what was changed here", |meta| pb::BatchRequest {
            meta: Some(meta),
            changes: own.iter().map(messages::own_change).collect(),
        })?;
        if reply.answers.is_empty() {
            return Err(BadMessage { field: "answers" }.into());
        }
        Ok(reply.answers.into_iter().map(messages::own_answer).collect())
    }
}
