//! Rejects the configuration keys of earlier releases that have become cluster-wide settings. The error names the
//! command that replaces each key.

use mooseng_env::config::{self, ConfigError};
use mooseng_types::time;

#[derive(Debug, Default, serde::Deserialize)]
#[serde(default)]
struct Moved {
    repair_delay_ms: Option<u64>,
    quarantine_hours: Option<u64>,
    balance_percent: Option<u64>,
}

/// Fails if the text contains such a key. Other errors in the file are ignored here.
pub(super) fn refuse(text: &str) -> Result<(), ConfigError> {
    let found = config::parse::<Moved>(text).unwrap_or_default().found();
    if found.is_empty() {
        return Ok(());
    }
    let (keys, settings): (Vec<_>, Vec<_>) = found.into_iter().unzip();
    let commands: Vec<_> = settings.iter().map(|setting| format!("`mooseng config set {setting}`")).collect();
    let remedy = format!(
        "this is a cluster-wide setting: remove it from the file, and run {} once the masters are up",
        commands.join(" and ")
    );
    Err(ConfigError::new(keys.join(", "), remedy))
}

impl Moved {
    /// Returns the keys that are present, each with its equivalent setting and value.
    fn found(&self) -> Vec<(&'static str, String)> {
        let time = |seconds: u64| time::seconds(u32::try_from(seconds).unwrap_or(u32::MAX));
        let balance = |percent| match percent {
            0 => "balance off".to_owned(),
            percent => format!("balance_percent {percent}%"),
        };
        let keys = [
            (
                "repair_delay_ms",
                self.repair_delay_ms.map(|ms| format!("repair_delay {}", time(ms.div_ceil(1000)))),
            ),
            (
                "quarantine_hours",
                self.quarantine_hours.map(|hours| format!("quarantine {}", time(hours.saturating_mul(3600)))),
            ),
            ("balance_percent", self.balance_percent.map(balance)),
        ];
        keys.into_iter().filter_map(|(key, setting)| Some((key, setting?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{Setting, Tuning};

    use super::*;

    #[test]
    fn obsolete_key_error_names_replacement_command() {
        for (text, keys, settings) in [
            ("repair_delay_ms = 60000", "repair_delay_ms", vec!["repair_delay 1m"]),
            ("quarantine_hours = 48\nnmae = 'x'", "quarantine_hours", vec!["quarantine 2d"]),
            ("balance_percent = 0", "balance_percent", vec!["balance off"]),
            (
                "balance_percent = 10\nrepair_delay_ms = 5500",
                "repair_delay_ms, balance_percent",
                vec!["repair_delay 6s", "balance_percent 10%"],
            ),
        ] {
            let refused = refuse(text).unwrap_err().to_string();
            assert!(refused.starts_with(&format!("{keys}: ")), "{refused}");
            for setting in settings {
                assert!(refused.contains(&format!("`mooseng config set {setting}`")), "{refused}");
                let (name, value) = setting.split_once(' ').unwrap();
                Setting::named(name).unwrap().set(&mut Tuning::default(), value).unwrap();
            }
        }
        for text in ["", "copies = 2", "repair_delay_ms = 'long'", "= ["] {
            assert_eq!(refuse(text), Ok(()));
        }
    }
}
