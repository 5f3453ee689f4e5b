//! `mooseng config`: cluster-wide settings that can be changed at run time.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::{admin, output};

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
    /// New value, such as `on`, `10%`, `64MiB` or `2h`; `default` resets it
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
            .map_or(self.name.as_str(), |it| it.display_name())
            .to_owned()
    }
}

/// Returns the spelling that masters of every release accept. The leader judges names that this release lacks.
fn wire_name(name: &str) -> String {
    mooseng_types::Setting::named(name).map_or(name, |it| it.name()).to_owned()
}

/// Returns the canonical form of a value, which masters of every release accept. The leader judges any other value.
fn wire_value(name: &str, value: &str) -> String {
    let mut tuning = mooseng_types::Tuning::DEFAULT;
    let setting = mooseng_types::Setting::named(name);
    let canonical = setting.and_then(|it| it.set(&mut tuning, value).map(|()| it.get(tuning)));
    canonical.unwrap_or_else(|_| value.to_owned())
}

impl From<pb::SettingStatus> for Setting {
    fn from(it: pb::SettingStatus) -> Self {
        let pb::SettingStatus { name, value, default_value, unit, meaning } = it;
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
            settings.iter().for_each(|it| output::line(&it.value));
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
            settings.retain(|it| it.value != it.default);
            if args.json {
                return json(settings);
            }
            if settings.is_empty() {
                output::line("all settings have their defaults");
            } else {
                let row = |it: Setting| vec![it.display_name(), it.value, it.default];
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
            let row = |it: Setting| vec![it.display_name(), it.value, it.default, it.unit, it.meaning];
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
