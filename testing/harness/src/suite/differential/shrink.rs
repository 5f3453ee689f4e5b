//! Shortens a failing program by removing steps.

use anyhow::Result;

/// Removes ever smaller runs of steps while `fails` holds for the rest, until no single step can go or `is_late`.
pub(super) fn shrink<T: Clone>(
    mut steps: Vec<T>,
    is_late: impl Fn() -> bool,
    mut fails: impl FnMut(&[T]) -> Result<bool>,
) -> Result<Vec<T>> {
    let mut run = steps.len().div_ceil(2);
    loop {
        let (before, mut end) = (steps.len(), steps.len());
        while end > 0 && !is_late() {
            let start = end.saturating_sub(run);
            let rest = [&steps[..start], &steps[end..]].concat();
            if fails(&rest)? {
                steps = rest;
            }
            end = start;
        }
        if is_late() || (run <= 1 && steps.len() == before) {
            return Ok(steps);
        }
        run = run.min(steps.len()).div_ceil(2).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_needed_steps_remain() {
        let fails = |steps: &[u32]| Ok([3, 4, 71].iter().all(|needed| steps.contains(needed)));
        assert_eq!(shrink((0..100).collect(), || false, fails).unwrap(), [3, 4, 71]);
        assert_eq!(shrink((0..100).collect(), || true, fails).unwrap().len(), 100);
    }
}
