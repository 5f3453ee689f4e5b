//! Injected bugs: each must violate a named invariant in a directed scenario that passes without the bug.

use mooseng_sim::{Bug, Scenario};

/// Seeds per scenario, by default and in a full run. Every one of them must expose the bug.
const SEEDS: (u64, u64) = (1, 10);

fn assert_detected(bug: Bug, scenario: &str, invariant: &str) {
    let Some(script) = Scenario::named(scenario) else { panic!("no scenario is named {scenario}") };
    for seed in 1..=if crate::is_full_run() { SEEDS.1 } else { SEEDS.0 } {
        let command =
            format!("cargo run -p mooseng-sim --bin explore -- --seed {seed} --scenario {scenario}");
        let violations = script.run(seed, None, false).violations;
        assert!(violations.is_empty(), "the scenario fails without a bug: {command}\n{violations:#?}");
        let violations = script.run(seed, Some(bug), false).violations;
        let is_detected = violations.iter().any(|violation| violation.contains(&format!("{invariant}:")));
        assert!(is_detected, "{invariant} missed the bug: {command} --bug {}\n{violations:#?}", bug.name());
    }
}

/// Defines one test per line: its name, the bug, the scenario, and the invariant that must fail.
macro_rules! detected {
    ($($test:ident: $bug:ident, $scenario:literal, $invariant:literal;)*) => {
        const COVERED: &[Bug] = &[$(Bug::$bug),*];
        $(
            #[test]
            fn $test() {
                assert_detected(Bug::$bug, $scenario, $invariant);
            }
        )*
    };
}

detected! {
    ack_before_sync: AckBeforeSync, "power-cut-after-ack", "leader_completeness";
    truncate_tail: TruncateTail, "power-cut-after-ack", "leader_completeness";
    forget_vote: ForgetVote, "power-cut-after-election", "lease_is_exclusive";
    // The Raft node asserts at startup that its log reaches back to the store.
    flush_before_write: FlushBeforeWrite, "power-cut-with-stalled-store", "a core panicked";
    fresh_numbers: FreshNumbers, "retry-after-restart", "applied_once";
    lose_replies: LoseReplies, "retry-after-restart", "applied_once";
    double_apply: DoubleApply, "retry-after-restart", "no_lost_name";
    slow_clock: SlowClock, "isolated-leader", "lease_is_exclusive";
    vote_at_once: VoteAtOnce, "isolated-leader", "lease_is_exclusive";
    stale_snapshot: StaleSnapshot, "lagging-follower", "state_machine_safety";
    snapshot_without_replies: SnapshotWithoutReplies, "lagging-follower", "state_machine_safety";
    replace_at_once: ReplaceAtOnce, "restarted-minority", "leader_completeness";
    leave_connected: LeaveConnected, "old-client-during-upgrade", "format_is_supported";
    skip_data_sync: SkipDataSync, "power-cut-after-sync", "content_is_current";
    skip_sync: SkipSync, "power-cut-after-sync", "content_is_current";
    read_in_doubt: ReadInDoubt, "power-cut-after-close", "content_is_current";
    close_unchecked: CloseUnchecked, "power-cut-before-close", "content_is_current";
    adopt_nothing: AdoptNothing, "power-cut-before-close", "content_is_current";
    omit_continues: OmitContinues, "power-outage-during-sync", "content_is_current";
    hide_losses: HideLosses, "power-cut-before-sync", "content_is_current";
    swallow_errors: SwallowErrors, "power-cut-between-writes", "content_is_current";
    lose_create_intents: LoseCreateIntents, "power-cut-after-create", "content_is_current";
    recreate_lost_copy: RecreateLostCopy, "disk-lost-under-first-lease", "content_is_current";
    recreate_damaged_copy: RecreateDamagedCopy, "sidecar-damaged-under-first-lease", "content_is_current";
    trust_damage: TrustDamage, "bit-rot-before-restart", "acked_is_durable";
    inline_hides_chunks: InlineHidesChunks, "alternating-clients", "content_is_current";
    stale_locations: StaleLocations, "alternating-clients", "content_is_current";
    stale_attributes: StaleAttributes, "alternating-clients", "content_is_current";
    skip_truncate: SkipTruncate, "truncate-and-extend", "content_is_current";
    read_past_end: ReadPastEnd, "truncate-and-extend", "content_is_current";
    append_at_cached_end: AppendAtCachedEnd, "concurrent-appends", "appends_are_whole";
    blame_the_first: BlameTheFirst, "frozen-chain-tail", "no_false_blame";
    outlive_session: OutliveSession, "session-ends-with-dirty-data", "content_is_current";
    never_reclaim: NeverReclaim, "session-lapses-with-dirty-data", "accepted_is_stored";
    give_up_on_timer: GiveUpOnTimer, "long-server-outage", "accepted_is_stored";
    ack_without_invalidating: AckWithoutInvalidating, "unlink-of-cached-name", "linearizable";
    hide_local_open: HideLocalOpen, "unlink-of-cached-name", "open_is_kept";
    overstate_open_list: OverstateOpenList, "open-list-during-create", "open_is_kept";
    ack_before_write_back: AckBeforeWriteBack, "read-of-dirty-file", "content_is_current";
    ack_before_delegated_ops: AckBeforeDelegatedOps, "read-of-dirty-file", "content_is_current";
    hide_dirty_files: HideDirtyFiles, "read-of-dirty-file-after-failover", "content_is_current";
    skip_verification: SkipVerification, "server-away-and-back", "deletion";
    count_unfetched: CountUnfetched, "server-away-and-back", "deletion";
    skip_quarantine: SkipQuarantine, "server-away-and-back", "deletion";
    fetch_stale: FetchStale, "stale-copy-during-repair", "replicas_agree";
    forget_jobs: ForgetJobs, "failover-during-repair", "heals";
    encode_short: EncodeShort, "encode-idle-chunk", "parity_matches";
    wrong_shard: WrongShard, "encode-idle-chunk", "parity_matches";
    old_parity: OldParity, "overwrite-encoded-chunk", "no_write_hole";
    forget_patch: ForgetPatch, "overwrite-encoded-chunk", "acked_is_durable";
    count_unfetched_in_merge: CountUnfetched, "overwrite-encoded-chunk", "acked_is_durable";
    misreport_region: MisreportRegion, "region-destroyed", "survives_region";
    skip_remote_copy: SkipRemoteCopy, "operator-declares-loss", "survives_region";
    local_fetch_timeout: LocalFetchTimeout, "region-destroyed", "regions_recover";
    lose_degraded_state: LoseDegradedState, "restart-while-degraded", "one_region_degraded";
    prefer_at_once: PreferAtOnce, "flapping-preferred-region", "leader_is_steady";
    misplace_masters: MisplaceMasters, "session-read-of-stale-master", "leader_is_steady";
    lose_clock: LoseClock, "clocks-step-back", "stamps_are_monotonic";
    strong_from_follower: StrongFromFollower, "strong-read-of-stale-master", "linearizable";
    ignore_reply_index: IgnoreReplyIndex, "session-read-of-stale-master", "reads_own_changes";
    omit_seen_index: OmitSeenIndex, "session-returns-to-stale-master", "reads_are_monotonic";
    ignore_staleness: IgnoreStaleness, "bounded-read-of-stale-master", "staleness_is_bounded";
    cache_forever: CacheForever, "eventual-read-converges", "reads_converge";
    merge_attributes: MergeAttributes, "eventual-read-converges", "state_existed";
    hide_locks: HideLocks, "lock-recall-after-failover", "lock_is_exclusive";
    replay_after_revocation: ReplayAfterRevocation, "paused-lock-holder", "lock_is_exclusive";
    packed_rename_before_content: ReplaceBeforeContent, "document-renamed", "content_precedes_replace";
    packed_unlink_before_content: ReplaceBeforeContent, "document-unlinked", "content_precedes_replace";
    packed_commit_before_store: CommitBeforeStore, "packed-write-lost", "acked_is_durable";
    packed_ack_before_sync: AckPackedUnsynced, "power-cut-after-packed-commit", "acked_is_durable";
    packed_compaction_without_sync: CompactUnsynced, "power-cut-after-compaction", "acked_is_durable";
    defer_undelegated: DeferUndelegated, "data-sync-with-cached-reader", "pages_are_current";
    import_short_in_a_mirror: ImportShort, "mirror-first-round", "acked_is_durable";
}

#[test]
fn locks_exclude_under_random_faults() {
    let scenario = Scenario::named("locks-under-random-faults").unwrap();
    for seed in 1..=if crate::is_full_run() { 50 } else { 2 } {
        assert_eq!(scenario.run(seed, None, false).violations, [""; 0], "seed {seed}");
    }
}

#[test]
fn cells_are_created_and_removed_under_random_faults() {
    let scenario = Scenario::named("cells-under-random-faults").unwrap();
    for seed in 1..=if crate::is_full_run() { 50 } else { 3 } {
        let outcome = scenario.run(seed, None, false);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}\n{}", outcome.log.join("\n"));
    }
}

/// Four seeds of a sweep crash every kind of machine at every step.
fn assert_passes(scenario: &str) {
    let Some(script) = Scenario::named(scenario) else { panic!("no scenario is named {scenario}") };
    for seed in 1..=if crate::is_full_run() { 24 } else { 1 } {
        let command =
            format!("cargo run -p mooseng-sim --bin explore -- --seed {seed} --scenario {scenario}");
        assert_eq!(script.run(seed, None, false).violations, [""; 0], "{command}");
    }
}

#[test]
fn synced_appends_survive_without_their_commit() {
    for event in ["writer-dies", "power-cut", "chain-breaks", "servers-frozen", "second-writer"] {
        assert_passes(&format!("tail-{event}"));
    }
}

#[test]
fn a_round_survives_a_crash_at_every_step() {
    assert_passes("mirror-round-sweep");
}

#[test]
fn a_planned_promotion_survives_a_crash_at_every_step() {
    assert_passes("planned-promotion-sweep");
}

#[test]
fn a_forced_promotion_and_failback_survive_a_crash_at_every_step() {
    assert_passes("forced-promotion-sweep");
}

#[test]
fn a_mirror_survives_random_faults() {
    assert_passes("mirror-under-random-faults");
}

/// Only a full run has both kinds of replica.
fn assert_replicas_pass(incident: &str, default_kind: &str) {
    for kind in ["mirror", "shared"].into_iter().filter(|kind| crate::is_full_run() || *kind == default_kind)
    {
        assert_passes(&format!("{kind}-{incident}"));
    }
}

#[test]
fn replicas_report_and_refetch_lost_disks() {
    assert_replicas_pass("lost-disks", "mirror");
}

#[test]
fn replicas_report_and_outlast_full_disks() {
    assert_replicas_pass("full-disks", "shared");
}

#[test]
fn rounds_pass_a_lapsed_writer_and_cost_it_nothing() {
    assert_replicas_pass("lapsed-writers", "mirror");
}

#[test]
fn locks_exclude_through_rounds_and_promotions() {
    assert_replicas_pass("locks", "shared");
}

#[test]
fn packed_copy_survives_a_power_cut_after_unpacking() {
    assert_passes("power-cut-after-unpacking");
}

#[test]
fn packed_copies_of_a_dead_writer_are_deleted() {
    assert_passes("writer-dies-before-packed-commit");
}

#[test]
fn dropped_copy_rejoins_its_chain_only_if_it_has_missed_nothing() {
    assert_passes("dropped-copy-rejoins");
    assert_passes("dropped-copy-lacks-synced-data");
    assert_passes("dropped-copy-lacks-sent-data");
}

#[test]
fn writer_continues_when_its_servers_run_full() {
    assert_passes("one-copy-is-full");
    assert_passes("all-copies-are-full");
}

#[test]
fn snapshots_clones_and_totals_match_their_models() {
    assert_passes("trees-through-restarts");
    assert_passes("trees-through-encoding");
    assert_passes("trees-under-random-faults");
}

#[test]
fn full_stacks_are_merged_under_faults() {
    assert_passes("trees-with-full-stacks");
}

#[test]
fn quota_refuses_exactly_what_exceeds_it() {
    assert_passes("quota-through-restarts");
}

#[test]
fn unchanged_files_are_restored_whole() {
    assert_passes("restore-after-merges");
    assert_passes("restore-after-encoding");
}

#[test]
fn pulses_and_backlogs_keep_a_group_going() {
    assert_passes("blocked-masters");
    assert_passes("follower-needs-backlog");
    assert_passes("pulses-and-backlog-under-random-faults");
}

#[test]
fn leader_that_cannot_serve_gives_way() {
    assert_passes("leader-behind-firewall");
    assert_passes("leader-admits-no-client");
    assert_passes("leader-loses-large-packets");
    assert_passes("leader-loses-entries");
    assert_passes("preferred-master-cannot-serve");
}

#[test]
fn leader_stays_unless_another_would_do_better() {
    assert_passes("one-client-with-bad-link");
    assert_passes("every-master-has-a-fault");
    assert_passes("all-chunkservers-down");
}

#[test]
fn every_bug_has_a_scenario() {
    let missing: Vec<_> = Bug::ALL.into_iter().filter(|bug| !COVERED.contains(bug)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn punched_holes_survive_faults() {
    assert_passes("power-cut-after-punch");
    assert_passes("punch-under-other-lease");
    assert_passes("punch-misses-a-copy");
    assert_passes("writer-dies-in-a-hole");
}

#[test]
fn shards_survive_a_destroyed_region() {
    assert_passes("region-destroyed-with-shards");
}

#[test]
fn busy_log_heals_whenever_it_can_and_health_is_true() {
    assert_passes("busy-log-heals");
}

#[test]
fn repair_finishes_under_random_obstacles() {
    assert_passes("busy-under-random-obstacles");
}

#[test]
fn every_scenario_has_a_test() {
    let is_named = |word: &str| include_str!("bugs.rs").contains(&format!("{word:?}"));
    // Some tests join a name from a family and a member.
    let is_joined = |name: &str| match name.split_once('-') {
        Some(("tail" | "mirror" | "shared", member)) => is_named(member),
        _ => false,
    };
    let names = Scenario::all().map(Scenario::name);
    let untested: Vec<_> = names.filter(|name| !is_named(name) && !is_joined(name)).collect();
    assert_eq!(untested, [""; 0]);
}
