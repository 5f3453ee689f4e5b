//! Which requests the event log records, and the queue in which a node keeps its events until the leader has them. Pure.

use std::collections::VecDeque;

use crate::principal::Principal;
use crate::rpc::Rpc as _;
use crate::{pb, schema};

/// The most actions in one message.
pub const BATCH_MAX: usize = 48;
/// The most actions that wait on a node. Further ones are only counted.
const QUEUE_MAX: usize = 256;
/// The most characters of a self-reported name in an actor, so that it cannot displace the verified parts.
const NAME_CHARS_MAX: usize = 40;

/// How the event log treats an administrative request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audit {
    /// It changes nothing.
    Query,
    /// Each successful one is an event.
    Each,
    /// It comes in bulk or from clients. A sender's first few in a minute are events, and the others are counted.
    Bounded,
}

macro_rules! table {
    ($($audit:ident: $($request:ident)*;)*) => {
        /// Returns how a request is audited; `None` if administrators cannot send it.
        #[must_use]
        pub fn of(kind: u16) -> Option<Audit> {
            match kind {
                $($(schema::$request::KIND)|* => Some(Audit::$audit),)*
                _ => None,
            }
        }
    };
}

table! {
    Query:
        RestoreReportRequest MeasureCopiesRequest GetUsageRequest ListQuotasRequest GetQuotasRequest
        CreateSnapshotRequest HoldSnapshotRequest ListSnapshotsRequest ListSchedulesRequest ListChangesRequest
        GetOriginalRequest ListHistoryRequest
        ExportMetadataRequest RunBackupRequest ListBackupsRequest ReadBackupRequest
        ListQuarantineRequest ListDisksRequest ClusterStatusRequest CheckRequest ChunkHealthRequest ListChunksRequest
        FindNamesRequest BalanceStatusRequest ListClassesRequest ExplainClassRequest ListTrashRequest
        ListSettingsRequest GetTopologyRequest ListRegionsRequest ListSessionsRequest ListEventsRequest
        ListJoinTokensRequest ListLocksRequest ListCellsRequest AwaitRoundRequest GetRoleRequest ListConflictsRequest
        GetSecurityRequest ListCertificatesRequest ListExportsRequest FindDirectoryRequest ListS3KeysRequest
        ExchangePathsRequest CheckPathsRequest EchoRequest ListRateLimitsRequest;
    Each:
        RestoreQuarantinedRequest ScrubRequest SetDiskStateRequest AddMasterRequest RemoveMasterRequest
        TransferLeaderRequest UpgradeRequest PutClassRequest RemoveClassRequest ImportClassesRequest
        SetServerModeRequest ForgetServerRequest PurgeTrashRequest ChangeSettingRequest SetTopologyRequest
        ChangeRegionsRequest EvictSessionRequest CreateJoinTokenRequest RevokeJoinTokenRequest RestartRequest
        BreakLocksRequest CreateCellRequest RemoveCellRequest AddMirrorRequest SetMirrorRequest PromoteRequest
        ChangeSecurityRequest IssueCertificateRequest RevokeCertificateRequest PutExportRequest RemoveExportRequest
        ConfirmRestoreRequest SetQuotaRequest RemoveSnapshotRequest SetScheduleRequest CreateS3KeyRequest
        RevokeS3KeyRequest SetRateLimitRequest;
    Bounded:
        SetClassRequest RescueChunkRequest RestoreTrashRequest ResolveConflictRequest RestoreTrashBatchRequest
        TreeJobRequest;
}

/// Returns the actor of an event: the role, the certificate's name and node id or else the shared key, and the address.
#[must_use]
pub fn actor(from: &Principal) -> String {
    let shown = Principal { name: from.name.chars().take(NAME_CHARS_MAX).collect(), ..from.clone() };
    // The holder of a key chooses the name in the certificate that it enrols.
    let is_enrolled = from.node_id().is_some() && from.credential.shared_key != pb::SharedKey::None;
    format!("{shown}{}", if is_enrolled { ", enrolled with the shared key" } else { "" })
}

/// The actions that a node has executed and the event log lacks. One batch at a time is sent until it is recorded.
#[derive(Debug, Default)]
pub struct ActionQueue {
    /// The batch that is being sent, which the event log has yet to record.
    sent: Option<pb::AdminActions>,
    waiting: VecDeque<pb::AdminAction>,
    /// The first action that did not fit, and how many did not.
    overflow: Option<(pb::AdminAction, u64)>,
}

impl ActionQueue {
    /// Adds an action.
    pub fn push(&mut self, action: pb::AdminAction) {
        if self.waiting.len() < QUEUE_MAX {
            self.waiting.push_back(action);
        } else {
            let (_, count) = self.overflow.get_or_insert((action, 0));
            *count += 1;
        }
    }

    /// Returns the batch to send, if any. A new batch gets a `random` id.
    pub fn batch(&mut self, random: impl FnOnce() -> u64) -> Option<pb::AdminActions> {
        if self.sent.is_none() && !self.waiting.is_empty() {
            let actions = self.waiting.drain(..self.waiting.len().min(BATCH_MAX)).collect();
            self.sent = Some(pb::AdminActions { id: random().max(1), actions });
            if let Some((first, count)) = self.overflow.take() {
                let message =
                    format!("{count} requests were too many to record; the first: {}", first.message);
                self.waiting.push_back(pb::AdminAction { message, ..first });
            }
        }
        self.sent.clone()
    }

    /// Notes that the event log has the batch with this id.
    pub fn recorded(&mut self, id: u64) {
        self.sent.take_if(|batch| batch.id == id);
    }

    /// Returns the number of actions that are in no batch yet.
    #[must_use]
    pub fn unsent(&self) -> usize {
        self.waiting.len()
    }

    /// Whether the event log has all actions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sent.is_none() && self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::role::Role;
    use crate::rpc;

    #[test]
    fn exactly_the_administrative_requests_are_classified() {
        for &kind in rpc::KINDS {
            let is_administrative = rpc::senders(kind).contains(&Role::Admin);
            assert_eq!(of(kind).is_some(), is_administrative, "{} in the table of audit.rs", rpc::name(kind));
        }
    }

    #[test]
    fn clients_cannot_flood_the_event_log() {
        for &kind in rpc::KINDS.iter().filter(|kind| rpc::senders(**kind).contains(&Role::Client)) {
            assert_ne!(of(kind), Some(Audit::Each), "{}", rpc::name(kind));
        }
    }

    #[test]
    fn batch_is_repeated_until_recorded_and_overflow_is_counted() {
        let mut queue = ActionQueue::default();
        for number in 0..QUEUE_MAX + 5 {
            queue.push(pb::AdminAction { message: number.to_string(), ..Default::default() });
        }
        let mut messages = Vec::new();
        let mut id = 0;
        while !queue.is_empty() {
            id += 1;
            let batch = queue.batch(|| id).unwrap();
            queue.recorded(id + 1);
            assert_eq!(queue.batch(|| 99), Some(batch.clone()));
            queue.recorded(id);
            messages.extend(batch.actions.into_iter().map(|action| action.message));
        }
        assert_eq!(messages.pop().unwrap(), "5 requests were too many to record; the first: 256");
        assert_eq!(messages, (0..QUEUE_MAX).map(|number| number.to_string()).collect::<Vec<_>>());
    }
}
