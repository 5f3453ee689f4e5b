//! Tests that a broken invariant of a copy is detected.

use super::*;
use crate::store::chunk::{Phase, State};

fn written(store: &Store) -> Arc<Chunk> {
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token(id(1), 0, 1, true), 0, b"data").unwrap();
    chunk
}

#[track_caller]
fn detects(what: &str, bug: impl FnOnce(&Chunk, &mut State)) {
    let (_, _, store, _) = memory(1 << 30);
    let chunk = written(&store);
    let mut state = chunk.lock();
    bug(&chunk, &mut state);
    let violation = chunk.validate(&state).unwrap_err();
    assert!(violation.0.contains(what), "{violation}");
}

#[test]
fn violations_are_detected() {
    detects("misstate", |_, state| state.version = version(2));
    detects("misstate", |_, state| state.in_doubt = true);
    detects("in place", |_, state| state.packed = true);
    detects("checksums", |_, state| state.open.as_mut().unwrap().length += BLOCK_SIZE);
    detects("future changes", |_, state| state.open.as_mut().unwrap().synced = 9);
    detects("unsynced", |_, state| state.open.as_mut().unwrap().dirty = false);
    detects("is open", |chunk, state| {
        state.phase = Phase::Broken;
        chunk.unpublish();
    });
}

#[test]
#[cfg_attr(debug_assertions, should_panic(expected = "misstate"))]
fn only_debug_builds_validate_copies() {
    let (_, _, store, _) = memory(1 << 30);
    let chunk = written(&store);
    chunk.unpublish();
    assert!(!chunk.is_gone());
}
