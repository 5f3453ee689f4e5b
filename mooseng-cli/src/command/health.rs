//! `mooseng health`: reports cluster problems with their severity and remedy, and explains each condition.

use std::process::ExitCode;

use anyhow::anyhow;
use clap::{Args, Subcommand};
use mooseng_protocol::health::{CONDITIONS, Condition, condition};
use serde::Serialize;

use crate::Target;
use crate::admin::{self, ClusterStatus, Finding, Masters, Severity};
use crate::exit::Exit;
use crate::output;

/// Arguments of `health`.
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    #[command(subcommand)]
    command: Option<HealthCommand>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum HealthCommand {
    /// Explain a condition and its remedy; needs no cluster
    Explain {
        /// The id that `mooseng health` prints [default: all]
        id: Option<String>,
    },
}

#[derive(Serialize)]
struct Json<'a> {
    findings: &'a [Finding],
}

#[derive(Serialize)]
struct Explanations {
    conditions: Vec<Explanation>,
}

#[derive(Serialize)]
struct Explanation {
    id: &'static str,
    meaning: &'static str,
    action: &'static str,
    command: &'static str,
}

/// Exits with 0 if the cluster is healthy, 3 without a leader, 4 for warnings, 5 for errors.
pub(crate) fn run(target: &Target, args: &HealthArgs) -> anyhow::Result<ExitCode> {
    if let Some(HealthCommand::Explain { id }) = &args.command {
        return explain(id.as_deref(), args.json);
    }
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let findings = admin::findings(&masters, &status)?;
    if !args.json {
        print(&findings);
    }
    if status.leader().is_none() {
        return Err(
            Exit::NoLeader.error(anyhow!("no leader: check that a majority of the masters is running"))
        );
    }
    if args.json {
        output::json(&Json { findings: &findings })?;
    }
    let exit = match findings.first().map(|worst| worst.severity) {
        None => Exit::Done,
        Some(Severity::Warning) => Exit::Warnings,
        Some(Severity::Error) => Exit::Errors,
    };
    Ok(exit.into())
}

/// Returns the problems that `cluster status` adds to its tables: not those that the tables show, nor the chunk counts,
/// which change by the second.
pub(super) fn persistent_findings(masters: &Masters, status: &ClusterStatus) -> anyhow::Result<Vec<Finding>> {
    let mut findings = admin::findings(masters, status)?;
    findings.retain(|finding| {
        !finding.id.starts_with("CHUNKS_")
            && !["MASTER_DOWN", "SERVER_DOWN", "DISK_FAILED"].contains(&finding.id.as_str())
    });
    Ok(findings)
}

fn print(findings: &[Finding]) {
    if findings.is_empty() {
        output::line("healthy");
    }
    for Finding { id, severity, message, action, command } in findings {
        let severity = match severity {
            Severity::Warning => "warning",
            Severity::Error => "ERROR",
        };
        output::line(&format!("{severity} {id}: {message}\n    {action}\n    next: {command}"));
    }
}

fn explain(id: Option<&str>, json: bool) -> anyhow::Result<ExitCode> {
    let chosen = match id {
        None => CONDITIONS,
        Some(id) => std::slice::from_ref(condition(&id.replace('-', "_")).ok_or_else(|| {
            let known: Vec<&str> = CONDITIONS.iter().map(|condition| condition.id).collect();
            Exit::Usage.error(anyhow!(
                "unknown condition {}; known conditions: {}",
                output::name(id),
                known.join(", ")
            ))
        })?),
    };
    if json {
        let explanation = |condition: &Condition| Explanation {
            id: condition.id,
            meaning: condition.meaning,
            action: condition.remedy,
            command: condition.command,
        };
        output::json(&Explanations { conditions: chosen.iter().map(explanation).collect() })?;
    } else {
        for Condition { id, meaning, remedy, command } in chosen {
            output::line(&format!("{id}\n    {meaning}\n    {remedy}\n    next: {command}"));
        }
    }
    Ok(Exit::Done.into())
}
