//! Injected bugs: each must be found within a bounded number of seeds.

use mooseng_sim::{Bug, Shape, run};

/// Seeds within which a bug of the masters must be found.
const SEEDS: u64 = 300;
/// Runs within which a data path bug must be found; about half a minute's worth.
const WORLDS: u64 = 1500;
/// Runs within which a repair bug must be found.
const HEALING: u64 = 100;
/// Invariants about file content.
const CONTENT: [&str; 4] = ["acked_is_durable", "content_is_current", "appends_are_whole", "open_is_kept"];

/// Asserts that any invariant detects the bug.
fn is_found(bug: Bug) {
    is_found_by(bug, &[""]);
}

/// Asserts that one of these invariants detects the bug.
fn is_found_by(bug: Bug, invariants: &[&str]) {
    let shape = |seed: u64| if seed.is_multiple_of(3) { Shape::Five } else { Shape::Three };
    assert!((1..=SEEDS).any(|seed| breaks(bug, invariants, seed, shape(seed))), "{}", bug.name());
}

/// Asserts that a content invariant detects the bug, trying several shapes.
fn loses_data(bug: Bug) {
    let shapes = [Shape::One, Shape::Three, Shape::Five];
    let mut worlds = (1..=WORLDS).map(|number| (number.div_ceil(3), shapes[(number % 3) as usize]));
    assert!(worlds.any(|(seed, shape)| breaks(bug, &CONTENT, seed, shape)), "{}", bug.name());
}

fn breaks(bug: Bug, invariants: &[&str], seed: u64, shape: Shape) -> bool {
    let violations = run(seed, shape, Some(bug)).violations;
    violations.iter().any(|violation| invariants.iter().any(|promise| violation.contains(promise)))
}

#[test]
fn a_log_that_acknowledges_before_it_syncs_is_found() {
    is_found(Bug::AckBeforeSync);
}

#[test]
fn a_voter_that_forgets_its_vote_is_found() {
    is_found(Bug::ForgetVote);
}

#[test]
fn a_log_that_loses_its_last_entry_is_found() {
    is_found(Bug::TruncateTail);
}

#[test]
fn a_store_that_tells_of_rows_before_it_has_them_is_found() {
    is_found(Bug::FlushBeforeWrite);
}

#[test]
fn a_chunkserver_that_does_not_sync_is_found() {
    is_found(Bug::SkipDataSync);
}

#[test]
fn a_client_that_does_not_keep_its_numbers_is_found() {
    is_found(Bug::FreshNumbers);
}

#[test]
fn a_leader_that_answers_after_its_lease_is_found() {
    is_found(Bug::SlowClock);
}

#[test]
fn a_restarted_voter_that_votes_at_once_is_found() {
    is_found(Bug::VoteAtOnce);
}

#[test]
fn a_master_that_applies_entries_twice_is_found() {
    is_found(Bug::DoubleApply);
}

#[test]
fn a_master_that_forgets_its_answers_is_found() {
    is_found(Bug::LoseReplies);
}

#[test]
fn a_snapshot_of_older_rows_is_found() {
    is_found_by(Bug::StaleSnapshot, &["state_machine_safety"]);
}

#[test]
fn a_snapshot_without_the_answers_is_found() {
    is_found_by(Bug::SnapshotWithoutReplies, &["state_machine_safety"]);
}

#[test]
fn a_client_that_counts_on_lost_bytes_is_found() {
    loses_data(Bug::OmitContinues);
}

#[test]
fn a_chunkserver_that_takes_a_loss_of_power_for_a_kill_is_found() {
    loses_data(Bug::HideLosses);
}

#[test]
fn a_client_that_does_not_sync_is_found() {
    loses_data(Bug::SkipSync);
}

#[test]
fn a_group_that_is_replaced_at_once_is_found() {
    is_found_by(Bug::ReplaceAtOnce, &["election_safety", "leader_completeness"]);
}

#[test]
fn chunks_behind_a_small_files_content_taken_for_holes_are_found() {
    loses_data(Bug::InlineHidesChunks);
}

#[test]
fn a_commit_of_a_version_that_no_copy_has_is_found() {
    loses_data(Bug::AdoptNothing);
}

#[test]
fn a_copy_made_again_in_the_place_of_one_moved_aside_is_found() {
    is_seldom_found(Bug::RecreateDamagedCopy, 151);
}

#[test]
fn a_copy_made_again_in_the_place_of_one_that_went_with_the_power_is_found() {
    loses_data(Bug::LoseCreateIntents);
}

#[test]
fn a_dead_writers_bytes_that_come_back_are_found() {
    loses_data(Bug::SkipTruncate);
}

#[test]
fn old_places_of_chunks_believed_after_others_have_written_are_found() {
    loses_data(Bug::StaleLocations);
}

#[test]
fn old_attributes_believed_at_an_open_are_found() {
    // Try the seed that last found the bug first.
    if !breaks(Bug::StaleAttributes, &CONTENT, 350, Shape::Five) {
        loses_data(Bug::StaleAttributes);
    }
}

#[test]
fn an_error_that_no_sync_carries_is_found() {
    loses_data(Bug::SwallowErrors);
}

#[test]
fn bytes_that_outlive_their_session_are_found() {
    let found = |seed| breaks(Bug::OutliveSession, &CONTENT, seed, Shape::Mixed);
    assert!((1..=SEEDS).any(found));
}

#[test]
fn a_client_that_drops_dirty_data_after_a_timeout_is_found() {
    // Every third seed has only server outages.
    assert!((1..=20).any(|third| breaks(
        Bug::GiveUpOnTimer,
        &["accepted_is_stored"],
        3 * third,
        Shape::Outages
    )));
}

#[test]
fn a_client_that_does_not_reclaim_its_session_is_found() {
    assert!((0..20).any(|third| breaks(
        Bug::NeverReclaim,
        &["accepted_is_stored"],
        3 * third + 1,
        Shape::Outages
    )));
}

#[test]
fn damage_that_vouches_for_itself_is_found() {
    loses_data(Bug::TrustDamage);
}

#[test]
fn an_append_over_what_others_have_appended_is_found() {
    loses_data(Bug::AppendAtCachedEnd);
}

#[test]
fn a_copy_in_doubt_that_passes_for_a_whole_one_is_found() {
    loses_data(Bug::ReadInDoubt);
}

#[test]
fn bytes_behind_what_was_committed_that_pass_for_content_are_found() {
    let found = |seed| breaks(Bug::ReadPastEnd, &CONTENT, seed, Shape::Mixed);
    assert!((1..=SEEDS).any(found));
}

#[test]
fn a_list_of_open_files_that_claims_to_know_of_opens_under_way_is_found() {
    loses_data(Bug::OverstateOpenList);
}

#[test]
fn a_close_that_does_not_ask_for_what_was_sent_before_it_is_found() {
    // The bug needs a power cut of all copies between a close and the next sync, and no later write to the chunk.
    let found = |seed| breaks(Bug::CloseUnchecked, &CONTENT, seed, Shape::Mixed);
    assert!((1..=WORLDS).any(found), "{}", Bug::CloseUnchecked.name());
}

#[test]
fn a_client_that_blames_a_healthy_server_for_the_silence_of_another_is_found() {
    let found = |seed| breaks(Bug::BlameTheFirst, &["none_is_blamed_falsely"], seed, Shape::Healing);
    assert!((1..=SEEDS).any(found));
}

#[test]
fn a_part_that_stays_connected_when_the_level_rises_beyond_it_is_found() {
    let found = |seed| breaks(Bug::LeaveConnected, &["level_is_known"], seed, Shape::Mixed);
    assert!((1..=SEEDS).any(found));
}

#[test]
fn a_client_that_goes_on_believing_what_it_was_told_to_forget_is_found() {
    read_leases_are_watched(Bug::AckWithoutInvalidating, "linearizable", 120);
}

#[test]
fn a_client_that_keeps_to_itself_what_it_has_open_is_found() {
    read_leases_are_watched(Bug::HideLocalOpen, "open_is_kept", 1036);
}

#[test]
fn a_client_that_lets_a_copy_be_made_anew_which_a_lost_disk_had_is_found() {
    is_seldom_found(Bug::RecreateLostCopy, 230);
}

/// Asserts that the bug is found in runs with read leases (every other seed), starting with a seed that found it.
fn read_leases_are_watched(bug: Bug, promise: &str, first: u64) {
    let shapes = [Shape::ThreeCells, Shape::Three, Shape::Five];
    let mut worlds = (0..WORLDS).flat_map(|number| shapes.map(|shape| (first + 2 * number, shape)));
    assert!(worlds.any(|(seed, shape)| breaks(bug, &[promise], seed, shape)), "{}", bug.name());
}

/// Asserts that differing copies or wrong content reveal the bug, in runs with long server absences and lost disks.
/// About one run in several hundred finds it. Starts with the seed that last did, since runs change with the code.
fn is_seldom_found(bug: Bug, last: u64) {
    let found = |seed| breaks(bug, &["alike", CONTENT[0], CONTENT[1], CONTENT[2]], seed, Shape::Healing);
    assert!(found(last) || (1..=WORLDS).any(found), "{}", bug.name());
}

/// Asserts that one of these invariants detects the bug in runs with long server absences and lost disks.
fn healing_is_watched(bug: Bug, invariants: &[&str]) {
    let found = |seed| breaks(bug, invariants, seed, Shape::Healing);
    assert!((1..=HEALING).any(found), "{}", bug.name());
}

#[test]
fn a_client_that_confirms_before_what_it_has_closed_is_saved_is_found() {
    is_found_by(Bug::AckBeforeWriteBack, &["content_is_current"]);
}

#[test]
fn a_client_that_confirms_before_the_masters_know_its_changes_is_found() {
    let found = |seed| breaks(Bug::AckBeforeDelegatedOps, &["content_is_current"], seed, Shape::Mixed);
    assert!((1..=SEEDS).any(found), "{}", Bug::AckBeforeDelegatedOps.name());
}

#[test]
fn a_client_that_does_not_tell_a_new_leader_what_it_holds_back_is_found() {
    // The leader must change between a close and the acknowledgement that the masters have the content.
    let found = |seed| breaks(Bug::HideDirtyFiles, &CONTENT, seed, Shape::Erasure);
    assert!((1..=WORLDS).any(found), "{}", Bug::HideDirtyFiles.name());
}

#[test]
fn a_copy_taken_away_while_the_others_are_unverified_is_found() {
    healing_is_watched(Bug::SkipVerification, &["deletion"]);
}

#[test]
fn a_copy_that_is_counted_before_it_was_verified_is_found() {
    healing_is_watched(Bug::CountUnfetched, &["deletion"]);
}

#[test]
fn a_copy_repaired_from_a_stale_source_is_found() {
    healing_is_watched(Bug::FetchStale, &["alike", CONTENT[0], CONTENT[1], CONTENT[2]]);
}

#[test]
fn a_job_that_is_forgotten_when_another_master_leads_is_found() {
    healing_is_watched(Bug::ForgetJobs, &["heals"]);
}

#[test]
fn a_deletion_without_quarantine_is_found() {
    healing_is_watched(Bug::SkipQuarantine, &["deletion"]);
}

/// Asserts that the bug is found in runs with erasure coding.
fn parts_are_watched(bug: Bug, invariants: &[&str]) {
    let found = |seed| breaks(bug, invariants, seed, Shape::Erasure);
    assert!((1..=HEALING).any(found), "{}", bug.name());
}

#[test]
fn a_part_that_does_not_go_with_the_others_is_found() {
    parts_are_watched(Bug::EncodeShort, &["parity_matches", "no_write_hole", CONTENT[0], CONTENT[1]]);
}

#[test]
fn a_part_that_is_taken_for_another_one_is_found() {
    parts_are_watched(Bug::WrongShard, &["parity_matches", "no_write_hole", CONTENT[0], CONTENT[1]]);
}

#[test]
fn parity_of_something_else_beside_new_data_is_found() {
    parts_are_watched(Bug::OldParity, &["no_write_hole"]);
}

#[test]
fn a_patch_that_is_forgotten_when_its_chunk_is_made_whole_is_found() {
    // A client must write to an erasure-coded chunk and read that range after it is decoded.
    assert!((1..=SEEDS).any(|seed| breaks(Bug::ForgetPatch, &CONTENT, seed, Shape::Erasure)));
}

#[test]
fn copies_that_go_before_the_parts_made_of_them_are_verified_are_found() {
    parts_are_watched(
        Bug::CountUnfetched,
        &["deletion", "parity_matches", "no_write_hole", CONTENT[0], CONTENT[1]],
    );
}
