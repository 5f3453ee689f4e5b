//! Tells the masters what this client has changed by itself, before they hear anything else of it.

use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::pb;
use mooseng_types::{FsError, InodeId};

use super::MasterClient;
use crate::edge::messages::names as messages;
use crate::edge::teller::Task;
use crate::session::{Kind, OwnAnswer, OwnChange};
use crate::{ClientError, Result, interrupt};

impl MasterClient {
    /// When this returns the masters know of everything that was changed here before.
    pub(crate) fn tell_changes(&self) -> Result<()> {
        let Some(count) = self.teller.untold() else { return Ok(()) };
        while let Some((changes, begun)) = self.teller.begin(count)? {
            // A batch that is sent again under a new number could conflict with itself.
            match interrupt::masked(|| self.send_changes(&changes)) {
                Ok(answers) => self.teller.answered(&answers, begun),
                // They will never take it.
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

    /// The body of the thread that tells what has waited long enough, as long as the client is there.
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
        // Under another session as well: numbers that nobody uses are no loss.
        let request = |meta| pb::ReserveInodesRequest { meta: Some(meta) };
        let reply = self.numbered(Kind::Query, "reserve inode numbers", request)?;
        self.teller.reserved(InodeId::from_raw(reply.first), reply.count);
        Ok(())
    }

    fn send_changes(&self, own: &[OwnChange]) -> Result<Vec<OwnAnswer>> {
        // Under another session as well: each change is made once, and takes the place of nothing newer.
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
