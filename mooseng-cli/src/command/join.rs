//! `mooseng join`: adds this machine to a cluster with a token.

use std::io::Read as _;
use std::net::ToSocketAddrs as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use mooseng_env::secret::Secret;
use mooseng_env::{Clock as _, SystemClock, host};
use mooseng_protocol::join::{Applicant, JoinToken, Roles};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::ClusterId;
use mooseng_types::address::{MASTER_PORT, parse_list};
use serde::Serialize;

use super::node::{self, Daemon, NodeArgs, NodeRole};
use crate::admin::Masters;
use crate::exit::Exit;
use crate::machine::setup::{Membership, Node, Setup};
use crate::machine::{Machine, address};
use crate::{Target, output};

/// The limit for connecting to one master, and for its reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leader is waited for.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The most masters to try, including those that others name.
const MASTERS_MAX: usize = 32;
const TOKEN_BYTES_MAX: u64 = 16 << 10;

/// Arguments of `join`.
#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// Token from `mooseng cluster init` or `mooseng cluster token`; - reads it from standard input
    token: String,
    /// What this machine is to run, separated by commas
    #[arg(long, required = true, value_enum, value_delimiter = ',', ignore_case = true)]
    role: Vec<NodeRole>,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Serialize)]
struct Joined {
    cluster_id: String,
    roles: Vec<&'static str>,
    masters: Vec<String>,
    daemons: Vec<Daemon>,
}

pub(crate) fn run(target: &Target, args: &JoinArgs) -> anyhow::Result<ExitCode> {
    let (mut token, roles) = (read_token(&args.token)?, node::roles(&args.role)?);
    if !token.roles.includes(roles) {
        let allowed = token.roles;
        bail!(
            "the token allows only the roles {allowed}: create another with `mooseng cluster token --role {roles}`"
        );
    }
    if !target.master.is_empty() {
        token.masters = parse_list(&target.master, MASTER_PORT)?;
    }
    let machine = Machine::this();
    let node = args.node.node(&machine, roles, || address::toward(&token.masters))?;
    let setup = Setup::open(machine.clone(), "join")?;
    if !roles.needs_cluster_key() {
        setup.refuse_existing(&[machine.config(Role::Client)], "it can mount the file system")?;
    }
    setup.check(&node)?;
    let grant = match request_grant(&token, roles, &setup.begin()?) {
        // Only a request without a reply may have spent the token.
        Err(error) if Exit::of(&error) != Exit::NoLeader && !setup.resumes => {
            return setup.end().and(Err(error));
        }
        grant => grant?,
    };
    let key = |bytes: &[u8]| <[u8; 32]>::try_from(bytes).context("the grant lacks a key");
    let cluster_key = roles.needs_cluster_key().then(|| key(&grant.cluster_key)).transpose()?;
    let addresses: Vec<String> = grant.masters.iter().map(|master| master.address.clone()).collect();
    let masters =
        cluster_key.map(|key| Masters::new(addresses, Keyring::derive(&key).of(Role::Admin).clone()));
    let membership = membership(&grant, &node, &machine)?;
    setup.write_keys(&key(&grant.client_key)?, cluster_key.as_ref())?;
    setup.write_configs(&node, &membership)?;
    let daemons = masters.map(|masters| args.node.start(&machine, &node, &masters)).transpose()?;
    setup.end()?;
    let joined = Joined {
        cluster_id: membership.cluster_id,
        roles: roles.iter().map(Role::name).collect(),
        masters: membership.masters.into_iter().map(|master| master.address).collect(),
        daemons: daemons.unwrap_or_default(),
    };
    if args.node.json {
        output::json(&joined)?;
    } else {
        print(&joined, roles);
    }
    Ok(ExitCode::SUCCESS)
}

fn print(joined: &Joined, roles: Roles) {
    output::line(&format!("joined cluster {} as {roles}", joined.cluster_id));
    node::print_daemons(&joined.daemons);
    match joined.masters.len() {
        _ if !roles.has(Role::Master) => output::line("mount the file system with: mooseng mount DIR"),
        2 => output::line("both masters must now run: add a third, so that one may fail"),
        _ => output::line("on the machines that were set up earlier, run: mooseng cluster refresh"),
    }
}

fn read_token(word: &str) -> anyhow::Result<JoinToken> {
    let mut text = word.to_owned();
    if word == "-" {
        text.clear();
        std::io::stdin().take(TOKEN_BYTES_MAX).read_to_string(&mut text).context("read the token")?;
    }
    JoinToken::parse(&text).map_err(|error| Exit::Usage.error(error.into()))
}

/// Tries each master in turn, following leader hints, until the leader grants or refuses the request.
fn request_grant(token: &JoinToken, roles: Roles, seed: &Secret) -> anyhow::Result<pb::JoinGrant> {
    let (clock, host) = (SystemClock::default(), host::name());
    let mut addresses = token.masters.clone();
    for turn in 0.. {
        let address = addresses[turn % addresses.len()].clone();
        let applicant = Applicant::new(token, roles, &host, seed.bytes())?;
        let error = match call(&address, applicant.request()).and_then(|reply| applicant.open(&reply)) {
            Ok(grant) => return Ok(grant),
            Err(CallError::Rejected { message }) if message.contains("begins with a hello") => {
                bail!(
                    "{address} is not a master, or runs a release without join tokens: correct the address, or upgrade it"
                )
            }
            Err(CallError::Rejected { message }) => bail!("{address}: {message}"),
            Err(error) => error,
        };
        if let CallError::NotLeader { leader: Some(leader) } = &error
            && addresses.len() < MASTERS_MAX
            && !addresses.contains(leader)
        {
            addresses.push(leader.clone());
        }
        if clock.monotonic() > LEADER_TIMEOUT && turn >= addresses.len() {
            let why = anyhow::Error::from(error);
            output::note(&format!("the last attempt failed: {why:#}"));
            break;
        }
        clock.sleep(RETRY_PAUSE);
    }
    Err(Exit::NoLeader.error(anyhow!(
        "no leader among {}: check the masters and the network, or name a master with --master, and repeat this command",
        addresses.join(", ")
    )))
}

fn call(address: &str, request: &pb::JoinClusterRequest) -> Result<pb::JoinReply, CallError> {
    let failed = |source| TransportError::Io { action: "connect to", peer: address.to_owned(), source };
    let mut last = std::io::Error::from(std::io::ErrorKind::NotFound);
    for candidate in address.to_socket_addrs().map_err(failed)? {
        match Socket::connect(candidate, CALL_TIMEOUT).and_then(FrameStream::new) {
            Ok(mut stream) => return stream.call(request, &[], CALL_TIMEOUT),
            Err(error) => last = error,
        }
    }
    Err(failed(last).into())
}

/// Places the node in the cluster that the grant describes.
fn membership(grant: &pb::JoinGrant, node: &Node, machine: &Machine) -> anyhow::Result<Membership> {
    let cluster = <[u8; 16]>::try_from(&grant.cluster_id[..]).context("the grant names no cluster")?;
    // An interrupted run may have started its master under the number of another token.
    let master_id = machine.configured(Role::Master)?.map_or(grant.master_id.into(), |config| config.id);
    let mut peers = grant.masters.clone();
    peers.sort_by_key(|peer| peer.id);
    peers.dedup_by_key(|peer| peer.id);
    if let Some(address) = node.master.as_ref().map(ToString::to_string) {
        peers.retain(|peer| peer.id != master_id);
        if let Some(old) = peers.iter().find(|peer| peer.address == address) {
            let name = &old.name;
            bail!(
                "{name} has the address {address}: run `mooseng cluster remove-master {name}` on another server, and repeat this command"
            );
        }
        peers.push(pb::JoinPeer { id: master_id, name: format!("master-{master_id}"), address });
    }
    Ok(Membership {
        cluster_id: ClusterId::from_bytes(cluster).to_string(),
        masters: peers,
        master_id,
        copies: None,
        rtt_max_ms: grant.rtt_max_ms,
    })
}
