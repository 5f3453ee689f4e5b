//! `mooseng config`: cluster-wide settings that can be changed at run time.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use mooseng_protocol::pb;
use mooseng_types::backup::BackupPolicy;
use mooseng_types::tuning::{BACKUP_SETTINGS, SETTINGS};
use mooseng_types::{Tuning, time};
use serde::Serialize;

use crate::Target;
use crate::{admin, output, units};

/// Settings subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print the value of a setting
    Get(GetArgs),
    /// Change a setting; it takes effect within a second and persists across restarts
    Set(SetArgs),
    /// List the settings that differ from their defaults
    Diff(ListArgs),
    /// List all settings with their descriptions
    List(ListArgs),
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// Setting name
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// Setting name
    name: String,
    /// New value, such as `on`, `10%`, `64MiB`, `10k`, `2h` or `daily`; `default` resets it
    value: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Settings {
    schema: u32,
    settings: Vec<Setting>,
}

#[derive(Serialize)]
pub(super) struct Setting {
    name: String,
    value: String,
    default: String,
    unit: String,
    meaning: String,
}

impl Setting {
    /// Returns the name for people. JSON and the protocol keep the released spelling of a renamed setting.
    fn display_name(&self) -> String {
        mooseng_types::Setting::named(&self.name)
            .map_or(self.name.as_str(), |setting| setting.display_name())
            .to_owned()
    }
}

/// Returns the spelling that masters of every release accept. A name that this release does not know is sent as typed,
/// for the leader to check.
fn wire_name(name: &str) -> String {
    mooseng_types::Setting::named(name).map_or(name, |setting| setting.name()).to_owned()
}

/// Returns the canonical form of a value, which masters of every release accept. A value that does not parse here is
/// sent as typed, for the leader to check.
fn wire_value(name: &str, value: &str) -> String {
    canonical(SETTINGS, Tuning::DEFAULT, name, value)
        .or_else(|| canonical(BACKUP_SETTINGS, BackupPolicy::default(), name, value))
        .unwrap_or_else(|| value.to_owned())
}

/// Parses a value into the scratch copy `values`, and formats it again. Returns `None` if `settings` lacks the name, or
/// the value is invalid.
fn canonical<T>(
    settings: &[mooseng_types::Setting<T>],
    mut values: T,
    name: &str,
    value: &str,
) -> Option<String> {
    let setting = mooseng_types::Setting::among(settings, name).ok()?;
    let plain = match setting.unit() {
        "time" => time::show(units::period(value).ok()?),
        "number" => units::count::<u64>(value).ok()?.to_string(),
        _ => value.to_owned(),
    };
    setting.set(&mut values, &plain).ok()?;
    Some(setting.get(values))
}

impl From<pb::SettingStatus> for Setting {
    fn from(status: pb::SettingStatus) -> Self {
        let pb::SettingStatus { name, value, default_value, unit, meaning } = status;
        Self { name, value, default: default_value, unit, meaning }
    }
}

pub(crate) fn run(target: &Target, command: &ConfigCommand) -> anyhow::Result<ExitCode> {
    match command {
        ConfigCommand::Get(args) => {
            let settings = fetch_settings(target, &args.name)?;
            if args.json {
                return json(settings);
            }
            for setting in &settings {
                output::line(&setting.value);
            }
        }
        ConfigCommand::Set(args) => {
            let setting = change(target, &args.name, &args.value)?;
            if args.json {
                return json(vec![setting]);
            }
            let of_default = if setting.value == setting.default { ", the default" } else { "" };
            output::line(&format!("{} is {}{of_default}", setting.display_name(), setting.value));
        }
        ConfigCommand::Diff(args) => {
            let mut settings = fetch_settings(target, "")?;
            settings.retain(|setting| setting.value != setting.default);
            if args.json {
                return json(settings);
            }
            if settings.is_empty() {
                output::line("all settings have their defaults");
            } else {
                let row = |setting: Setting| vec![setting.display_name(), setting.value, setting.default];
                output::table(
                    &["SETTING", "VALUE", "DEFAULT"],
                    &settings.into_iter().map(row).collect::<Vec<_>>(),
                );
            }
        }
        ConfigCommand::List(args) => {
            let settings = fetch_settings(target, "")?;
            if args.json {
                return json(settings);
            }
            let row = |setting: Setting| {
                vec![setting.display_name(), setting.value, setting.default, setting.unit, setting.meaning]
            };
            let rows: Vec<Vec<String>> = settings.into_iter().map(row).collect();
            output::table(&["SETTING", "VALUE", "DEFAULT", "UNIT", "DESCRIPTION"], &rows);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the named setting, or all for an empty name.
fn fetch_settings(target: &Target, name: &str) -> anyhow::Result<Vec<Setting>> {
    let request = pb::ListSettingsRequest { name: wire_name(name) };
    let reply = admin::call_leader(&admin::masters(target)?, &request)?;
    Ok(reply.settings.into_iter().map(Setting::from).collect())
}

/// Changes a setting and returns its new state.
pub(super) fn change(target: &Target, name: &str, value: &str) -> anyhow::Result<Setting> {
    let value = (!value.trim().eq_ignore_ascii_case("default")).then(|| wire_value(name, value));
    let request = pb::ChangeSettingRequest { name: wire_name(name), value };
    Ok(admin::call_leader(&admin::masters(target)?, &request)?.into())
}

fn json(settings: Vec<Setting>) -> anyhow::Result<ExitCode> {
    output::json(&Settings { schema: 1, settings })?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_value_is_sent_in_its_canonical_form() {
        let cases = [
            ("backup_interval", "Daily", "1d"),
            ("quarantine", "2 weeks", "2w"),
            ("principal_connections_max", "10k", "10000"),
            ("repair_rate", "64m/s", "64MiB"),
            ("quarantine", "5M", "5M"),
            ("backup_keep", "1k", "1k"),
            ("of_a_later_release", "daily", "daily"),
        ];
        for (name, typed, sent) in cases {
            assert_eq!(wire_value(name, typed), sent, "{name}");
        }
    }
}
