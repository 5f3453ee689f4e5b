//! `mooseng export remove`.

use clap::Args;
use mooseng_protocol::pb;
use mooseng_protocol::pb::change_security_request::Change;
use mooseng_types::export::CLIENT_KEY_NAME;
use serde::Serialize;

use crate::admin::{self, Masters, security};
use crate::command::confirm::confirm;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Export name, or client-key
    name: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Revoke the client key even while clients use it
    #[arg(long)]
    force: bool,
    /// Check whether the export can be removed, without removing it
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Removed<'a> {
    removed: &'a str,
    dry_run: bool,
}

pub(super) fn run(masters: &Masters, args: &RemoveArgs) -> anyhow::Result<()> {
    let name = &args.name;
    let is_key = args.name == CLIENT_KEY_NAME;
    let remove = |dry_run| match is_key {
        true => {
            security::change(masters, Change::RevokeKey(pb::SharedKey::Client.into()), args.force, dry_run)
                .map(drop)
        }
        false => {
            admin::call_leader(masters, &pb::RemoveExportRequest { name: name.clone(), dry_run }).map(drop)
        }
    };
    let (action, credential) = match is_key {
        true => ("revoke the client key".to_owned(), "the client key"),
        false => (format!("remove export {name}"), "a credential of this export"),
    };
    // A dry run comes first, so that the user is not asked to confirm a request that the leader refuses.
    remove(true)?;
    if !args.dry_run {
        if !args.yes {
            confirm(
                &action,
                &format!("mounts with {credential} lose access, and the data that they have not saved"),
            )?;
        }
        remove(false)?;
    }
    if args.json {
        return output::json(&Removed { removed: name, dry_run: args.dry_run });
    }
    output::line(&match (args.dry_run, is_key) {
        (true, _) => format!("dry run: {action}"),
        (false, true) => "the client key is revoked; clients now need a certificate".into(),
        (false, false) => format!("export {name} removed; its credentials are void, and its files remain"),
    });
    Ok(())
}
