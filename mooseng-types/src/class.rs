//! Storage classes: the goal for each state of an object's content.

#[doc(hidden)]
pub mod derived;

use std::fmt;

use crate::goal::{Goal, Strictness};

/// Maximum classes per cluster.
pub const CLASSES_MAX: usize = 256;
/// Maximum length of a description in bytes.
pub const DESCRIPTION_MAX: usize = 255;

/// The name of a class: 1 to 64 letters, digits, `-`, `_`, `.` and `+`, the first of them a letter or digit. MooseFS's `2CP` and
/// `EC4+1` are names.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClassName(Box<str>);

/// An invalid class name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not a valid class name: use 1 to 64 letters, digits and - _ . +, first a letter or digit")]
pub struct ClassNameError(String);

impl ClassName {
    /// Maximum length of a name in bytes.
    pub const LENGTH_MAX: usize = 64;

    /// Checks `text`.
    ///
    /// # Errors
    ///
    /// [`ClassNameError`] if `text` is not a valid name.
    pub fn parse(text: &str) -> Result<Self, ClassNameError> {
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'+');
        let is_valid = text.len() <= Self::LENGTH_MAX
            && text.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric())
            && text.bytes().all(is_allowed);
        if is_valid {
            Ok(Self(text.into()))
        } else {
            Err(ClassNameError(text.chars().take(Self::LENGTH_MAX + 1).collect()))
        }
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClassName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ClassName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A state of content, each with a goal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ClassState {
    /// It is being written for the first time.
    Create,
    /// It is in use.
    Keep,
    /// It has not been changed for long.
    Archive,
    /// Its file has been deleted and can still be restored.
    Trash,
}

impl ClassState {
    /// All states.
    pub const ALL: [Self; 4] = [Self::Create, Self::Keep, Self::Archive, Self::Trash];

    /// Its name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Keep => "keep",
            Self::Archive => "archive",
            Self::Trash => "trash",
        }
    }
}

impl fmt::Display for ClassState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A storage policy for the content of objects. Times are whole seconds, as stored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StorageClass {
    /// The class name.
    pub name: ClassName,
    /// The goal of content in use, and the default for the other states.
    pub keep: Goal,
    /// The goal of content being written for the first time.
    pub create: Option<Goal>,
    /// The goal of content unchanged for [`StorageClass::archive_delay_s`].
    pub archive: Option<Goal>,
    /// The goal of deleted files that are kept for [`StorageClass::trash_retention_min_s`] or longer.
    pub trash: Option<Goal>,
    /// How long content is left unchanged before it is archived.
    pub archive_delay_s: u32,
    /// Shorter files are not archived.
    pub archive_length_min_bytes: u64,
    /// How long a deleted object can be restored; 0 deletes it immediately.
    pub trash_retention_s: u32,
    /// The `trash` goal applies only if deleted files are kept for at least this long. Otherwise their content keeps
    /// its goal.
    pub trash_retention_min_s: u32,
    /// The label strictness for goals that do not specify one.
    pub strictness: Strictness,
    /// If several classes apply to a chunk, the highest priority wins.
    pub priority: u8,
    /// A free-text description.
    pub description: String,
}

impl StorageClass {
    /// One day, as in MooseFS.
    pub const ARCHIVE_DELAY_S: u32 = 24 * 60 * 60;

    /// A class with this goal for everything.
    #[must_use]
    pub const fn new(name: ClassName, keep: Goal) -> Self {
        Self {
            name,
            keep,
            create: None,
            archive: None,
            trash: None,
            archive_delay_s: Self::ARCHIVE_DELAY_S,
            archive_length_min_bytes: 0,
            trash_retention_s: 0,
            trash_retention_min_s: 0,
            strictness: Strictness::Standard,
            priority: 0,
            description: String::new(),
        }
    }

    /// The goal for content in this state.
    #[must_use]
    pub fn goal(&self, state: ClassState) -> &Goal {
        self.explicit_goal(state).unwrap_or(&self.keep)
    }

    /// Returns the goal set explicitly for this state.
    #[must_use]
    pub const fn explicit_goal(&self, state: ClassState) -> Option<&Goal> {
        match state {
            ClassState::Create => self.create.as_ref(),
            ClassState::Keep => Some(&self.keep),
            ClassState::Archive => self.archive.as_ref(),
            ClassState::Trash => self.trash.as_ref(),
        }
    }

    /// Whether any state is erasure-coded.
    #[must_use]
    pub fn is_coded(&self) -> bool {
        ClassState::ALL
            .into_iter()
            .filter_map(|state| self.explicit_goal(state))
            .any(|goal| goal.code().is_some())
    }

    /// Whether the goal of any state names a region.
    #[must_use]
    pub fn names_regions(&self) -> bool {
        let mut goals = ClassState::ALL.into_iter().filter_map(|state| self.explicit_goal(state));
        goals.any(|goal| !goal.regions().is_empty())
    }

    /// Returns the state of a live file's content, given its length and the time since its last change.
    #[must_use]
    pub const fn state_in_use(&self, length_bytes: u64, unchanged_s: u64) -> ClassState {
        let is_old = unchanged_s >= self.archive_delay_s as u64;
        if self.archive.is_some() && is_old && length_bytes >= self.archive_length_min_bytes {
            ClassState::Archive
        } else {
            ClassState::Keep
        }
    }

    /// Returns the label strictness in this state.
    #[must_use]
    pub fn strictness(&self, state: ClassState) -> Strictness {
        self.goal(state).strictness().unwrap_or(self.strictness)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moosefs_class_names_are_valid() {
        for good in ["2CP", "EC4+1", "a", "x.y-z_9", &"x".repeat(64)] {
            assert_eq!(ClassName::parse(good).unwrap().as_str(), good);
        }
        for bad in ["", "-x", ".", "a b", "a/b", "é", &"x".repeat(65)] {
            assert!(ClassName::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn archive_state_needs_min_length_and_delay() {
        let goal: Goal = "2".parse().unwrap();
        let plain = StorageClass::new(ClassName::parse("x").unwrap(), goal.clone());
        let class = StorageClass {
            archive: Some(goal),
            archive_delay_s: 60,
            archive_length_min_bytes: 10,
            ..plain.clone()
        };
        assert_eq!(class.state_in_use(10, 60), ClassState::Archive);
        assert_eq!(class.state_in_use(10, 59), ClassState::Keep);
        assert_eq!(class.state_in_use(9, u64::MAX), ClassState::Keep);
        assert_eq!(plain.state_in_use(u64::MAX, u64::MAX), ClassState::Keep, "the class has no archive goal");
    }

    #[test]
    fn state_without_goal_falls_back_to_keep() {
        let goal = |text: &str| text.parse::<Goal>().unwrap();
        let class = StorageClass {
            create: Some(goal("ssd:loose")),
            strictness: Strictness::Strict,
            ..StorageClass::new(ClassName::parse("x").unwrap(), goal("2A"))
        };
        assert_eq!(class.goal(ClassState::Create), &goal("ssd:loose"));
        assert_eq!(class.goal(ClassState::Trash), &goal("2A"));
        let strict = ClassState::ALL.map(|state| class.strictness(state));
        assert_eq!(strict[..2], [Strictness::Loose, Strictness::Strict]);
    }
}
