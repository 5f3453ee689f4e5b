//! `mooseng cert ca`: shows, rotates and retires certificate authorities.

use std::path::PathBuf;

use anyhow::ensure;
use clap::Subcommand;
use mooseng_protocol::pb::change_security_request::Change;
use mooseng_protocol::{pb, tls};
use serde::Serialize;

use crate::admin::security::{Authority, Security};
use crate::admin::{self, Masters};
use crate::command::confirm::confirm;
use crate::command::tls::ChangeArgs;
use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// List the trusted CAs
    Show {
        /// Print their certificates, for `ca_file` and for gRPC clients
        #[arg(long, conflicts_with = "json")]
        pem: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Issue certificates from a new CA; the nodes renew theirs, and the earlier CAs stay trusted
    Rotate {
        /// Use this CA instead of a generated one: its certificate, then its issuers, in PEM
        #[arg(long, value_name = "FILE", requires = "key")]
        cert: Option<PathBuf>,
        /// The private key of that CA, in PEM; the masters store it
        #[arg(long, value_name = "FILE", requires = "cert")]
        key: Option<PathBuf>,
        #[command(flatten)]
        options: ChangeArgs,
    },
    /// Stop trusting all CAs but the newest
    Retire {
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        options: ChangeArgs,
    },
}

#[derive(Serialize)]
struct Listing {
    authorities: Vec<Authority>,
}

pub(super) fn run(masters: &Masters, command: &CaCommand) -> anyhow::Result<()> {
    match command {
        CaCommand::Show { pem, json } => show(masters, *pem, *json),
        CaCommand::Rotate { cert, key, options } => {
            // With an empty request, the masters generate the CA.
            let mut new = pb::NewAuthority::default();
            let mut masters = masters.clone();
            if let Some(cert) = cert.as_deref()
                && let Some(key) = key.as_deref()
            {
                let cert = tls::read_pem(cert)?;
                let key = tls::read_pem(key)?;
                // The import only checks the pair before it is sent.
                tls::Authority::import(&cert, &key, tls::now())?;
                new = pb::NewAuthority { certificate_pem: cert.to_string(), key_pem: key.to_string() };
                // The request carries the CA's private key.
                masters = masters.over(mooseng_admin::Transport::EncryptedFrames);
            }
            options.apply(&masters, Change::RotateAuthority(new), "a new CA issues the certificates")?;
            if !options.dry_run {
                output::note(
                    "when `mooseng cert ca show` counts no certificate of an earlier CA, run `mooseng cert ca retire`; update every `ca_file` before that",
                );
            }
            Ok(())
        }
        CaCommand::Retire { yes, options } => {
            if !yes && !options.dry_run {
                options.check(masters, Change::RetireAuthorities(true))?;
                confirm("retire the earlier CAs", "their certificates will be refused permanently")?;
            }
            options.apply(masters, Change::RetireAuthorities(true), "only the newest CA is trusted").map(drop)
        }
    }
}

fn show(masters: &Masters, pem: bool, json: bool) -> anyhow::Result<()> {
    let status = admin::call_leader(masters, &pb::GetSecurityRequest {})?;
    let certificates = status.policy.as_ref().map(|policy| policy.authorities.clone()).unwrap_or_default();
    ensure!(!certificates.is_empty(), "the cluster has no CA yet; `mooseng tls status` shows the next step");
    let authorities = Security::from(status).authorities;
    if pem {
        output::line(tls::certificates_pem(&certificates).trim_end());
    } else if json {
        output::json(&Listing { authorities })?;
    } else {
        let row = |authority: &Authority| {
            vec![
                super::short(&authority.fingerprint).to_owned(),
                output::name(&authority.subject),
                if authority.is_issuing { "issuing" } else { "trusted" }.to_owned(),
                authority.certificates.to_string(),
                super::date(authority.expires_ns),
            ]
        };
        let head = ["FINGERPRINT", "SUBJECT", "STATE", "CERTIFICATES", "EXPIRES"];
        output::table(&head, &authorities.iter().map(row).collect::<Vec<_>>());
    }
    Ok(())
}
