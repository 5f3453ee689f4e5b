//! `mooseng cert issue` and `mooseng cert show`: certificate files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use clap::{Args, ValueEnum};
use mooseng_env::owner::AsOwner;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::tls::{self, Identity, IdentityFile, NodeKey};
use serde::Serialize;

use crate::admin::security::{self, Certificate};
use crate::admin::{self, Masters};
use crate::exit::Exit;
use crate::machine::Machine;
use crate::{output, units};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum CertRole {
    /// A mount, or a program that uses the library
    Client,
    /// An administrator (--cert-file), or a program that calls gRPC
    Admin,
    /// A chunkserver
    Chunkserver,
}

#[derive(Debug, Args)]
pub(crate) struct IssueArgs {
    /// The name under which it appears in `cert list` and in `events`
    name: String,
    /// What the holder may do
    #[arg(long, ignore_case = true)]
    role: CertRole,
    /// Confine a client to this export
    #[arg(long)]
    export: Option<String>,
    /// A chunkserver's host name or address, for gRPC clients to verify
    #[arg(long)]
    host: Option<String>,
    /// Time until it expires unless it is renewed [default and maximum: the setting certificate_lifetime]
    #[arg(long, value_name = "TIME", value_parser = units::period)]
    lifetime: Option<Duration>,
    /// Write the key and the certificate to this file, readable only by its owner
    #[arg(long, value_name = "FILE")]
    output: PathBuf,
    /// Replace an existing certificate file
    #[arg(long)]
    force: bool,
    /// Check the export and the file, without issuing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// A file from `cert issue`, `export create` or `join`
    file: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Issued {
    dry_run: bool,
    file: String,
    certificate: Option<Certificate>,
}

#[derive(Serialize)]
struct Shown {
    id: String,
    name: String,
    role: String,
    cluster: String,
    export_id: Option<u32>,
    enrolled_with: Option<&'static str>,
    issued_ns: i64,
    renewal_ns: i64,
    expires_ns: i64,
    authority: String,
    state: &'static str,
}

pub(super) fn issue(masters: &Masters, args: &IssueArgs) -> anyhow::Result<()> {
    let refuse_if =
        |is_wrong, text: &str| if is_wrong { Err(Exit::Usage.error(anyhow!("{text}"))) } else { Ok(()) };
    refuse_if(args.export.is_some() && args.role != CertRole::Client, "--export needs --role client")?;
    refuse_if(args.host.is_some() && args.role != CertRole::Chunkserver, "--host needs --role chunkserver")?;
    refuse_if(
        args.lifetime.is_some_and(|lifetime| lifetime.as_secs() == 0),
        "--lifetime must be at least 1s",
    )?;
    let export = args.export.as_deref().map(|name| export_id(masters, name)).transpose()?;
    check_output(&args.output, args.force)?;
    if export.is_none() && is_for_export(&args.output) {
        output::note(&format!(
            "{} was for an export, but its replacement opens the whole file system; for a client, repeat the command with --export, and revoke the new id",
            output::path(&args.output)
        ));
    }
    let role = match args.role {
        CertRole::Client => "client",
        CertRole::Admin => "admin",
        CertRole::Chunkserver => "chunkserver",
    };
    let request = pb::IssueCertificateRequest {
        request: None,
        name: args.name.clone(),
        role: role.into(),
        export: export.unwrap_or(0),
        lifetime_s: args.lifetime.map_or(0, |lifetime| lifetime.as_secs()),
    };
    let certificate = if args.dry_run {
        let has_ca = !security::status(masters)?.authorities.is_empty();
        ensure!(has_ca, "the cluster has no CA yet; `mooseng tls status` shows the next step");
        None
    } else {
        let _owner = act_as_reader(args.role, &std::path::absolute(&args.output)?)?;
        let issued = issue_to(masters, request, args.host.as_deref().unwrap_or_default(), &args.output)?;
        if args.role == CertRole::Chunkserver {
            admin::provision::fetch_token_key(&args.output, &masters.addresses)?;
        }
        Some(issued)
    };
    if args.json {
        return output::json(&Issued {
            dry_run: args.dry_run,
            file: output::json_path(&args.output),
            certificate,
        });
    }
    let what =
        format!("the {role} certificate of {} to {}", output::name(&args.name), output::path(&args.output));
    output::line(&match certificate {
        Some(certificate) => format!(
            "wrote {what}; it has the id {} and expires {}",
            super::short(&certificate.id),
            super::date(certificate.expires_ns)
        ),
        None => format!("dry run: write {what}"),
    });
    Ok(())
}

fn is_for_export(path: &Path) -> bool {
    let Ok(Some(file)) = IdentityFile::load(path) else { return false };
    Identity::of(&file.chain).is_ok_and(|identity| identity.subject.export != 0)
}

/// Acts as the user of the service that will read `output`, if any, until the result is dropped. A file that is created
/// meanwhile belongs to that user.
fn act_as_reader(role: CertRole, output: &Path) -> std::io::Result<Option<AsOwner>> {
    let machine = Machine::this();
    match role {
        // The file is in the chunkserver's data directory.
        CertRole::Chunkserver => AsOwner::of(output).map(Some),
        // The web view runs as the user who owns the cluster key.
        CertRole::Admin if output == machine.certificate(Role::Admin) => {
            AsOwner::of(&machine.key(Role::Master)).map(Some)
        }
        CertRole::Admin | CertRole::Client => Ok(None),
    }
}

fn export_id(masters: &Masters, name: &str) -> anyhow::Result<u32> {
    let found =
        super::export_names(masters)?.into_iter().find_map(|(id, known)| (known == name).then_some(id));
    found.with_context(|| {
        format!("no export is named {}; `mooseng export list` shows them", output::name(name))
    })
}

/// Fails unless a certificate file may be written to `path`. Even `force` replaces only another certificate file.
pub(crate) fn check_output(path: &Path, force: bool) -> anyhow::Result<()> {
    let shown = output::path(path);
    if path.symlink_metadata().is_ok() {
        ensure!(force, "{shown} exists: choose another file, or replace it with --force");
        ensure!(
            matches!(IdentityFile::load(path), Ok(Some(_))),
            "{shown} is not a certificate file: choose another file"
        );
    }
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    rustix::fs::access(directory, rustix::fs::Access::WRITE_OK)
        .map_err(std::io::Error::from)
        .with_context(|| format!("write to {}", output::path(directory)))
}

/// Generates a key, has the leader certify it, and writes both to `path`. The key never leaves this machine.
pub(crate) fn issue_to(
    masters: &Masters,
    request: pb::IssueCertificateRequest,
    host: &str,
    path: &Path,
) -> anyhow::Result<Certificate> {
    let (file, certificate) = issue_in_memory(masters, request, host)?;
    file.store(path)?;
    Ok(certificate)
}

pub(crate) fn issue_in_memory(
    masters: &Masters,
    request: pb::IssueCertificateRequest,
    host: &str,
) -> anyhow::Result<(IdentityFile, Certificate)> {
    let key = NodeKey::generate()?;
    let request = pb::IssueCertificateRequest { request: Some(key.request(host)?), ..request };
    let issued = admin::call_leader(masters, &request)?;
    let file = IdentityFile { key, chain: issued.chain, policy: issued.policy, token_key: None };
    Ok((file, issued.status.unwrap_or_default().into()))
}

pub(super) fn show(args: &ShowArgs) -> anyhow::Result<()> {
    let path = output::path(&args.file);
    let file = IdentityFile::load(&args.file)?.with_context(|| format!("{path} does not exist"))?;
    ensure!(!file.chain.is_empty(), "{path} has a key, but no certificate yet");
    let identity = Identity::of(&file.chain).context(path)?;
    let now = tls::now();
    let subject = &identity.subject;
    let shown = Shown {
        id: identity.node.to_string(),
        name: subject.name.clone(),
        role: subject.role.to_string(),
        cluster: subject.cluster.to_string(),
        export_id: (subject.export != 0).then_some(subject.export),
        enrolled_with: security::key_name(subject.enrolled_with),
        issued_ns: identity.issued.raw(),
        renewal_ns: identity.renew_at().raw(),
        expires_ns: identity.expires.raw(),
        authority: security::hex(&identity.authority),
        state: match (identity.is_expired(now), identity.is_overdue(now)) {
            (true, _) => "expired",
            (false, true) => "expiring",
            (false, false) => "valid",
        },
    };
    if args.json {
        return output::json(&shown);
    }
    let rows = [
        ("id", Some(shown.id)),
        ("name", Some(output::name(&shown.name))),
        ("role", Some(shown.role)),
        ("cluster", Some(shown.cluster)),
        ("export id", shown.export_id.map(|id| id.to_string())),
        ("shared key", shown.enrolled_with.map(str::to_owned)),
        ("CA", Some(shown.authority)),
        ("issued", Some(super::date(shown.issued_ns))),
        ("renewal", Some(super::date(shown.renewal_ns))),
        ("expires", Some(super::date(shown.expires_ns))),
        ("state", Some(format!("{}; only `mooseng cert list` knows of revocation", shown.state))),
    ];
    for (label, value) in rows {
        if let Some(value) = value {
            output::line(&format!("{label:<12}{value}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_never_replaces_another_kind_of_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        check_output(&path, false).unwrap();
        assert!(check_output(&path.join("below"), false).is_err());
        std::fs::write(&path, "5a".repeat(32)).unwrap();
        assert!(check_output(&path, false).unwrap_err().to_string().contains("--force"));
        assert!(check_output(&path, true).unwrap_err().to_string().contains("not a certificate file"));
    }
}
