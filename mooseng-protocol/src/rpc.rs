//! Every request with its number on the wire, the roles that may send it, and its reply. Numbers are never reused.

use crate::role::Role;
use crate::schema;

/// A request that travels as one frame.
pub trait Rpc: prost::Message + Default {
    /// The number in the frame's header.
    const KIND: u16;
    /// The name in logs and metrics.
    const NAME: &'static str;
    /// The roles that may send it.
    const SENDERS: &'static [Role];
    /// The reply type; `Empty` for one-way requests and pushes.
    type Reply: prost::Message + Default;
}

macro_rules! rpcs {
    ($($kind:literal $request:ident [$($role:ident)*] => $reply:ident $(as $operation:ident)?,)*) => {
        $(impl Rpc for schema::$request {
            const KIND: u16 = $kind;
            const NAME: &'static str = stringify!($request);
            const SENDERS: &'static [Role] = &[$(Role::$role,)*];
            type Reply = schema::$reply;
        })*

        /// The name of the request with this number, for logs and metrics.
        #[must_use]
        pub fn name(kind: u16) -> &'static str {
            match kind {
                $($kind => stringify!($request),)*
                _ => "unknown",
            }
        }

        /// The roles that may send the request with this number: none, if there is no such request.
        #[must_use]
        pub fn senders(kind: u16) -> &'static [Role] {
            match kind {
                $($kind => <schema::$request as Rpc>::SENDERS,)*
                _ => &[],
            }
        }

        /// The numbers of all requests.
        pub const KINDS: &[u16] = &[$($kind,)*];
    };
}

/// Passes the table of requests to a macro.
///
/// `as operation` marks a metadata operation. The master routes and confines these from this table, and compiles only
/// if each has its declaration there.
#[doc(hidden)]
#[macro_export]
macro_rules! with_requests {
    ($then:ident) => {
        $then! {
            // These belong to the handshake, so no role may send them afterwards.
            0x0001 Hello [] => Challenge,
            0x0002 Proof [] => Welcome,
            0x0010 JoinClusterRequest [] => JoinReply,
            0x0018 OfferPolicyRequest [] => Empty,

            0x0020 ExchangePathsRequest [Client Master Chunkserver Admin] => ExchangePathsReply,
            0x0021 CheckPathsRequest [Admin] => CheckPathsReply,

            0x0101 OpenSessionRequest [Client] => OpenSessionReply,
            0x0102 ResumeSessionRequest [Client] => ResumeSessionReply as operation,
            0x0103 CloseSessionRequest [Client] => Empty as operation,
            0x0104 LookupRequest [Client] => AttrReply as operation,
            0x0105 GetAttrRequest [Client] => AttrReply as operation,
            0x0106 SetAttrRequest [Client] => AttrReply as operation,
            0x0107 CreateRequest [Client] => AttrReply as operation,
            0x0108 LinkRequest [Client] => AttrReply as operation,
            0x0109 UnlinkRequest [Client] => NamesReply as operation,
            0x010a RmdirRequest [Client] => NamesReply as operation,
            0x010b RenameRequest [Client] => NamesReply as operation,
            0x010c ReaddirRequest [Client] => ReaddirReply as operation,
            0x010d ReadlinkRequest [Client] => ReadlinkReply as operation,
            0x010e SetXattrRequest [Client] => Empty as operation,
            0x010f RemoveXattrRequest [Client] => Empty as operation,
            0x0110 GetXattrRequest [Client] => GetXattrReply as operation,
            0x0111 ListXattrRequest [Client] => ListXattrReply as operation,
            0x0112 StatFsRequest [Client] => StatFsReply as operation,
            0x0113 OpenRequest [Client] => OpenReply as operation,
            0x0114 ReleaseRequest [Client] => Empty as operation,
            0x0115 LocateRequest [Client] => LocateReply as operation,
            0x0116 GrantWriteRequest [Client] => GrantWriteReply as operation,
            0x0117 CommitWriteRequest [Client] => AttrReply as operation,
            0x0118 WriteInlineRequest [Client] => AttrReply as operation,
            0x0119 ReleaseLeaseRequest [Client] => Empty as operation,
            0x011a BatchRequest [Client] => BatchReply as operation,
            0x011b AcknowledgeRecallRequest [Client] => Empty as operation,
            0x011c AcknowledgeForgetRequest [Client] => Empty as operation,
            0x011d ReserveInodesRequest [Client] => ReserveInodesReply as operation,
            0x011e FollowerReadRequest [Client] => FollowerReadReply,
            0x0120 ReserveChunksRequest [Client] => ReserveChunksReply as operation,
            0x0121 RestartSessionRequest [Client] => Empty as operation,
            0x0140 FallocateRequest [Client] => AttrReply as operation,
            0x0141 CheckSpaceRequest [Client] => Empty as operation,
            0x0142 MapDataRequest [Client] => MapDataReply as operation,
            0x0143 ShareChunksRequest [Client] => AttrReply as operation,
            0x0144 LocateFilesRequest [Client] => LocateFilesReply as operation,
            0x0130 SetLockRequest [Client] => LockReply as operation,
            0x0131 QueryLockRequest [Client] => LockReply as operation,
            0x0132 ReturnLocksRequest [Client] => Empty as operation,
            0x0133 ReportLocksRequest [Client] => Empty as operation,
            0x0134 AcknowledgeRevocationRequest [Client] => AcknowledgeRevocationReply as operation,
            0x0150 SetAclRequest [Client] => AttrReply as operation,
            0x0151 SetFlagsRequest [Client] => AttrReply as operation,
            0x0160 TakeCreditRequest [Client] => TakeCreditReply as operation,
            0x0161 ReturnCreditRequest [Client] => Empty as operation,
            0x0170 CreateUnnamedRequest [Client] => AttrReply as operation,
            0x0171 WhiteoutRequest [Client] => NamesReply as operation,
            0x0172 SetAccessTimesRequest [Client] => Empty as operation,
            0x0173 GetParentRequest [Client] => GetParentReply as operation,
            0x0174 GetExportRequest [Client] => GetExportReply,
            0x0175 ReplaceRequest [Client] => NamesReply as operation,
            0x0176 DescribeNamesRequest [Client] => DescribeNamesReply as operation,
            0x0177 ChangedNamesRequest [Client] => ChangedNamesReply as operation,
            0x0178 GetGrowthRequest [Client] => GetGrowthReply as operation,
            0x0180 Recall [Master] => Empty,
            0x0181 LeaderChanged [Master] => Empty,
            0x0182 Forget [Master] => Empty,
            0x0183 LockNotice [Master] => Empty,
            0x0184 QuotaNotice [Master] => Empty,

            0x0201 RaftFrame [Master] => Empty,
            0x0202 SnapshotBegin [Master] => Empty,
            0x0203 SnapshotRows [Master] => Empty,
            0x0204 SnapshotEnd [Master] => Empty,

            0x0301 RegisterServerRequest [Chunkserver] => RegisterServerReply,
            0x0302 HeartbeatRequest [Chunkserver] => HeartbeatReply,
            0x0303 ChunkReportRequest [Chunkserver] => ChunkReportReply,
            0x0380 DeleteChunks [Master] => Empty,
            0x0381 CopyChunk [Master] => Empty,
            0x0382 QuarantineChunks [Master] => Empty,
            0x0383 VerifyChunks [Master] => Empty,
            0x0384 SettleChunk [Master] => Empty,
            0x0388 DescribeShards [Master] => Empty,
            0x0389 MeasureTail [Master] => Empty,
            0x038a VoidTokens [Master] => Empty,

            0x0401 WriteChunkRequest [Client Chunkserver] => WriteChunkReply,
            0x0402 SyncChunkRequest [Client Chunkserver] => SyncChunkReply,
            0x0403 TruncateChunkRequest [Client Chunkserver] => TruncateChunkReply,
            0x0404 ReadChunkRequest [Client Chunkserver] => ReadChunkReply,
            0x0405 ListQuarantineRequest [Admin] => ListQuarantineReply,
            0x0406 RestoreQuarantinedRequest [Admin] => Empty,
            0x0407 ScrubRequest [Admin] => Empty,
            0x0408 ListDisksRequest [Admin] => ListDisksReply,
            0x0409 SetDiskStateRequest [Admin] => Empty,
            0x040a LendCopyRequest [Client] => LendCopyReply,
            0x040b DeliverPartRequest [Chunkserver] => Empty,
            0x040c CopyRangeRequest [Client] => CopyRangeReply,
            0x040d WritePackedRequest [Client Chunkserver] => WritePackedReply,
            0x040e WriteExtentsRequest [Client Chunkserver] => WriteChunkReply,
            0x040f ReadChunksRequest [Client] => ReadChunksReply,
            0x0410 EchoRequest [Client Master Chunkserver Admin] => EchoReply,
            0x0428 MeasureCopiesRequest [Admin] => MeasureCopiesReply,
            0x0430 ListBackupsRequest [Master Admin] => ListBackupsReply,
            0x0431 ReadBackupRequest [Master Admin] => ReadBackupReply,
            0x0432 WriteBackupRequest [Master] => Empty,
            0x0433 PruneBackupsRequest [Master] => Empty,

            0x0501 ClusterStatusRequest [Client Admin] => ClusterStatusReply,
            0x0502 CheckRequest [Client Admin] => CheckReply,
            0x0503 AddMasterRequest [Admin] => MembershipReply,
            0x0504 RemoveMasterRequest [Admin] => MembershipReply,
            0x0505 TransferLeaderRequest [Admin] => TransferLeaderReply,
            0x0506 UpgradeRequest [Admin] => UpgradeReply,
            0x0510 ChunkHealthRequest [Client Admin] => ChunkHealthReply,
            0x0511 ListChunksRequest [Client Admin] => ListChunksReply,
            0x0512 FindNamesRequest [Admin] => FindNamesReply,
            0x0513 BalanceStatusRequest [Client Admin] => BalanceStatusReply,
            0x0514 RescueChunkRequest [Client Admin] => RescueChunkReply,
            0x0520 ListClassesRequest [Client Admin] => ListClassesReply,
            0x0521 PutClassRequest [Admin] => PutClassReply,
            0x0522 RemoveClassRequest [Admin] => RemoveClassReply,
            0x0523 SetClassRequest [Client Admin] => SetClassReply,
            0x0524 ExplainClassRequest [Client Admin] => ExplainClassReply,
            0x0525 ImportClassesRequest [Admin] => ImportClassesReply,
            0x0530 SetServerModeRequest [Admin] => SetServerModeReply,
            0x0531 ForgetServerRequest [Admin] => Empty,
            0x0540 ListTrashRequest [Admin] => ListTrashReply,
            0x0541 RestoreTrashRequest [Admin] => RestoreTrashReply,
            0x0542 PurgeTrashRequest [Admin] => PurgeTrashReply,
            0x0543 RestoreTrashBatchRequest [Admin] => RestoreTrashBatchReply,
            0x0550 ListSettingsRequest [Client Admin] => ListSettingsReply,
            0x0551 ChangeSettingRequest [Admin] => SettingStatus,
            0x0560 GetTopologyRequest [Client Admin] => TopologyReply,
            0x0561 SetTopologyRequest [Admin] => TopologyReply,
            0x0570 ListRegionsRequest [Client Admin] => RegionsReply,
            0x0571 ChangeRegionsRequest [Admin] => RegionsReply,
            0x0580 GetUsageRequest [Client Admin] => GetUsageReply,
            0x0581 SetQuotaRequest [Admin] => SetQuotaReply,
            0x0582 ListQuotasRequest [Admin] => QuotasReply,
            0x0583 GetQuotasRequest [Client Admin] => QuotasReply,
            0x0587 TreeJobRequest [Client Admin] => TreeJobReply,
            0x0588 CreateSnapshotRequest [Master Admin] => CreateSnapshotReply,
            0x0589 HoldSnapshotRequest [Client Admin] => CreateSnapshotReply,
            0x058a RemoveSnapshotRequest [Admin] => Empty,
            0x058b ListSnapshotsRequest [Admin] => ListSnapshotsReply,
            0x058c SetScheduleRequest [Admin] => Empty,
            0x058d ListSchedulesRequest [Admin] => ListSchedulesReply,
            0x058e ListChangesRequest [Client Admin] => ListChangesReply,
            0x058f GetOriginalRequest [Client Admin] => GetOriginalReply,
            0x0590 ListSessionsRequest [Admin] => ListSessionsReply,
            0x0591 EvictSessionRequest [Admin] => Empty,
            0x0592 ListEventsRequest [Admin] => ListEventsReply,
            0x0593 ListHistoryRequest [Client Admin] => ListHistoryReply,
            0x0598 ConfirmRestoreRequest [Admin] => Empty,
            0x0599 RestoreReportRequest [Admin] => RestoreReportReply,
            0x05b0 CreateJoinTokenRequest [Admin] => JoinTokenStatus,
            0x05b1 ListJoinTokensRequest [Admin] => ListJoinTokensReply,
            0x05b2 RevokeJoinTokenRequest [Admin] => JoinTokenStatus,
            0x05b8 RestartRequest [Admin] => RestartReply,
            0x05c0 ListLocksRequest [Admin] => ListLocksReply,
            0x05c1 BreakLocksRequest [Admin] => Empty,
            0x05d0 ListCellsRequest [Client Admin] => CellMap,
            0x05d1 CreateCellRequest [Admin] => ChangeCellsReply,
            0x05d2 RemoveCellRequest [Admin] => ChangeCellsReply,
            0x05e0 AwaitRoundRequest [Client Admin] => AwaitRoundReply,
            0x05e4 AddMirrorRequest [Admin] => ChangeCellsReply,
            0x05e5 SetMirrorRequest [Admin] => ChangeCellsReply,
            0x05e6 PromoteRequest [Admin] => PromoteReply,
            0x05e7 GetRoleRequest [Admin] => GetRoleReply,
            0x05f0 ExportMetadataRequest [Master Admin] => ExportMetadataReply,
            0x05f1 RunBackupRequest [Admin] => RunBackupReply,
            0x05f8 ListConflictsRequest [Admin] => ListConflictsReply,
            0x05f9 ResolveConflictRequest [Admin] => ResolveConflictReply,
            0x05a0 GetSecurityRequest [Client Admin] => SecurityStatus,
            0x05a1 ChangeSecurityRequest [Admin] => SecurityStatus,
            0x05a2 ListCertificatesRequest [Admin] => ListCertificatesReply,
            0x05a3 IssueCertificateRequest [Admin] => IssuedCertificate,
            0x05a4 RevokeCertificateRequest [Admin] => CertificateStatus,
            0x05a8 PutExportRequest [Admin] => Export,
            0x05a9 ListExportsRequest [Admin] => ListExportsReply,
            0x05aa RemoveExportRequest [Admin] => Export,
            0x05ab FindDirectoryRequest [Admin] => FindDirectoryReply,
            0x05ac CreateS3KeyRequest [Admin] => S3Key,
            0x05ad RevokeS3KeyRequest [Admin] => S3Key,
            0x05ae ListS3KeysRequest [Admin] => S3KeysReply,
            0x05af ServeS3Request [Client] => S3KeysReply,
            0x05c8 SetRateLimitRequest [Admin] => SetRateLimitReply,
            0x05c9 ListRateLimitsRequest [Admin] => ListRateLimitsReply,
        }
    };
}

with_requests!(rpcs);

/// The only requests that the administrator of an export may send, to any daemon.
pub(crate) const PROVISIONING: [u16; 11] = [
    schema::ExchangePathsRequest::KIND,
    schema::ClusterStatusRequest::KIND,
    schema::ListCellsRequest::KIND,
    schema::FindDirectoryRequest::KIND,
    schema::GetUsageRequest::KIND,
    schema::GetQuotasRequest::KIND,
    schema::SetQuotaRequest::KIND,
    schema::CreateSnapshotRequest::KIND,
    schema::ListSnapshotsRequest::KIND,
    schema::RemoveSnapshotRequest::KIND,
    schema::TreeJobRequest::KIND,
];

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::pb;

    #[test]
    fn invalidation_messages_match_golden_bytes() {
        let forget =
            pb::Forget { session: 3, number: 300, inodes: vec![7, 200], read_epoch: 2, ..Default::default() };
        assert_eq!(forget.encode_to_vec(), [0x08, 3, 0x10, 0xac, 2, 0x1a, 3, 7, 0xc8, 1, 0x20, 2]);
        let session = 3;
        let number = 300;
        let read_epoch = 2;
        let open_inodes = vec![7];
        let open_number = 9;
        let answer = pb::AcknowledgeForgetRequest {
            still_delegated: vec![],
            watched: vec![],
            session,
            number,
            read_epoch,
            open_inodes,
            open_number,
        };
        assert_eq!(answer.encode_to_vec(), [0x08, 3, 0x10, 0xac, 2, 0x18, 2, 0x22, 1, 7, 0x28, 9]);
    }

    #[test]
    fn existing_requests_keep_their_senders() {
        let assert_senders = |roles: &[Role], kinds: &[u16]| {
            for &kind in kinds {
                assert!(KINDS.contains(&kind), "{kind:#06x}");
                assert_eq!(senders(kind), roles, "{}", name(kind));
            }
        };
        assert_senders(&[], &[0x0001, 0x0002, 0x0010]);
        assert_senders(
            &[Role::Client],
            &[
                0x0101, 0x0102, 0x0103, 0x0104, 0x0105, 0x0106, 0x0107, 0x0108, 0x0109, 0x010a, 0x010b,
                0x010c, 0x010d, 0x010e, 0x010f, 0x0110, 0x0111, 0x0112, 0x0113, 0x0114, 0x0115, 0x0116,
                0x0117, 0x0118, 0x0119, 0x011a, 0x011b, 0x011c, 0x011d, 0x011e, 0x0120, 0x0130, 0x0131,
                0x0132, 0x0133, 0x0134, 0x0140, 0x0141, 0x0142, 0x0150, 0x0151, 0x0170, 0x0171, 0x0172,
                0x0173, 0x0174, 0x040a, 0x040c,
            ],
        );
        assert_senders(
            &[Role::Master],
            &[
                0x0180, 0x0181, 0x0182, 0x0183, 0x0201, 0x0202, 0x0203, 0x0204, 0x0380, 0x0381, 0x0382,
                0x0383, 0x0384,
            ],
        );
        assert_senders(&[Role::Chunkserver], &[0x0301, 0x0302, 0x0303, 0x040b]);
        assert_senders(&Role::ALL, &[0x0410]);
        assert_senders(&[Role::Client, Role::Chunkserver], &[0x0401, 0x0402, 0x0403, 0x0404, 0x040d, 0x040e]);
        assert_senders(
            &[Role::Admin],
            &[
                0x0405, 0x0406, 0x0407, 0x0408, 0x0409, 0x0503, 0x0504, 0x0505, 0x0506, 0x0512, 0x0521,
                0x0522, 0x0525, 0x0530, 0x0531, 0x0540, 0x0541, 0x0542, 0x0551, 0x0561, 0x0571, 0x0590,
                0x0591, 0x0592, 0x0598, 0x05a1, 0x05a2, 0x05a3, 0x05a4, 0x05a8, 0x05a9, 0x05aa, 0x05ab,
                0x05b0, 0x05b1, 0x05b2, 0x05b8, 0x05c0, 0x05c1, 0x05d1, 0x05d2, 0x05e4, 0x05e5, 0x05e6,
                0x05e7, 0x05f8, 0x05f9,
            ],
        );
        assert_senders(
            &[Role::Client, Role::Admin],
            &[
                0x0501, 0x0502, 0x0510, 0x0511, 0x0513, 0x0514, 0x0520, 0x0523, 0x0524, 0x0550, 0x0560,
                0x0570, 0x05a0, 0x05d0, 0x05e0,
            ],
        );
    }

    #[test]
    fn kinds_are_unique() {
        for (i, kind) in KINDS.iter().enumerate() {
            assert!(!KINDS[..i].contains(kind), "{}", name(*kind));
        }
    }
}
