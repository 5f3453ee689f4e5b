//! The class file, in TOML with a `[[class]]` for each class, and `mooseng class export`.

use std::process::ExitCode;

use clap::Args;
use serde::{Deserialize, Serialize};

use super::definition::Definition;
use super::list::fetch_classes;
use crate::Target;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Print JSON instead of TOML; `import` reads only TOML
    #[arg(long)]
    json: bool,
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
    use mooseng_protocol::pb;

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
