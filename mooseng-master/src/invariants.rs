//! Support for the invariants that debug builds assert after each turn. Each type states its own, through `Validate`.
//!
//! They hold whatever peers send, and their cost does not grow with the number of files or chunks.

/// The entries that are checked at each end of a table.
const SAMPLED: usize = 8;

/// Returns the first and the last entries of a table. Ids rise, so new entries pass through the latter.
pub(crate) fn sample<I: DoubleEndedIterator>(
    entries: impl IntoIterator<IntoIter = I>,
) -> impl Iterator<Item = I::Item> {
    let mut entries = entries.into_iter();
    (0..2 * SAMPLED).map_while(move |at| if at < SAMPLED { entries.next() } else { entries.next_back() })
}

/// Asserts that a check has found the violation with these words.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_violates(result: Result<(), mooseng_types::validate::Violation>, words: &str) {
    assert!(result.as_ref().is_err_and(|violation| violation.0.contains(words)), "{result:?}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_covers_a_small_table_and_both_ends_of_a_large_one() {
        assert!(sample(0..5).eq(0..5));
        assert!(sample(0..1000).eq((0..8).chain((992..1000).rev())));
    }
}
