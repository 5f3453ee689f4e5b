//! `mooseng cluster token`: creates, lists and revokes join tokens.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use mooseng_env::{Entropy as _, SystemEntropy};
use mooseng_protocol::join::{JoinToken, Roles};
use mooseng_protocol::principal::{PrincipalKey, Role};
use mooseng_protocol::{pb, s3};
use mooseng_types::{FormatVersion, TimeNs};
use serde::Serialize;

use crate::admin::{self, ClusterStatus, Masters};
use crate::command::node::{self, NodeRole};
use crate::machine::GATEWAY;
use crate::{Target, output, units};

const DEFAULT_TTL: Duration = Duration::from_secs(3600);

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    /// Roles that the token allows, separated by commas [default: master,chunkserver,client]
    #[arg(long, value_enum, value_delimiter = ',', ignore_case = true)]
    role: Vec<NodeRole>,
    /// Confine the machines to this export; implies --role client
    #[arg(long, value_name = "NAME")]
    export: Option<String>,
    /// Time until it expires, at most 30d [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = units::period)]
    ttl: Option<Duration>,
    /// Number of machines that may use it
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = units::count_in(1..=1000_u32))]
    uses: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// List the tokens, without their secrets
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Make a token unusable; machines that have joined with it stay
    Revoke {
        /// The token, or its id
        id: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// A token without its secret.
#[derive(Debug, Serialize)]
struct TokenStatus {
    id: String,
    roles: Vec<&'static str>,
    state: String,
    created_ns: i64,
    expires_ns: i64,
    uses: u32,
    uses_max: u32,
    hosts: Vec<String>,
    export_id: Option<u32>,
}

/// A token that was just created.
#[derive(Serialize)]
pub(super) struct NewToken {
    pub(super) token: String,
    #[serde(flatten)]
    status: TokenStatus,
}

#[derive(Serialize)]
struct Listing {
    tokens: Vec<TokenStatus>,
}

impl From<pb::JoinTokenStatus> for TokenStatus {
    fn from(status: pb::JoinTokenStatus) -> Self {
        let gateway = (status.export == s3::GATEWAY_TOKEN).then_some(GATEWAY);
        Self {
            id: format!("{:016x}", status.id),
            roles: Roles::from_wire(&status.roles)
                .into_iter()
                .flat_map(Roles::iter)
                .map(Role::name)
                .chain(gateway)
                .collect(),
            state: status.state,
            created_ns: status.created_ns,
            expires_ns: status.expires_ns,
            uses: status.uses,
            uses_max: status.uses_max,
            hosts: status.hosts,
            export_id: (status.export != 0 && gateway.is_none()).then_some(status.export),
        }
    }
}

pub(super) fn run(target: &Target, args: &TokenArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    match &args.command {
        Some(TokenCommand::List { json }) => {
            let (masters, _) = connect(&masters)?;
            list(&masters, *json)?;
        }
        Some(TokenCommand::Revoke { id, json }) => {
            let request = pb::RevokeJoinTokenRequest { id: parse_id(id)? };
            let (masters, _) = connect(&masters)?;
            let status = TokenStatus::from(admin::call_leader(&masters, &request)?);
            if *json {
                output::json(&status)?;
            } else {
                output::line(&format!("revoked token {}", status.id));
            }
        }
        None => {
            let roles = args.roles()?;
            let ttl = args.ttl.unwrap_or(DEFAULT_TTL);
            let export = args.scope(&masters)?;
            let limits = pb::CreateJoinTokenRequest {
                ttl_s: ttl.as_secs(),
                uses: args.uses,
                export,
                ..Default::default()
            };
            let new = create(&masters, || admin::admin_key(target), roles, limits)?;
            if args.json {
                output::json(&new)?;
            } else {
                output::line(&new.token);
                let who =
                    if args.uses == 1 { "one machine".into() } else { format!("{} machines", args.uses) };
                let mut roles = new.status.roles;
                // At an earlier format version the token is not marked for a gateway, so its status lacks that role.
                if args.role.contains(&NodeRole::S3) && export == 0 {
                    roles.push(GATEWAY);
                }
                output::note(&format!(
                    "within {}, {who} can run {}",
                    output::duration(ttl),
                    join_hint(&roles)
                ));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn join_hint(roles: &[&str]) -> String {
    match roles {
        [role] => format!("`mooseng join TOKEN --role {role}`"),
        several => format!("`mooseng join TOKEN --role ROLE`, where ROLE is {}", several.join(" or ")),
    }
}

/// Finds all masters, and checks that they know tokens.
fn connect(masters: &Masters) -> anyhow::Result<(Masters, ClusterStatus)> {
    let status = admin::cluster_status(masters)?;
    let level = status.level;
    let needed = FormatVersion::OPERATIONS;
    if status.leader().is_some() && level < needed.raw().into() {
        bail!(
            "the cluster is at format version {level}, join tokens need format version {needed}: upgrade all nodes, then run `mooseng cluster upgrade`"
        );
    }
    Ok((admin::with_discovered(masters.clone(), &status), status))
}

/// Creates a token for one machine in any role.
pub(super) fn create_default(masters: &Masters, admin_key: &PrincipalKey) -> anyhow::Result<NewToken> {
    let request = pb::CreateJoinTokenRequest { ttl_s: DEFAULT_TTL.as_secs(), uses: 1, ..Default::default() };
    create(masters, || Ok(admin_key.clone()), Roles::ALL, request)
}

/// Registers a token. The leader sends its secret only over an encrypted connection. Otherwise the secret is derived
/// here from the admin key, so that it never crosses the network.
fn create(
    masters: &Masters,
    admin_key: impl FnOnce() -> anyhow::Result<PrincipalKey>,
    roles: Roles,
    limits: pb::CreateJoinTokenRequest,
) -> anyhow::Result<NewToken> {
    let (masters, cluster) = connect(masters)?;
    let id = SystemEntropy.next_u64();
    let status =
        admin::call_leader(&masters, &pb::CreateJoinTokenRequest { id, roles: roles.to_wire(), ..limits })?;
    let mut members: Vec<_> = cluster.masters.iter().filter(|master| master.role != "removed").collect();
    // The leader comes first.
    members.sort_by_key(|master| master.role != "leader");
    let addresses: Vec<_> = members.iter().map(|master| master.address.clone()).collect();
    let token = match JoinToken::with_secret(&status.secret, id, roles, addresses.clone()) {
        Some(token) => token,
        None => JoinToken::derive(&admin_key()?, id, roles, addresses),
    };
    Ok(NewToken { token: token.text(), status: status.into() })
}

impl TokenArgs {
    /// Returns the token's `export` field: the id of an export, the value that marks an S3 gateway, or 0 for neither.
    fn scope(&self, masters: &Masters) -> anyhow::Result<u32> {
        if let Some(name) = &self.export {
            return export_id(masters, name);
        }
        if !self.role.contains(&NodeRole::S3) {
            return Ok(0);
        }
        let (_, status) = connect(masters)?;
        let has_gateway_tokens = status.level >= FormatVersion::INTEGRITY.raw().into();
        Ok(if has_gateway_tokens { s3::GATEWAY_TOKEN } else { 0 })
    }

    fn roles(&self) -> anyhow::Result<Roles> {
        let roles = match (&self.role[..], &self.export) {
            ([], None) => Roles::ALL,
            ([], Some(_)) => node::roles(&[NodeRole::Client])?,
            (given, _) => node::roles(given)?,
        };
        if self.export.is_some() && roles.needs_cluster_key() {
            return Err(node::usage("--export allows only --role client"));
        }
        Ok(roles)
    }
}

fn export_id(masters: &Masters, name: &str) -> anyhow::Result<u32> {
    let exports = admin::call_leader(masters, &pb::ListExportsRequest {})?.exports;
    let export = exports.iter().find(|export| export.name == name);
    Ok(export.with_context(|| format!("there is no export {name:?}: see `mooseng export list`"))?.id)
}

fn list(masters: &Masters, json: bool) -> anyhow::Result<()> {
    let tokens = admin::call_leader(masters, &pb::ListJoinTokensRequest {})?.tokens;
    let listing = Listing { tokens: tokens.into_iter().map(Into::into).collect() };
    if json {
        return output::json(&listing);
    }
    let row = |token: &TokenStatus| {
        let hosts: Vec<String> = token.hosts.iter().map(|host| output::name(host)).collect();
        let uses = format!("{}/{}", token.uses, token.uses_max);
        let expires = TimeNs::from_raw(token.expires_ns);
        vec![
            token.id.clone(),
            token.state.clone(),
            token.export_id.map_or_else(|| token.roles.join(","), |id| format!("client(export:{id})")),
            uses,
            output::time(expires),
            hosts.join(","),
        ]
    };
    let rows: Vec<_> = listing.tokens.iter().map(row).collect();
    output::table(&["ID", "STATE", "ROLES", "USES", "EXPIRES", "USED BY"], &rows);
    Ok(())
}

fn parse_id(word: &str) -> anyhow::Result<u64> {
    let id = u64::from_str_radix(word.trim(), 16).ok().or_else(|| Some(JoinToken::parse(word).ok()?.id));
    id.ok_or_else(|| node::usage("give a token, or an id that `mooseng cluster token list` shows"))
}
