//! Deprecated names of the public API. Each forwards to its replacement.

use crate::Kernel;

impl Kernel {
    #[deprecated(note = "use `is_supported`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_here(self) -> bool {
        self.is_supported()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    #[expect(deprecated, reason = "tests the deprecated names")]
    fn deprecated_names_still_work() {
        assert!(crate::Kernel::Scalar.is_here());
    }
}
