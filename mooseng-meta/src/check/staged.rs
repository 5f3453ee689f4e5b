//! Checks staged chunks, and the index of imported chunks.
//!
//! A *staged* chunk holds data from another cell that no file has taken yet. The index finds an imported chunk by its
//! content tag.

use mooseng_types::ChunkId;

use super::balance::Balance;
use super::id_set::IdSet;
use super::{Findings, each};
use crate::key;
use crate::op::stage::{BY_TAG, IMPORTED, index_key};

/// Staged chunks that are read at once. The first round of a mirror stages all.
const PAGE: usize = 4096;

/// Returns the staged chunks, except shared ones, whose references `trees` checks.
pub(super) fn check(findings: &mut Findings<'_>, live: &IdSet) -> IdSet {
    let state = findings.state;
    let mut imported = IdSet::default();
    // The check asks only whether the two tables agree as a whole, so all facts have the subject 0.
    let mut index = Balance::new(0);
    let fact = |key: &[u8]| [xxhash_rust::xxh3::xxh3_64(key), 0];
    each(state, IMPORTED, |key, tag| {
        let chunk = ChunkId::from_raw(key::number_at(key, IMPORTED.len()));
        findings.require(live.contains(chunk.raw()), || {
            format!("{chunk} is listed as imported and does not exist")
        });
        imported.insert(chunk.raw());
        index.add(0, fact(&index_key(tag, chunk)), 1);
    });
    each(state, BY_TAG, |key, _| index.subtract(0, fact(key), 1));
    findings.require(!index.has_suspects(), || {
        "the index of content tags does not match the imported chunks".into()
    });

    let mut staged = IdSet::default();
    let mut from = None;
    loop {
        let mut page = state.imports().staged_chunks(from.as_ref(), PAGE + 1);
        // The one chunk too many is the start of the next page.
        from = if page.len() > PAGE { page.pop() } else { None };
        for chunk in page
            .into_iter()
            .map(|staged| staged.chunk)
            .filter(|chunk| !state.tables.shared_chunks().is_shared_chunk(*chunk))
        {
            let is_detached = || state.tables.chunk(chunk).is_some_and(|row| row.is_detached());
            findings.require(imported.contains(chunk.raw()) && is_detached(), || {
                format!("{chunk} is staged, but is not a detached chunk with a tag")
            });
            let is_first = staged.insert(chunk.raw());
            findings.require(is_first, || format!("{chunk} is staged twice"));
        }
        if from.is_none() {
            return staged;
        }
    }
}
