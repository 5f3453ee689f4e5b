//! The offsets of a listing (docs/design/fuse.md). Pure.
//!
//! The masters order a directory by cookies of 62 bits, but a 32-bit program gets `EOVERFLOW` for an offset beyond 31 bits.
//! An entry's offset is therefore only the upper half of its cookie, unless the next entry shares that half.

pub(super) const DOT: u64 = 1;
pub(super) const DOT_DOT: u64 = 2;
/// A *short* offset is this number plus the upper half of a cookie, and at most `SHORT_MAX`.
const FIRST_SHORT: u64 = 3;
const SHORT_MAX: u64 = i32::MAX as u64;
const LOWER_BITS: u32 = 31;
/// Marks a whole cookie that would look like a short offset.
const LONG: u64 = 1 << 62;

/// Returns the offset at which a listing continues after an entry. `next` is the cookie of the entry that follows, if any.
pub(super) fn after(cookie: u64, next: Option<u64>) -> u64 {
    let upper = cookie >> LOWER_BITS;
    let is_shared = next.is_some_and(|next| next >> LOWER_BITS == upper);
    if !is_shared && FIRST_SHORT + upper <= SHORT_MAX {
        FIRST_SHORT + upper
    } else if cookie <= SHORT_MAX {
        cookie | LONG
    } else {
        cookie
    }
}

/// Returns the cookie after which the masters continue a listing at this offset.
pub(super) fn cookie(offset: u64) -> u64 {
    if offset < FIRST_SHORT {
        0
    } else if offset <= SHORT_MAX {
        // This is the greatest cookie with the upper half that the short offset stands for.
        ((offset - FIRST_SHORT + 1) << LOWER_BITS) - 1
    } else {
        offset & !LONG
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COOKIES: [u64; 7] = [3, 9, 1 << 31, (5 << 31) + 1, (6 << 31) - 1, 6 << 31, (1 << 62) - 1];

    #[test]
    fn listing_continues_at_the_next_entry_without_any_state() {
        for (index, own) in COOKIES.into_iter().enumerate() {
            let next = COOKIES.get(index + 1).copied();
            let resumed = cookie(after(own, next));
            assert_eq!(COOKIES.into_iter().find(|other| *other > resumed), next);
        }
    }

    #[test]
    fn offset_is_short_unless_the_next_entry_is_close() {
        let is_short = |index: usize| after(COOKIES[index], Some(COOKIES[index + 1])) <= SHORT_MAX;
        assert_eq!([0, 1, 2, 3, 4, 5].map(is_short), [false, true, true, false, true, true]);
    }
}
