//! Makes room in a full table. One that is cleared whole serves nothing to a program that cycles through a few more
//! entries than it holds. Neither does one that evicts the least recently used.

/// One entry in this many goes.
const SHARE: u32 = 8;

/// Chooses the entries that stay, for `retain`.
#[derive(Debug, Default)]
pub(crate) struct EvictionFilter {
    seen: u32,
}

impl EvictionFilter {
    /// Whether the next entry stays.
    pub(crate) fn keeps(&mut self) -> bool {
        self.seen += 1;
        !self.seen.is_multiple_of(SHARE)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn cycle_through_more_entries_than_fit_finds_most_of_them() {
        let mut table = BTreeSet::new();
        let mut misses = 0;
        for entry in (0..1100).cycle().take(11_000) {
            if table.contains(&entry) {
                continue;
            }
            misses += 1;
            if table.len() >= 1000 {
                let mut filter = EvictionFilter::default();
                table.retain(|_| filter.keeps());
            }
            table.insert(entry);
        }
        assert!(misses < 4000, "{misses} misses");
    }
}
