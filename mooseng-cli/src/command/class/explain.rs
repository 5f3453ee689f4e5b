//! `mooseng class explain`: where a new chunk would go, and why.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::admin;
use crate::command::file::access::Access;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// File, or directory for new files, on a mount or from the file system root
    path: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Explanation {
    schema: u32,
    path: String,
    inode: u64,
    class: String,
    goal: String,
    strictness: String,
    copies: Vec<Copy>,
    warnings: Vec<String>,
    /// Whether a write must wait because the matching servers are overloaded.
    must_wait: bool,
}

/// A copy's server.
#[derive(Serialize)]
struct Copy {
    copy: u32,
    #[serde(rename = "asked")]
    required: String,
    #[serde(rename = "right")]
    matches: bool,
    server: String,
    labels: Vec<String>,
    region: String,
    rack: String,
    host: String,
    free_bytes: u64,
}

pub(super) fn run(target: &Target, args: &ExplainArgs) -> anyhow::Result<ExitCode> {
    let access = Access::new(target);
    let object = access.object_to_read(&args.path)?;
    let inode = object.stat.ino();
    let masters = access.owner(&object)?;
    let reply = admin::call_leader(&masters, &pb::ExplainClassRequest { inodes: vec![inode] })?;
    let copy = |chosen: pb::ChosenServer| Copy {
        copy: chosen.copy,
        required: chosen.asked,
        matches: chosen.right,
        server: chosen.name,
        labels: chosen.labels,
        region: chosen.region,
        rack: chosen.rack,
        host: chosen.host,
        free_bytes: chosen.free_bytes,
    };
    let explained = Explanation {
        schema: 1,
        path: output::json_path(&object.path),
        inode,
        class: reply.objects.into_iter().next().map_or_else(String::new, |object| object.class),
        goal: reply.goal,
        strictness: reply.strictness,
        copies: reply.chosen.into_iter().map(copy).collect(),
        warnings: reply.warnings,
        must_wait: reply.must_wait,
    };
    if args.json {
        output::json(&explained)?;
    } else {
        print(&explained);
    }
    Ok(ExitCode::SUCCESS)
}

fn print(explanation: &Explanation) {
    output::line(&format!(
        "{}: class {}, goal {} ({})",
        output::printable(&explanation.path),
        explanation.class,
        explanation.goal,
        explanation.strictness
    ));
    let or_none = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
    let row = |copy: &Copy| {
        vec![
            copy.copy.to_string(),
            copy.required.clone(),
            if copy.matches { "yes".into() } else { "NO".into() },
            copy.server.clone(),
            or_none(&copy.labels.join(",")),
            or_none(&copy.region),
            or_none(&copy.rack),
            copy.host.clone(),
            output::bytes(copy.free_bytes),
        ]
    };
    let head = ["COPY", "REQUIRED", "MATCHES", "SERVER", "LABELS", "REGION", "RACK", "HOST", "FREE"];
    output::table(&head, &explanation.copies.iter().map(row).collect::<Vec<_>>());
    for warning in &explanation.warnings {
        output::line(warning);
    }
    if explanation.must_wait {
        output::line("a new chunk must wait: the matching servers are overloaded");
    }
    output::line(
        "equally suitable servers are chosen at random, weighted by free space; the next chunk may differ",
    );
}
