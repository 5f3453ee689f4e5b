//! Checks staged chunks, and the index of imported chunks.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::ChunkId;

use super::{Findings, each};
use crate::chunk::ChunkRow;
use crate::key;
use crate::op::stage::{BY_TAG, IMPORTED, index_key};

/// Returns the staged chunks.
pub(super) fn check(findings: &mut Findings<'_>, chunks: &BTreeMap<ChunkId, ChunkRow>) -> BTreeSet<ChunkId> {
    let (mut imported, mut expected) = (BTreeSet::new(), BTreeSet::new());
    each(findings.state, IMPORTED, |key, tag| {
        let chunk = ChunkId::from_raw(key::number_at(key, IMPORTED.len()));
        findings.require(chunks.contains_key(&chunk), || {
            format!("{chunk} is listed as imported and does not exist")
        });
        imported.insert(chunk);
        expected.insert(index_key(tag, chunk));
    });
    let mut indexed = BTreeSet::new();
    each(findings.state, BY_TAG, |key, _| indexed.extend([key.to_vec()]));
    findings.require(indexed == expected, || {
        "the index of content tags does not match the imported chunks".into()
    });

    let mut staged = BTreeSet::new();
    for chunk in findings.state.staged_chunks(None, usize::MAX).into_iter().map(|it| it.chunk) {
        let is_valid = imported.contains(&chunk) && chunks.get(&chunk).is_some_and(ChunkRow::is_detached);
        findings.require(is_valid, || format!("{chunk} is staged, but is not a detached chunk with a tag"));
        findings.require(staged.insert(chunk), || format!("{chunk} is staged twice"));
    }
    staged
}
