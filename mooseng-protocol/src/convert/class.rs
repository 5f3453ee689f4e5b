//! Wire conversion of storage classes. Goals are sent as display text.

use mooseng_types::{
    ClassName, ClassNameError, ClassState, DESCRIPTION_MAX, Goal, GoalError, StorageClass, Strictness,
};

use crate::pb;
use crate::status::CallError;

/// An invalid storage class in a message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BadClass {
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] ClassNameError),
    /// A goal is invalid.
    #[error("{state} \"{text}\": {source}")]
    Goal {
        /// The state that the goal is for.
        state: ClassState,
        /// The goal text.
        text: String,
        /// The parse error.
        source: GoalError,
    },
    /// There is no goal for content in use.
    #[error("a class needs a goal for content in use: give keep")]
    NoKeep,
    /// The strictness is invalid.
    #[error("strictness \"{0}\": give loose, std or strict")]
    Strictness(String),
    /// The priority is too high.
    #[error("priority {0}: give 0 to 255")]
    Priority(u32),
    /// The description is too long.
    #[error("the description has {0} bytes, at most {DESCRIPTION_MAX} are kept")]
    Description(usize),
}

impl From<BadClass> for CallError {
    fn from(bad: BadClass) -> Self {
        Self::Rejected { message: bad.to_string() }
    }
}

fn goal(state: ClassState, text: &str) -> Result<Option<Goal>, BadClass> {
    if text.is_empty() {
        return Ok(None);
    }
    let bad = |source| BadClass::Goal { state, text: text.to_owned(), source };
    text.parse().map(Some).map_err(bad)
}

impl TryFrom<&pb::StorageClass> for StorageClass {
    type Error = BadClass;

    fn try_from(class: &pb::StorageClass) -> Result<Self, BadClass> {
        let strictness = match class.strictness.as_str() {
            "" => Strictness::default(),
            text => Strictness::parse(text).ok_or_else(|| BadClass::Strictness(text.to_owned()))?,
        };
        if class.description.len() > DESCRIPTION_MAX {
            return Err(BadClass::Description(class.description.len()));
        }
        Ok(Self {
            name: ClassName::parse(&class.name)?,
            keep: goal(ClassState::Keep, &class.keep)?.ok_or(BadClass::NoKeep)?,
            create: goal(ClassState::Create, &class.create)?,
            archive: goal(ClassState::Archive, &class.archive)?,
            trash: goal(ClassState::Trash, &class.trash)?,
            archive_delay_s: class.archive_delay_s,
            archive_length_min_bytes: class.archive_length_min_bytes,
            trash_retention_s: class.trash_retention_s,
            trash_retention_min_s: class.trash_retention_min_s,
            strictness,
            priority: u8::try_from(class.priority).map_err(|_| BadClass::Priority(class.priority))?,
            description: class.description.clone(),
        })
    }
}

impl From<&StorageClass> for pb::StorageClass {
    fn from(class: &StorageClass) -> Self {
        let goal = |state| class.explicit_goal(state).map_or_else(String::new, ToString::to_string);
        Self {
            name: class.name.to_string(),
            create: goal(ClassState::Create),
            keep: goal(ClassState::Keep),
            archive: goal(ClassState::Archive),
            trash: goal(ClassState::Trash),
            archive_delay_s: class.archive_delay_s,
            archive_length_min_bytes: class.archive_length_min_bytes,
            trash_retention_s: class.trash_retention_s,
            trash_retention_min_s: class.trash_retention_min_s,
            strictness: class.strictness.to_string(),
            priority: class.priority.into(),
            description: class.description.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message() -> pb::StorageClass {
        pb::StorageClass {
            name: "gold".into(),
            create: "ssd".into(),
            keep: "A,B".into(),
            archive_delay_s: 60,
            strictness: "strict".into(),
            priority: 7,
            description: "d".into(),
            ..Default::default()
        }
    }

    #[test]
    fn class_round_trips() {
        let class = StorageClass::try_from(&message()).unwrap();
        assert_eq!(class.goal(ClassState::Archive).to_string(), "A,B");
        assert_eq!(pb::StorageClass::from(&class), message());
    }

    #[test]
    fn invalid_class_error_names_the_problem() {
        let wrong = |change: fn(&mut pb::StorageClass)| {
            let mut class = message();
            change(&mut class);
            StorageClass::try_from(&class).unwrap_err().to_string()
        };
        assert!(wrong(|class| class.name = "a b".into()).contains("not a valid class name"));
        assert!(wrong(|class| class.keep = String::new()).contains("give keep"));
        assert!(wrong(|class| class.strictness = "x".into()).contains("give loose"));
        assert!(wrong(|class| class.priority = 256).contains("0 to 255"));
        assert!(wrong(|class| class.description = "x".repeat(256)).contains("256 bytes"));
        let goal = wrong(|class| class.trash = "A+".into());
        assert_eq!(goal, "trash \"A+\": at character 3: expected a label, ! or [, found the end");
    }
}
