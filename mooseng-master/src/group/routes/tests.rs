//! Tests the routes of master 1.

use super::*;
use crate::group::testing::{config, voter};

const SECOND: Duration = Duration::from_secs(1);

/// Returns the routes after a second, in which the `moved` masters claim the address `new:N`.
fn after_claims(voters: u16, moved: &[u16], connected: &[u16]) -> Routes {
    let mut routes = Routes::default();
    routes.follow(&(1..=voters).map(voter).collect::<Vec<_>>(), Duration::ZERO);
    connected.iter().for_each(|&number| routes.connected(number.into(), &voter(number).address));
    for &number in moved {
        let claim =
            AddressClaim { address: format!("new:{number}"), last_index: 7, ..AddressClaim::default() };
        routes.claimed(voter(number).id, claim, SECOND);
        routes.reached(voter(number).id, &format!("new:{number}"));
    }
    routes.search(&config(voters.into()), false, SECOND, SECOND);
    routes
}

#[test]
fn claim_is_followed_only_if_the_unmoved_voters_are_no_majority() {
    for (voters, moved, dialled) in [
        (2, &[2][..], "new:2"),
        (3, &[2], "m2:1"),
        (3, &[2, 3], "new:2"),
        (4, &[2, 3], "new:2"),
        (5, &[2, 3], "m2:1"),
    ] {
        assert_eq!(
            after_claims(voters, moved, &[]).address(voter(2).id).unwrap(),
            dialled,
            "{voters} {moved:?}"
        );
    }
}

#[test]
fn copies_are_ignored_while_the_originals_answer() {
    let routes = after_claims(3, &[2, 3], &[2, 3]);
    assert_eq!(routes.address(voter(2).id).unwrap(), "m2:1");
    assert_eq!(routes.accepted(voter(2).id, 0), None);
}

#[test]
fn move_needs_all_acknowledged_entries_and_a_fresh_claim() {
    let mut routes = after_claims(3, &[2], &[3]);
    assert_eq!(routes.accepted(voter(2).id, 8), None);
    assert_eq!(routes.accepted(voter(2).id, 7).unwrap(), "new:2");
    routes.search(&config(3), false, SECOND, SECOND + CLAIM_EXPIRY);
    assert_eq!(routes.accepted(voter(2).id, 7), None);
}

#[test]
fn only_a_moved_master_alternates_with_the_configured_address() {
    let (mut routes, mut own) = (after_claims(3, &[], &[]), config(3));
    own.peers[1].address = "new:2".into();
    for (second, has_moved, dialled) in
        [(2, false, "m2:1"), (3, true, "new:2"), (4, true, "m2:1"), (5, true, "new:2")]
    {
        routes.search(&own, has_moved, SECOND, SECOND * second);
        assert_eq!(routes.address(voter(2).id).unwrap(), dialled);
    }
    routes.connected(2, "new:2");
    assert!(!routes.search(&own, false, SECOND, SECOND * 9), "the link outlasts the record of its own move");
}

#[test]
fn move_needs_an_answer_at_the_claimed_address() {
    for follows in [false, true] {
        let (mut routes, id) = (after_claims(3, &[2], &[3]), voter(2).id);
        routes.claimed(
            id,
            AddressClaim { address: "other:2".into(), follows, ..AddressClaim::default() },
            SECOND,
        );
        routes.reached(id, "new:2");
        assert_eq!(routes.accepted(id, 0), None);
        assert_eq!(Vec::from_iter(routes.unreached_claims()), [(id, "other:2".into())]);
        routes.reached(id, "other:2");
        assert_eq!(routes.accepted(id, 0).unwrap(), "other:2");
        assert_eq!(routes.unreached_claims().count(), 0);
    }
}
