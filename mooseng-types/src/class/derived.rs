//! Derived classes, whose names are their definitions: `3` keeps three copies, and `gold.trash-24h` is its *base*
//! `gold` with another trash retention.

use super::{ClassName, StorageClass};
use crate::goal::Goal;

/// Users may derive classes until there are this many. Only administrators can create more.
pub const CLASSES_MAX: usize = super::CLASSES_MAX - 32;
const INFIX: &str = ".trash-";
const HOUR_S: u32 = 3600;

/// Returns the name of a class with another retention.
#[must_use]
pub fn name(base: &str, retention_s: u32) -> String {
    match retention_s % HOUR_S {
        0 => format!("{base}{INFIX}{}h", retention_s / HOUR_S),
        _ => format!("{base}{INFIX}{retention_s}s"),
    }
}

/// Returns the base of a name, and the retention if it has one.
#[must_use]
pub fn split(text: &str) -> (&str, Option<u32>) {
    let parts = text.split_once(INFIX).and_then(|(base, time)| {
        let retention_s = crate::time::parse(time).ok()?.as_secs().try_into().ok()?;
        // Only the spelling that `name` produces counts, so that each class has one name.
        (name(base, retention_s) == text).then_some((base, Some(retention_s)))
    });
    parts.unwrap_or((text, None))
}

/// Returns the number of copies that a name from `1` to `9` stands for.
#[must_use]
pub fn copies(name: &str) -> Option<u8> {
    match name.as_bytes() {
        [digit @ b'1'..=b'9'] => Some(digit - b'0'),
        _ => None,
    }
}

/// Returns the class that a name defines. That is its base if the retention is the same. `find` looks up an existing
/// class; a base that does not exist must be a number of copies.
pub fn define(text: &str, find: impl FnOnce(&ClassName) -> Option<StorageClass>) -> Option<StorageClass> {
    let (base, retention_s) = split(text);
    let base_name = ClassName::parse(base).ok()?;
    let base = find(&base_name).or_else(|| Some(StorageClass::new(base_name, Goal::any(copies(base)?))))?;
    match retention_s.filter(|seconds| *seconds != base.trash_retention_s) {
        Some(trash_retention_s) => {
            Some(StorageClass { name: ClassName::parse(text).ok()?, trash_retention_s, ..base })
        }
        None => Some(base),
    }
}
