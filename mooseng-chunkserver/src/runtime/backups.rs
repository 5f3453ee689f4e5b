//! Serves the requests for metadata archives on their connection's thread, so that no client waits behind them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_protocol::frame::Frame;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use parking_lot::Mutex;

use crate::control::cell_epochs::CellEpochs;
use crate::control::epoch::Epoch;
use crate::runtime::counters::Counters;
use crate::runtime::outbox::Reply;
use crate::service::admin::decode;
use crate::service::backups::Backups;
use crate::store::Store;

/// How long a request waits for the previous one. A hung disk thus keeps only one thread.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that these requests need, beside the store.
#[derive(Debug)]
pub(crate) struct BackupService {
    turn: Mutex<()>,
    pub(crate) epoch: Arc<Epoch>,
    pub(crate) cell_epochs: Arc<CellEpochs>,
}

impl BackupService {
    pub(crate) fn new(epoch: Epoch, cell_epochs: CellEpochs) -> Self {
        Self { turn: Mutex::default(), epoch: Arc::new(epoch), cell_epochs: Arc::new(cell_epochs) }
    }

    pub(crate) fn takes(kind: u16) -> bool {
        (pb::ListBackupsRequest::KIND..=pb::PruneBackupsRequest::KIND).contains(&kind)
    }

    pub(crate) fn serve(
        &self,
        store: &Store,
        counters: &Counters,
        clock: &dyn Clock,
        from: &Principal,
        frame: &Frame,
    ) -> Result<Reply, CallError> {
        let busy = || CallError::Unavailable { message: "the disk with the backups does not respond".into() };
        let _turn = self.turn.try_lock_for(TURN_TIMEOUT).ok_or_else(busy)?;
        let backups = Backups::of(store);
        let body = &frame.body;
        let done = match frame.header.kind {
            pb::ListBackupsRequest::KIND => {
                let replied_us = counters.leader_replied_us.load(Ordering::Relaxed);
                let age = clock.monotonic().saturating_sub(Duration::from_micros(replied_us));
                Ok(Reply::Backups(pb::ListBackupsReply {
                    epoch: self.epoch.highest().max(self.cell_epochs.highest_of_all()),
                    leader_age_ms: (replied_us > 0).then_some(age.as_millis() as u64),
                    ..backups.list()
                }))
            }
            pb::ReadBackupRequest::KIND => {
                backups.read(&decode(body)?, from.role == Role::Admin).map(Reply::BackupData)
            }
            pb::WriteBackupRequest::KIND => backups.write(&decode(body)?).map(|()| Reply::Done),
            _ => backups.prune(&decode(body)?).map(|()| Reply::Done),
        };
        done.map_err(|error| CallError::Rejected { message: error.to_string() })
    }
}
