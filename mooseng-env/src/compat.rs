//! Deprecated names of the public API. Each forwards to its replacement.

#![expect(deprecated, reason = "defines the deprecated names")]

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use mooseng_types::FormatVersions;

use crate::config::ConfigError;
use crate::disk::CacheBypass;
use crate::{Buffer, BufferPool};

#[deprecated(note = "use `Standby`")]
#[doc(hidden)]
pub type StandIn<T> = crate::Standby<T>;

#[deprecated(note = "use `disk::CacheBypass`")]
#[doc(hidden)]
pub type PastCache = crate::disk::CacheBypass;

#[deprecated(note = "use `config::format_versions`")]
#[doc(hidden)]
pub fn levels(level_max: Option<u16>) -> Result<FormatVersions, ConfigError> {
    crate::config::format_versions(level_max)
}

#[deprecated(note = "use `daemon::disable_huge_pages`")]
#[doc(hidden)]
pub fn keep_pages_small() {
    crate::daemon::disable_huge_pages()
}

impl BufferPool {
    #[deprecated(note = "use `take_unbounded`")]
    #[doc(hidden)]
    pub fn lend(self: &Arc<Self>, length: usize) -> Buffer {
        self.take_unbounded(length)
    }
}

impl CacheBypass {
    #[deprecated(note = "use `applies_to`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_for(length: u64, is_full_copy: bool) -> bool {
        Self::applies_to(length, is_full_copy)
    }
}

#[doc(hidden)]
pub mod stand_in {
    pub use super::StandIn;
}

#[doc(hidden)]
pub mod handover {
    pub use crate::fd_passing::{Mailbox, send};
}

// The locks of `parking_lot` lack these traits, which the released types have.
impl UnwindSafe for BufferPool {}
impl RefUnwindSafe for BufferPool {}
impl UnwindSafe for crate::MemoryDisk {}
impl RefUnwindSafe for crate::MemoryDisk {}
impl<T> UnwindSafe for crate::Standby<T> {}
impl<T> RefUnwindSafe for crate::Standby<T> {}

// These have them through their fields.
const _: () = {
    const fn is_unwind_safe<T: UnwindSafe + RefUnwindSafe>() {}
    is_unwind_safe::<Buffer>();
};

#[cfg(test)]
mod tests {
    #[test]
    fn deprecated_names_still_work() {
        let _: Option<(crate::stand_in::StandIn<u8>, crate::handover::Mailbox)> = None;
        assert!(crate::disk::PastCache::is_for(crate::disk::READ_MAX, true));
        assert_eq!(crate::config::levels(None), crate::config::format_versions(None));
    }
}
