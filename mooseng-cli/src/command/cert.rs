//! `mooseng cert`: lists, issues and revokes certificates, and manages the CA.

mod ca;
pub(crate) mod file;
mod revoke;

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Subcommand;
use mooseng_protocol::pb;
use mooseng_types::TimeNs;
use serde::Serialize;

use crate::admin::security::{self, Certificate};
use crate::admin::{self, Masters};
use crate::{Target, output};

/// The digits of a node id or fingerprint that tables show.
const SHORT_ID: usize = 12;

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// List the certificates of all nodes
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Write a new key and certificate to a file, for a node, a program or an administrator
    Issue(file::IssueArgs),
    /// Describe a certificate file, without contacting the cluster
    Show(file::ShowArgs),
    /// Refuse a certificate permanently, and close its connections
    Revoke(revoke::RevokeArgs),
    /// Show and replace the certificate authority
    #[command(subcommand)]
    Ca(ca::CaCommand),
}

#[derive(Serialize)]
struct Listing<'a> {
    certificates: Vec<Listed<'a>>,
}

#[derive(Serialize)]
struct Listed<'a> {
    #[serde(flatten)]
    certificate: &'a Certificate,
    /// The name of its export; `None` if it has none, or if that export has been removed.
    export: Option<&'a String>,
}

/// The names of the exports by id.
type ExportNames = BTreeMap<u32, String>;

pub(crate) fn run(target: &Target, command: &CertCommand) -> anyhow::Result<ExitCode> {
    match command {
        CertCommand::List { json } => list(&admin::masters(target)?, *json)?,
        CertCommand::Issue(args) => file::issue(&admin::masters(target)?, args)?,
        CertCommand::Show(args) => file::show(args)?,
        CertCommand::Revoke(args) => revoke::run(&admin::masters(target)?, args)?,
        CertCommand::Ca(command) => ca::run(&admin::masters(target)?, command)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn list(masters: &Masters, json: bool) -> anyhow::Result<()> {
    let certificates = security::certificates(masters)?;
    let exports = exports_of(masters, &certificates)?;
    if !json {
        print(&certificates, &exports);
        return Ok(());
    }
    let export = |certificate: &Certificate| exports.get(&certificate.export_id?);
    let listed = certificates.iter().map(|certificate| Listed { certificate, export: export(certificate) });
    output::json(&Listing { certificates: listed.collect() })
}

fn export_names(masters: &Masters) -> anyhow::Result<ExportNames> {
    let exports = admin::call_leader(masters, &pb::ListExportsRequest {})?.exports;
    Ok(exports.into_iter().map(|export| (export.id, export.name)).collect())
}

fn exports_of(masters: &Masters, certificates: &[Certificate]) -> anyhow::Result<ExportNames> {
    let has_exports = certificates.iter().any(|certificate| certificate.export_id.is_some());
    if has_exports { export_names(masters) } else { Ok(ExportNames::new()) }
}

fn print(certificates: &[Certificate], exports: &ExportNames) {
    let export =
        |id| exports.get(&id).map_or_else(|| format!("(removed, id {id})"), |name| output::name(name));
    let row = |certificate: &Certificate| {
        vec![
            short(&certificate.id).to_owned(),
            output::name(&certificate.name),
            output::name(&certificate.role),
            certificate.export_id.map(export).unwrap_or_default(),
            certificate.enrolled_with.unwrap_or("-").to_owned(),
            output::name(&certificate.state),
            if certificate.connected { "yes" } else { "no" }.to_owned(),
            date(certificate.expires_ns),
        ]
    };
    let head = ["ID", "NAME", "ROLE", "EXPORT", "SHARED KEY", "STATE", "CONNECTED", "EXPIRES"];
    output::table_with_optional(&head, "EXPORT", certificates.iter().map(row).collect());
}

fn short(id: &str) -> &str {
    id.get(..SHORT_ID).unwrap_or(id)
}

fn date(ns: i64) -> String {
    output::time(TimeNs::from_raw(ns))
}
