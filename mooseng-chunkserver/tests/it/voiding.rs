//! Write tokens that a snapshot or a clone has voided.

use std::time::Instant;

use mooseng_protocol::pb;
use mooseng_protocol::schema::{EndedLease, VoidTokens};
use mooseng_protocol::token::{Token, TokenKey};
use mooseng_types::ChunkCause;

use crate::master::Master;
use crate::support::{Server, TIMEOUT, fault, read, start, token, write, write_request};

const CHUNK: u64 = 7;

/// Writes one byte with a token that expires before every voiding's limit. Returns the server at fault and the cause.
fn write_byte(first: &Server, chain: &[pb::ServerAddress], byte: u8) -> Option<(u32, ChunkCause)> {
    let key = TokenKey::new(&[0x42; 32]);
    let lease = key.verify(&token(CHUNK, 1, 1, true), 0).unwrap();
    let earlier = key.sign(&Token { expiry_unix_s: u64::MAX - 1, ..lease }).to_vec().into();
    let request = write_request(&earlier, CHUNK, 0, &[byte], chain);
    let error = write(&mut first.connect(), &request, &[byte]).err()?;
    Some(fault(&error).unwrap())
}

/// Writes until the leader's command has taken effect, and returns the refusal.
fn await_refusal(first: &Server, chain: &[pb::ServerAddress]) -> (u32, ChunkCause) {
    let begun = Instant::now();
    loop {
        if let Some(refusal) = write_byte(first, chain, 0) {
            return refusal;
        }
        assert!(begun.elapsed() < TIMEOUT, "the token stays valid");
    }
}

#[test]
fn write_that_the_first_server_has_admitted_outlasts_a_voiding_but_not_its_lease() {
    let mut master = Master::new();
    let first = start(vec![]);
    let next = start(vec![master.address()]);
    master.accept();
    master.next_report(3);
    let chain = [pb::ServerAddress { server: 2, address: next.address(), region: String::new() }];
    let voiding = VoidTokens { cell: 0, expiring_before_unix_s: u64::MAX, since_unix_s: 1, ended: vec![] };
    master.push(&voiding);
    assert_eq!(await_refusal(&next, &[]).1, ChunkCause::TokenExpired);
    assert_eq!(write_byte(&first, &chain, 9), None);
    assert_eq!(read(&mut next.connect(), CHUNK, 1, 0, 1).unwrap().1, [9]);
    master.push(&VoidTokens { ended: vec![EndedLease { chunk: CHUNK, version: 1 }], ..voiding });
    assert_eq!(await_refusal(&first, &chain).1, ChunkCause::TokenExpired);
}
