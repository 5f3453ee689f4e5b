//! `mooseng tls`: shows and changes whether traffic is encrypted.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use mooseng_protocol::pb;
use mooseng_protocol::pb::change_security_request::Change;
use mooseng_types::time;
use serde::Serialize;

use crate::admin::security::{self, Security, names};
use crate::admin::{self, Masters};
use crate::{Target, output, units};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(crate) enum TlsCommand {
    /// Show the mode, the plaintext regions, and the nodes that do not use TLS
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Set the mode, and wait until the servers have it
    Set {
        /// The new mode; an existing cluster goes from off through optional to required
        #[arg(ignore_case = true)]
        mode: Mode,
        #[command(flatten)]
        options: ChangeArgs,
    },
    /// Leave the traffic inside a region unencrypted, for a trusted network
    #[command(subcommand)]
    Plaintext(PlaintextCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum PlaintextCommand {
    /// Stop encrypting between the nodes of a region; certificates and exports still apply
    Add(RegionArgs),
    /// Encrypt between the nodes of a region again
    Remove(RegionArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RegionArgs {
    /// The region [default: the nodes without a region]
    region: Option<String>,
    #[command(flatten)]
    options: ChangeArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Mode {
    /// Traffic is plaintext
    Off,
    /// Nodes use TLS, and still accept plaintext
    Optional,
    /// Plaintext is refused
    Required,
}

/// The options of every command that changes the security policy.
#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Make the change even if it locks nodes out
    #[arg(long)]
    force: bool,
    /// Time to wait for the servers to confirm the change; 0 does not wait [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = units::period)]
    timeout: Option<Duration>,
    /// Show whether the change is possible, without making it
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Serialize)]
struct Changed<'a> {
    dry_run: bool,
    #[serde(flatten)]
    security: &'a Security,
}

impl ChangeArgs {
    /// Has the leader check a change without making it.
    pub(super) fn check(&self, masters: &Masters, change: Change) -> anyhow::Result<()> {
        security::change(masters, change, self.force, true).map(drop)
    }

    /// Makes a change, waits for the servers, and prints `result` or the new state.
    pub(super) fn apply(&self, masters: &Masters, change: Change, result: &str) -> anyhow::Result<Security> {
        let mut security = security::change(masters, change, self.force, self.dry_run)?;
        let timeout = self.timeout.unwrap_or(DEFAULT_TIMEOUT);
        if !self.dry_run && !timeout.is_zero() {
            security = security::await_servers(masters, timeout)?;
        }
        match (self.json, self.dry_run) {
            (true, dry_run) => output::json(&Changed { dry_run, security: &security })?,
            (false, true) => output::line(&format!("dry run: {result}")),
            (false, false) => output::line(result),
        }
        Ok(security)
    }
}

pub(crate) fn run(target: &Target, command: &TlsCommand) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    match command {
        TlsCommand::Status { json: true } => output::json(&security::status(&masters)?)?,
        TlsCommand::Status { json: false } => output::line(&describe(&security::status(&masters)?)),
        TlsCommand::Set { mode, options } => set(&masters, *mode, options)?,
        TlsCommand::Plaintext(command) => {
            let (PlaintextCommand::Add(args) | PlaintextCommand::Remove(args)) = command;
            let region = args.region.clone().unwrap_or_default();
            let between = format!("traffic between the nodes {}", of_region(&region));
            let (change, result) = match command {
                PlaintextCommand::Add(_) => (Change::AddPlaintextRegion(region), "is plaintext"),
                PlaintextCommand::Remove(_) => {
                    (Change::RemovePlaintextRegion(region), "follows the TLS mode")
                }
            };
            args.options.apply(&masters, change, &format!("{between} {result}"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn set(masters: &Masters, mode: Mode, options: &ChangeArgs) -> anyhow::Result<()> {
    let mode = match mode {
        Mode::Off => pb::TlsMode::Off,
        Mode::Optional => pb::TlsMode::Optional,
        Mode::Required => pb::TlsMode::Required,
    };
    let result = format!("TLS is {}", security::mode_name(mode));
    let security = options.apply(masters, Change::Mode(mode.into()), &result)?;
    if let Some(step) = next_step(&security)
        && mode == pb::TlsMode::Optional
        && !options.dry_run
    {
        output::note(&step);
    }
    Ok(())
}

fn of_region(region: &str) -> String {
    if region.is_empty() { "without a region".into() } else { format!("of {}", output::name(region)) }
}

/// Says what leads to an encrypted cluster from here.
fn next_step(security: &Security) -> Option<String> {
    Some(match security.mode {
        _ if !security.is_available => {
            "to use TLS, upgrade all nodes and run `mooseng cluster upgrade`".into()
        }
        "off" => "to encrypt, run `mooseng tls set optional`".into(),
        "optional" if security.plaintext_peers.is_empty() => {
            "to refuse plaintext, run `mooseng tls set required`".into()
        }
        "optional" => format!(
            "before `mooseng tls set required`, these nodes must reconnect with TLS; upgrade those that do not: {}",
            names(&security.plaintext_peers)
        ),
        _ => return None,
    })
}

fn describe(security: &Security) -> String {
    let regions =
        security.plaintext_regions.iter().map(|region| format!("between the nodes {}", of_region(region)));
    let issuer = security.authorities.first().map(|authority| {
        format!(
            "{}, until {}",
            output::name(&authority.subject),
            output::time(mooseng_types::TimeNs::from_raw(authority.expires_ns))
        )
    });
    let lifetime = Some(security.certificate_lifetime_s).filter(|seconds| *seconds > 0);
    let count = |count: usize| if count == 0 { String::new() } else { count.to_string() };
    let expiring: Vec<String> =
        security.expiring.iter().map(|certificate| certificate.name.clone()).collect();
    let rows = [
        ("mode", security.mode.to_owned()),
        ("plaintext", regions.collect::<Vec<_>>().join(", ")),
        ("CA", issuer.unwrap_or_default()),
        ("earlier CAs", count(security.authorities.len().saturating_sub(1))),
        (
            "certificate lifetime",
            lifetime.map(|seconds| time::show(Duration::from_secs(seconds))).unwrap_or_default(),
        ),
        ("revoked certificates", count(security.revoked_certificates)),
        ("revoked keys", security.revoked_keys.join(", ")),
        ("connected without TLS", names(&security.plaintext_peers)),
        ("with an older policy", names(&security.outdated_peers)),
        ("overdue for renewal", names(&expiring)),
        ("next", next_step(security).unwrap_or_default()),
    ];
    let shown = rows.iter().filter(|(_, value)| !value.is_empty());
    shown.map(|(label, value)| format!("{label:<23}{value}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_names_what_blocks_the_next_mode_and_escapes_it() {
        let policy = pb::SecurityPolicy { mode: pb::TlsMode::Optional.into(), ..Default::default() };
        let plaintext_peers = vec!["old\nmode required".to_owned()];
        let text = describe(
            &pb::SecurityStatus { policy: Some(policy), plaintext_peers, ..Default::default() }.into(),
        );
        assert_eq!(text.lines().count(), 3, "{text}");
        assert!(text.ends_with(r"old\x0amode required"), "{text}");
        assert!(describe(&pb::SecurityStatus::default().into()).contains("cluster upgrade"));
    }
}
