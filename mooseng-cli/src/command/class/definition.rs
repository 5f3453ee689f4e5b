//! The definition of a storage class, as class files and JSON show it.

use mooseng_protocol::pb;
use mooseng_types::{StorageClass, Strictness};
use serde::{Deserialize, Serialize};

use crate::output;

/// A class definition as written in the file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Definition {
    pub(super) name: String,
    pub(super) keep: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) create: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) archive: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) trash: Option<String>,
    pub(super) archive_delay_s: u32,
    pub(super) archive_length_min_bytes: u64,
    pub(super) trash_retention_s: u32,
    pub(super) trash_retention_min_s: u32,
    pub(super) strictness: String,
    pub(super) priority: u32,
    pub(super) description: String,
}

impl Default for Definition {
    fn default() -> Self {
        Self {
            name: String::new(),
            keep: String::new(),
            create: None,
            archive: None,
            trash: None,
            archive_delay_s: StorageClass::ARCHIVE_DELAY_S,
            archive_length_min_bytes: 0,
            trash_retention_s: 0,
            trash_retention_min_s: 0,
            strictness: Strictness::default().name().to_owned(),
            priority: 0,
            description: String::new(),
        }
    }
}

impl Definition {
    /// Checks the definition, and spells it as the masters of every release do. Notes labels that look mistyped.
    pub(super) fn canonical(self) -> anyhow::Result<Self> {
        let class = StorageClass::try_from(&pb::StorageClass::from(self.clone()))?;
        let goals = [&self.create, &self.archive, &self.trash].into_iter().flatten().chain([&self.keep]);
        for note in goals.filter_map(|goal| capital_word_note(goal)) {
            output::note(&format!("class {}: {note}", self.name));
        }
        Ok(pb::StorageClass::from(&class).into())
    }
}

/// Returns a note if a goal has a run of capitals with a repeated letter. Each capital is a label of its own, as in
/// MooseFS, and repeating one has no effect. So `SSD` was probably meant as the one label `ssd`.
fn capital_word_note(goal: &str) -> Option<String> {
    // The labels come before any options, which begin with `/` or `:`.
    let servers = goal.split(['/', ':']).next()?;
    // A region is written `%NAME`, and its name may well have capitals. Its `%` stays part of the word, so that the
    // word fails the test for capitals below.
    let mut words = servers.split(|c: char| !c.is_ascii_alphanumeric() && !"%-_.".contains(c));
    words.find_map(|word| {
        // A count may precede the labels, as in `2SSD`.
        let word = word.trim_start_matches(|c: char| c.is_ascii_digit());
        let repeats_earlier_letter = |&(at, letter): &(usize, char)| word[..at].contains(letter);
        let (_, letter) = word.char_indices().find(repeats_earlier_letter)?;
        word.bytes().all(|byte| byte.is_ascii_uppercase()).then(|| {
            let lower = word.to_ascii_lowercase();
            format!(
                "each capital letter is a label, and {word} repeats {letter}; the word is written {lower}"
            )
        })
    })
}

impl From<pb::StorageClass> for Definition {
    fn from(status: pb::StorageClass) -> Self {
        let goal = |text: String| Some(text).filter(|text| !text.is_empty());
        Self {
            name: status.name,
            keep: status.keep,
            create: goal(status.create),
            archive: goal(status.archive),
            trash: goal(status.trash),
            archive_delay_s: status.archive_delay_s,
            archive_length_min_bytes: status.archive_length_min_bytes,
            trash_retention_s: status.trash_retention_s,
            trash_retention_min_s: status.trash_retention_min_s,
            strictness: status.strictness,
            priority: status.priority,
            description: status.description,
        }
    }
}

impl From<Definition> for pb::StorageClass {
    fn from(definition: Definition) -> Self {
        Self {
            name: definition.name,
            keep: definition.keep,
            create: definition.create.unwrap_or_default(),
            archive: definition.archive.unwrap_or_default(),
            trash: definition.trash.unwrap_or_default(),
            archive_delay_s: definition.archive_delay_s,
            archive_length_min_bytes: definition.archive_length_min_bytes,
            trash_retention_s: definition.trash_retention_s,
            trash_retention_min_s: definition.trash_retention_min_s,
            strictness: definition.strictness,
            priority: definition.priority,
            description: definition.description,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repeated_capital_draws_a_note() {
        assert!(capital_word_note("A,2SSD").unwrap().ends_with("SSD repeats S; the word is written ssd"));
        for goal in ["2ssd", "AB,AB", "A[A+B]", "2%US-EAST-SS", "2/[RACK]:STRICT"] {
            assert_eq!(capital_word_note(goal), None, "{goal}");
        }
    }
}
