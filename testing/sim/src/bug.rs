//! Bugs that a test can inject at the interfaces that the simulator controls, to prove that the invariants detect them.
//! Production code does not know about them.

/// An injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// A master's log reports a batch as durable before writing it.
    AckBeforeSync,
    /// A master's log omits the Raft hard state: term and vote.
    ForgetVote,
    /// A restarted master finds its log without the last entry.
    TruncateTail,
    /// A master's store acknowledges rows before writing them.
    FlushBeforeWrite,
    /// A chunkserver acknowledges a sync without syncing.
    SkipDataSync,
    /// A client retries a request under a new number.
    FreshNumbers,
    /// A partitioned leader's clock runs at a twentieth of normal speed, so it trusts its lease for too long.
    SlowClock,
    /// A restarted master votes immediately, while the previous leader may still rely on it not voting.
    VoteAtOnce,
    /// A restarted master finds an applied index that lags its store, and the request numbers are lost, so it cannot
    /// detect that it applies entries twice.
    DoubleApply,
    /// A restarted master has lost its stored replies.
    LoseReplies,
    /// A snapshot holds the rows from before the last store write but claims to be current.
    StaleSnapshot,
    /// A snapshot omits the stored replies.
    SnapshotWithoutReplies,
    /// Membership changes through a list that each master adopts at its next start: the last two of five are removed at
    /// once. Masters that have not restarted use the old membership.
    ReplaceAtOnce,
    /// A client does not notify the chunkservers that it relies on unsynced data, so a copy that has lost the data
    /// continues unnoticed.
    OmitContinues,
    /// A client completes a sync without contacting the chunkservers.
    SkipSync,
    /// A client treats every chunk of a file with inline data as a hole.
    InlineHidesChunks,
    /// A client commits a version that no copy has adopted.
    AdoptNothing,
    /// A starting chunkserver loses track of the copies that it moved aside, so the lease recreates them filled with
    /// zeros.
    RecreateDamagedCopy,
    /// A client does not truncate data that an earlier writer left beyond the end.
    SkipTruncate,
    /// A client caches a file's chunk locations forever.
    StaleLocations,
    /// A client that opens a file uses its previously cached attributes.
    StaleAttributes,
    /// A client reports a write-back error to a write but to no sync.
    SwallowErrors,
    /// A client writes data accepted under its old session under the new one.
    OutliveSession,
    /// A client drops dirty data when an outage lasts longer than a timer.
    GiveUpOnTimer,
    /// A client opens a new session instead of reclaiming the one that has lapsed.
    NeverReclaim,
    /// A starting chunkserver loses its create-intent log, so a new copy that a power cut destroyed is missing
    /// instead of in doubt.
    LoseCreateIntents,
    /// A starting chunkserver treats every copy as dirty, trusting the data instead of the checksums.
    TrustDamage,
    /// A client appends at what it assumes to be the end of the file.
    AppendAtCachedEnd,
    /// A client reads a copy in doubt like any other.
    ReadInDoubt,
    /// A client reads a copy beyond the committed length.
    ReadPastEnd,
    /// A client's list of open files claims to cover opens that are still in flight.
    OverstateOpenList,
    /// A client's timeout for a write chain is shorter than that between its servers, so it blames the first server.
    BlameTheFirst,
    /// A client closes a file without checking that the chunkservers still have the data it sent.
    CloseUnchecked,
    /// A client does not notify the chunkservers that their copies hold data, so a lost copy is recreated filled with
    /// zeros.
    RecreateLostCopy,
    /// A client acknowledges an invalidation but keeps serving the entry from its cache.
    AckWithoutInvalidating,
    /// A client does not report a locally opened file as open when another client removes the file's name.
    HideLocalOpen,
    /// A client acknowledges the recall of a new file before the masters have the content that it closed.
    AckBeforeWriteBack,
    /// A client does not report its files with dirty content to a new leader.
    HideDirtyFiles,
    /// A client acknowledges the recall of a directory before the masters have the entries that it created there.
    AckBeforeDelegatedOps,
    /// A master keeps connections open to nodes that do not support its format version.
    LeaveConnected,
    /// A chunkserver reports a copy as verified without reading it, so needed copies are removed.
    SkipVerification,
    /// A chunkserver reports a copy as complete and verified when it begins to fetch it.
    CountUnfetched,
    /// A chunkserver fetches the oldest available copy.
    FetchStale,
    /// No leader resumes a fetch that another leader requested.
    ForgetJobs,
    /// A chunkserver deletes a copy instead of quarantining it.
    SkipQuarantine,
    /// A chunkserver assumes that its machine survived every process exit, and so trusts unsynced data.
    HideLosses,
    /// A chunkserver encodes a shard as if the chunk were shorter, and the leader does not compare shards.
    EncodeShort,
    /// A chunkserver fetches the next shard of a chunk instead of the requested one, and the leader does not compare
    /// shards.
    WrongShard,
    /// A client writes new data with the parity of other data.
    OldParity,
    /// A chunkserver decodes shards into a full copy without applying the patch.
    ForgetPatch,
    /// Chunkservers report regions other than those in which they run.
    MisreportRegion,
    /// A chunkserver acknowledges a request without forwarding it to another region.
    SkipRemoteCopy,
    /// A chunkserver gives up a fetch sooner than another region can reply.
    LocalFetchTimeout,
    /// A master's store does not record that a region was declared lost.
    LoseDegradedState,
    /// The leadership moves to the preferred region as soon as that is reachable.
    PreferAtOnce,
    /// Masters report regions other than those in which they run.
    MisplaceMasters,
    /// A restarted master has lost the latest stamp, and relies on its wall clock.
    LoseClock,
    /// A `strong` mount reads from the nearest master.
    StrongFromFollower,
    /// A client does not record the log index of the leader's replies.
    IgnoreReplyIndex,
    /// A client does not send a follower the highest log index that it has seen.
    OmitSeenIndex,
    /// A `bounded` mount reads like a `session` mount.
    IgnoreStaleness,
    /// A client caches a follower's answer forever.
    CacheForever,
    /// A client combines a follower's answer with attributes that it cached earlier.
    MergeAttributes,
    /// A client returns a lock delegation without the locks that it holds.
    HideLocks,
    /// A client resends a change that was refused because its lock was revoked.
    ReplayAfterRevocation,
    /// A mirror's chunkserver imports only the first half of a chunk.
    ImportShort,
    /// A client renames and unlinks without waiting for the content of files that it has closed.
    ReplaceBeforeContent,
    /// A client commits a packed chunk without waiting for the chunkservers.
    CommitBeforeStore,
    /// A chunkserver acknowledges a packed write without syncing its container.
    AckPackedUnsynced,
    /// A chunkserver removes a compacted container without syncing the one to which it has moved the copies.
    CompactUnsynced,
    /// A client defers the commit of an `fdatasync` without holding the delegation of the file.
    DeferUndelegated,
    /// A member of a shared directory keeps only the highest-ranking of concurrent versions.
    LastWriterWins,
    /// A member deletes a file that was edited concurrently with its removal.
    DeleteBeatsEdit,
    /// A member collects tombstones that its peers have not acknowledged.
    CollectEarly,
    /// A member keeps merging the rounds of an evicted one.
    AcceptEvicted,
    /// A write to an open file that a merge has displaced is acknowledged, but does not link the file again.
    SkipRelink,
    /// A member fetches a file's present chunk instead of the one that the round's snapshot has pinned.
    FetchUnpinned,
}

impl Bug {
    /// The bugs of the [histories of shared directories](crate::shared).
    pub const OF_SHARED_DIRECTORIES: [Self; 6] = [
        Self::LastWriterWins,
        Self::DeleteBeatsEdit,
        Self::CollectEarly,
        Self::AcceptEvicted,
        Self::SkipRelink,
        Self::FetchUnpinned,
    ];

    /// All bugs of the simulated cluster.
    pub const ALL: [Self; 71] = [
        Self::AckBeforeSync,
        Self::ForgetVote,
        Self::TruncateTail,
        Self::FlushBeforeWrite,
        Self::SkipDataSync,
        Self::FreshNumbers,
        Self::SlowClock,
        Self::VoteAtOnce,
        Self::DoubleApply,
        Self::LoseReplies,
        Self::StaleSnapshot,
        Self::SnapshotWithoutReplies,
        Self::ReplaceAtOnce,
        Self::OmitContinues,
        Self::SkipSync,
        Self::InlineHidesChunks,
        Self::AdoptNothing,
        Self::RecreateDamagedCopy,
        Self::SkipTruncate,
        Self::StaleLocations,
        Self::StaleAttributes,
        Self::SwallowErrors,
        Self::OutliveSession,
        Self::GiveUpOnTimer,
        Self::NeverReclaim,
        Self::LoseCreateIntents,
        Self::TrustDamage,
        Self::AppendAtCachedEnd,
        Self::ReadInDoubt,
        Self::ReadPastEnd,
        Self::OverstateOpenList,
        Self::BlameTheFirst,
        Self::CloseUnchecked,
        Self::RecreateLostCopy,
        Self::AckWithoutInvalidating,
        Self::HideLocalOpen,
        Self::AckBeforeWriteBack,
        Self::HideDirtyFiles,
        Self::AckBeforeDelegatedOps,
        Self::LeaveConnected,
        Self::SkipVerification,
        Self::CountUnfetched,
        Self::FetchStale,
        Self::ForgetJobs,
        Self::SkipQuarantine,
        Self::HideLosses,
        Self::EncodeShort,
        Self::WrongShard,
        Self::OldParity,
        Self::ForgetPatch,
        Self::MisreportRegion,
        Self::SkipRemoteCopy,
        Self::LocalFetchTimeout,
        Self::LoseDegradedState,
        Self::PreferAtOnce,
        Self::MisplaceMasters,
        Self::LoseClock,
        Self::StrongFromFollower,
        Self::IgnoreReplyIndex,
        Self::OmitSeenIndex,
        Self::IgnoreStaleness,
        Self::CacheForever,
        Self::MergeAttributes,
        Self::HideLocks,
        Self::ReplayAfterRevocation,
        Self::ImportShort,
        Self::ReplaceBeforeContent,
        Self::CommitBeforeStore,
        Self::AckPackedUnsynced,
        Self::CompactUnsynced,
        Self::DeferUndelegated,
    ];

    /// Returns the bug's command-line name.
    #[must_use]
    #[expect(clippy::too_many_lines, reason = "one line for each bug")]
    pub fn name(self) -> &'static str {
        match self {
            Self::AckBeforeSync => "ack-before-sync",
            Self::ForgetVote => "forget-vote",
            Self::TruncateTail => "truncate-tail",
            Self::FlushBeforeWrite => "flush-before-write",
            Self::SkipDataSync => "skip-data-sync",
            Self::FreshNumbers => "fresh-numbers",
            Self::SlowClock => "slow-clock",
            Self::VoteAtOnce => "vote-at-once",
            Self::DoubleApply => "double-apply",
            Self::LoseReplies => "lose-replies",
            Self::StaleSnapshot => "stale-snapshot",
            Self::SnapshotWithoutReplies => "snapshot-without-replies",
            Self::ReplaceAtOnce => "replace-at-once",
            Self::OmitContinues => "omit-continues",
            Self::SkipSync => "skip-sync",
            Self::InlineHidesChunks => "inline-hides-chunks",
            Self::AdoptNothing => "adopt-nothing",
            Self::RecreateDamagedCopy => "recreate-damaged-copy",
            Self::SkipTruncate => "skip-truncate",
            Self::StaleLocations => "stale-locations",
            Self::StaleAttributes => "stale-attributes",
            Self::SwallowErrors => "swallow-errors",
            Self::OutliveSession => "outlive-session",
            Self::GiveUpOnTimer => "give-up-on-timer",
            Self::NeverReclaim => "never-reclaim",
            Self::LoseCreateIntents => "lose-create-intents",
            Self::TrustDamage => "trust-damage",
            Self::AppendAtCachedEnd => "append-at-cached-end",
            Self::ReadInDoubt => "read-in-doubt",
            Self::ReadPastEnd => "read-past-end",
            Self::OverstateOpenList => "overstate-open-list",
            Self::BlameTheFirst => "blame-the-first",
            Self::CloseUnchecked => "close-unchecked",
            Self::RecreateLostCopy => "recreate-lost-copy",
            Self::AckWithoutInvalidating => "ack-without-invalidating",
            Self::HideLocalOpen => "hide-local-open",
            Self::AckBeforeWriteBack => "ack-before-write-back",
            Self::HideDirtyFiles => "hide-dirty-files",
            Self::AckBeforeDelegatedOps => "ack-before-delegated-ops",
            Self::LeaveConnected => "leave-connected",
            Self::SkipVerification => "skip-verification",
            Self::CountUnfetched => "count-unfetched",
            Self::FetchStale => "fetch-stale",
            Self::ForgetJobs => "forget-jobs",
            Self::SkipQuarantine => "skip-quarantine",
            Self::HideLosses => "hide-losses",
            Self::EncodeShort => "encode-short",
            Self::WrongShard => "wrong-shard",
            Self::OldParity => "old-parity",
            Self::ForgetPatch => "forget-patch",
            Self::MisreportRegion => "misreport-region",
            Self::SkipRemoteCopy => "skip-remote-copy",
            Self::LocalFetchTimeout => "local-fetch-timeout",
            Self::LoseDegradedState => "lose-degraded-state",
            Self::PreferAtOnce => "prefer-at-once",
            Self::MisplaceMasters => "misplace-masters",
            Self::LoseClock => "lose-clock",
            Self::StrongFromFollower => "strong-from-follower",
            Self::IgnoreReplyIndex => "ignore-reply-index",
            Self::OmitSeenIndex => "omit-seen-index",
            Self::IgnoreStaleness => "ignore-staleness",
            Self::CacheForever => "cache-forever",
            Self::MergeAttributes => "merge-attributes",
            Self::HideLocks => "hide-locks",
            Self::ReplayAfterRevocation => "replay-after-revocation",
            Self::ImportShort => "import-short",
            Self::ReplaceBeforeContent => "replace-before-content",
            Self::CommitBeforeStore => "commit-before-store",
            Self::AckPackedUnsynced => "ack-packed-unsynced",
            Self::CompactUnsynced => "compact-unsynced",
            Self::DeferUndelegated => "defer-undelegated",
            Self::LastWriterWins => "last-writer-wins",
            Self::DeleteBeatsEdit => "delete-beats-edit",
            Self::CollectEarly => "collect-early",
            Self::AcceptEvicted => "accept-evicted",
            Self::SkipRelink => "skip-relink",
            Self::FetchUnpinned => "fetch-unpinned",
        }
    }

    /// Returns the alias that the command line also accepts, or the name if there is none.
    #[must_use]
    pub fn alias(self) -> &'static str {
        match self {
            Self::LoseReplies => "forget-answers",
            Self::SnapshotWithoutReplies => "snapshot-without-answers",
            Self::OmitContinues => "count-on-nothing",
            Self::RecreateDamagedCopy => "create-again",
            Self::SkipTruncate => "skip-cut",
            Self::StaleLocations => "old-places",
            Self::StaleAttributes => "old-attributes",
            Self::LoseCreateIntents => "forget-births",
            Self::AppendAtCachedEnd => "append-where-it-seems",
            Self::ReadPastEnd => "read-behind-the-end",
            Self::OverstateOpenList => "list-too-much",
            Self::CloseUnchecked => "close-unasked",
            Self::RecreateLostCopy => "make-copies-anew",
            Self::AckWithoutInvalidating => "confirm-unforgotten",
            Self::HideLocalOpen => "open-in-secret",
            Self::AckBeforeWriteBack => "confirm-held-back",
            Self::HideDirtyFiles => "forget-held-back",
            Self::AckBeforeDelegatedOps => "confirm-untold",
            Self::SkipVerification => "vouch-unread",
            Self::EncodeShort => "cut-short",
            Self::WrongShard => "other-index",
            _ => self.name(),
        }
    }
}
