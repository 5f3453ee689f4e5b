//! Checks chunk reservations.

use std::collections::BTreeSet;

use mooseng_types::{ChunkId, FormatVersion, SessionId};

use super::{Findings, each};
use crate::chunk_reservation::{ChunkReservation, SessionReservations, position_of};
use crate::codec::v1::row::decode;
use crate::key;

pub(super) fn check(findings: &mut Findings<'_>) {
    let state = findings.state;
    // The reservations that the sessions list. Each is removed when its row is found, so those that remain lack one.
    let mut listed = BTreeSet::new();
    each(state, key::SESSION_RESERVATIONS, |key, value| {
        let session = SessionId::from_raw(key::number_at(key, key::SESSION_RESERVATIONS.len()));
        findings.require(state.session_table().session_exists(session), || {
            format!("{session} has chunk reservations and does not exist")
        });
        let SessionReservations(held) = decode(key, value);
        listed.extend(held.into_iter().map(|first| (session, first)));
    });
    each(state, key::CHUNK_RESERVATIONS, |key, value| {
        let first = ChunkId::from_raw(key::number_at(key, key::CHUNK_RESERVATIONS.len()));
        let row: ChunkReservation = decode(key, value);
        let (_, position) = position_of(first);
        // A reservation begins at an aligned id, which is its position 0.
        let is_valid =
            state.format_version() >= FormatVersion::PACKED && position == 0 && !row.servers.is_empty();
        findings.require(is_valid, || format!("the reservation at {first} is invalid"));
        let was_listed = listed.remove(&(row.session, first));
        findings
            .require(was_listed, || format!("the reservation at {first} is not listed with {}", row.session));
        for (_, chunk) in row.open_ids(first) {
            findings.require(state.chunk_table().has_issued(chunk), || {
                format!("{chunk} would be allocated again")
            });
            let is_unused = state.chunk(chunk).is_none() && !state.chunk_table().is_dead(chunk);
            findings.require(is_unused, || format!("{chunk} is reserved, but is also live or dead"));
        }
    });
    for (session, first) in listed {
        findings
            .require(false, || format!("{session} is listed with a reservation at {first} that it lacks"));
    }
}
