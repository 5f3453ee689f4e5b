//! `mooseng class list` and `show`.

use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use mooseng_types::time;
use serde::Serialize;

use super::view::Class;
use crate::Target;
use crate::admin;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// Class name
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Json<'a> {
    schema: u32,
    classes: &'a [Class],
}

/// Returns the class with this name, or all classes for an empty name, sorted by name.
pub(super) fn fetch_classes(target: &Target, name: &str) -> anyhow::Result<Vec<Class>> {
    let request = pb::ListClassesRequest { name: name.to_owned() };
    let reply = admin::call_leader(&admin::masters(target)?, &request)?;
    let mut classes: Vec<Class> = reply.classes.into_iter().map(Class::from).collect();
    classes.sort_by(|one, other| one.definition.name.cmp(&other.definition.name));
    Ok(classes)
}

pub(super) fn list(target: &Target, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let classes = fetch_classes(target, "")?;
    if args.json {
        output::json(&Json { schema: 1, classes: &classes })?;
    } else {
        output::table(&Class::HEAD, &classes.iter().map(Class::row).collect::<Vec<_>>());
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn show(target: &Target, args: &ShowArgs) -> anyhow::Result<ExitCode> {
    let classes = fetch_classes(target, &args.name)?;
    if args.json {
        output::json(&Json { schema: 1, classes: &classes })?;
    } else {
        classes.iter().for_each(print);
    }
    Ok(ExitCode::SUCCESS)
}

fn print(class: &Class) {
    let definition = &class.definition;
    let objects = match class.objects {
        Some(objects) => format!(", {objects} objects"),
        None => String::new(),
    };
    output::line(&format!("class {} (id {}){objects}", definition.name, class.id));
    if !definition.description.is_empty() {
        output::line(&definition.description);
    }
    output::line(&format!("label strictness: {}; priority: {}", definition.strictness, definition.priority));
    output::line(&format!(
        "archive delay: {}; minimum file size for archiving: {}",
        time::seconds(definition.archive_delay_s),
        output::bytes(definition.archive_length_min_bytes)
    ));
    output::line(&match definition.trash_retention_s {
        0 => "trash: disabled".to_owned(),
        kept => format!(
            "trash retention: {}; minimum retention for the trash goal: {}",
            time::seconds(kept),
            time::seconds(definition.trash_retention_min_s)
        ),
    });
    output::line("");
    class.print_states();
}
