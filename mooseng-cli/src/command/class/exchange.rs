//! The class file, in TOML with a `[[class]]` for each class, and `mooseng class export`.

use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use mooseng_types::{StorageClass, Strictness};
use serde::{Deserialize, Serialize};

use super::list::fetch_classes;
use crate::Target;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Print JSON instead of TOML; `import` reads only TOML
    #[arg(long)]
    json: bool,
}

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

/// Each capital letter is a label, as in MooseFS. A repeated one has no effect, so `SSD` was meant as a word.
fn capital_word_note(goal: &str) -> Option<String> {
    let servers = goal.split(['/', ':']).next()?;
    // With its `%`, the name of a region is no run of capitals.
    let mut words = servers.split(|c: char| !c.is_ascii_alphanumeric() && !"%-_.".contains(c));
    words.find_map(|word| {
        let word = word.trim_start_matches(|c: char| c.is_ascii_digit());
        let (_, letter) = word.char_indices().find(|(at, c)| word[..*at].contains(*c))?;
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

/// The file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Classes {
    pub(super) class: Vec<Definition>,
}

pub(super) fn export(target: &Target, args: &ExportArgs) -> anyhow::Result<ExitCode> {
    let class = fetch_classes(target, "")?.into_iter().map(|class| class.definition).collect();
    let classes = Classes { class };
    if args.json {
        output::json(&classes)?;
    } else {
        output::line(toml::to_string(&classes)?.trim_end());
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_have_one_canonical_form() {
        let text = "[[class]]\nname = 7\nkeep = 3\ntrash = '2a/[rack]:S'\ntrash_retention = '24h'\n\
                    archive_length_min = '1M'\nstrictness = 'LOOSE'";
        let Classes { mut class } = mooseng_env::config::parse(text).unwrap();
        let wanted = Definition {
            name: "7".into(),
            keep: "3".into(),
            trash: Some("2a/[RACK]:strict".into()),
            trash_retention_s: 86_400,
            archive_length_min_bytes: 1 << 20,
            strictness: "loose".into(),
            ..Definition::default()
        };
        assert_eq!(class.remove(0).canonical().unwrap(), wanted);
    }

    #[test]
    fn only_a_repeated_capital_draws_a_note() {
        assert!(capital_word_note("A,2SSD").unwrap().ends_with("SSD repeats S; the word is written ssd"));
        for goal in ["2ssd", "AB,AB", "A[A+B]", "2%US-EAST-SS", "2/[RACK]:STRICT"] {
            assert_eq!(capital_word_note(goal), None, "{goal}");
        }
    }

    #[test]
    fn class_file_round_trips_with_defaults() {
        let text = "[[class]]\nname = \"gold\"\nkeep = \"A,B\"\ntrash = \"1\"\n";
        let Classes { class } = toml::from_str(text).unwrap();
        let wanted = Definition {
            name: "gold".into(),
            keep: "A,B".into(),
            trash: Some("1".into()),
            ..Definition::default()
        };
        assert_eq!(class[0], wanted);
        let again: Classes = toml::from_str(&toml::to_string(&Classes { class }).unwrap()).unwrap();
        assert_eq!((again.class.len(), &again.class[0]), (1, &wanted));
        assert_eq!(Definition::from(pb::StorageClass::from(wanted.clone())), wanted);
        assert!(toml::from_str::<Classes>("[[class]]\nkeeps = \"2\"\n").is_err());
    }
}
