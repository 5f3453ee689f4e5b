//! `mooseng cert revoke`.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_protocol::pb;
use mooseng_protocol::tls::NodeId;
use serde::Serialize;

use crate::admin::security::{self, Certificate};
use crate::admin::{self, Masters};
use crate::command::confirm::confirm;
use crate::output;

/// The fewest digits that count as the start of an id, so that a mistyped name matches none.
const PREFIX_MIN: usize = 4;

#[derive(Debug, Args)]
pub(crate) struct RevokeArgs {
    /// The first digits of an id that `mooseng cert list` shows, or a name for all certificates with that name
    #[arg(value_name = "ID|NAME")]
    certificate: String,
    /// Also revoke a voting master's certificate, or the one that this command uses
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Show the certificates, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Revoked<'a> {
    dry_run: bool,
    certificates: &'a [Certificate],
    /// The shared keys with which their holders can still connect.
    admitting_keys: &'a BTreeSet<&'static str>,
}

pub(super) fn run(masters: &Masters, args: &RevokeArgs) -> anyhow::Result<()> {
    let mut chosen = select(&security::certificates(masters)?, &args.certificate)?;
    let revoke = |certificate: &Certificate, dry_run| {
        let node = NodeId::parse(&certificate.id)
            .context("the leader lists an invalid id")?
            .as_bytes()
            .to_vec()
            .into();
        admin::call_leader(masters, &pb::RevokeCertificateRequest { node, force: args.force, dry_run })
            .map(Certificate::from)
            .with_context(|| {
                format!(
                    "certificate {} of {}",
                    super::short(&certificate.id),
                    output::name(&certificate.name)
                )
            })
    };
    // Dry runs come first, so that no certificate is revoked unless all of them can be.
    for certificate in &chosen {
        revoke(certificate, true).map(drop)?;
    }
    // This is asked before the revocation, after which this command's own certificate may be refused.
    let keys = admitting_keys(&chosen, &security::status(masters)?.revoked_keys);
    let count =
        if let [_] = chosen[..] { "1 certificate".into() } else { format!("{} certificates", chosen.len()) };
    if !args.json {
        super::print(&chosen, &super::exports_of(masters, &chosen)?);
    }
    if !args.dry_run {
        if !args.yes {
            confirm(&format!("revoke {count}"), "revocation is permanent, and closes open connections")?;
        }
        // Administrators come last, because one of those certificates may be the one that this command uses.
        chosen.sort_by_key(|certificate| certificate.role == "admin");
        chosen =
            chosen.iter().map(|certificate| revoke(certificate, false)).collect::<anyhow::Result<_>>()?;
    }
    if args.json {
        output::json(&Revoked { dry_run: args.dry_run, certificates: &chosen, admitting_keys: &keys })?;
    } else {
        output::line(&format!("\n{} {count}", if args.dry_run { "dry run: revoke" } else { "revoked" }));
    }
    for key in keys {
        output::note(&format!(
            "the node has the shared {key} key, with which it can still connect: give the other nodes certificates, and run `mooseng key revoke {key}`"
        ));
    }
    if chosen.iter().any(|certificate| certificate.role == "master") {
        output::note(
            "a master has the cluster key and a copy of the CA's key; revocation does not take them from it",
        );
    }
    Ok(())
}

/// Returns the shared keys that the holders of these certificates have, and that are not revoked.
fn admitting_keys(certificates: &[Certificate], revoked: &[&str]) -> BTreeSet<&'static str> {
    certificates
        .iter()
        .filter_map(|certificate| certificate.enrolled_with)
        .filter(|key| !revoked.contains(key))
        .collect()
}

/// Returns all certificates with a name, or the one whose id starts with `word`. `id:DIGITS` always means an id.
fn select(all: &[Certificate], word: &str) -> anyhow::Result<Vec<Certificate>> {
    let digits = word.strip_prefix("id:").unwrap_or(word).to_ascii_lowercase();
    let matching = |test: &dyn Fn(&Certificate) -> bool| {
        all.iter().filter(|certificate| test(certificate)).cloned().collect::<Vec<_>>()
    };
    let by_id = matching(&|certificate| digits.len() >= PREFIX_MIN && certificate.id.starts_with(&digits));
    let by_name = matching(&|certificate| {
        certificate.name == word || certificate.name.as_bytes() == output::unescape(word.as_bytes())
    });
    let shown = output::name(word);
    // The word counts as an id if no name matches, or if it has the prefix `id:` and an id matches.
    let is_id = by_name.is_empty() || word.starts_with("id:") && !by_id.is_empty();
    match (by_id.len(), is_id) {
        (0, true) => bail!("no certificate has the name or id {shown}; `mooseng cert list` shows them"),
        (0, false) => Ok(by_name),
        (count, _) => {
            ensure!(
                is_id,
                "{shown} is both a name and the start of an id; give id:DIGITS for each certificate"
            );
            ensure!(count == 1, "{count} ids start with {shown}; give more digits");
            Ok(by_id)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(id: &str, name: &str) -> Certificate {
        Certificate { id: id.into(), name: name.into(), ..Certificate::default() }
    }

    #[test]
    fn name_selects_all_certificates_and_id_exactly_one() {
        let all = [("abcd01", "host"), ("abcd02", "host"), ("beef01", "a\nb"), ("123456", "beef")]
            .map(|(id, name)| certificate(id, name));
        let ids = |word| {
            select(&all, word)
                .map(|found| found.into_iter().map(|certificate| certificate.id).collect::<Vec<_>>())
        };
        assert_eq!(ids("host").unwrap(), ["abcd01", "abcd02"]);
        assert_eq!(ids("ABCD02").unwrap(), ["abcd02"]);
        assert_eq!(ids(r"a\x0ab").unwrap(), ["beef01"]);
        assert_eq!(ids("id:beef").unwrap(), ["beef01"]);
        for (word, error) in [("abcd", "more digits"), ("beef", "both"), ("123", "no cert"), ("", "no cert")]
        {
            assert!(ids(word).unwrap_err().to_string().contains(error), "{word}");
        }
    }

    #[test]
    fn only_keys_that_are_not_revoked_admit() {
        let with = |enrolled_with| Certificate { enrolled_with, ..Certificate::default() };
        let keys = admitting_keys(&[with(None), with(Some("client")), with(Some("server"))], &["client"]);
        assert_eq!(keys, ["server"].into());
    }
}
