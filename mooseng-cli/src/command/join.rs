//! `mooseng join`: adds this machine to a cluster with a token, or replaces its certificates.

use std::io::Read as _;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use mooseng_env::secret::Secret;
use mooseng_env::{Clock as _, SystemClock, host};
use mooseng_protocol::join::{Applicant, Certification, JoinToken, Roles, STALE_KEY};
use mooseng_protocol::principal::Role;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_protocol::{pb, schema, tls};
use mooseng_types::ClusterId;
use mooseng_types::address::{MASTER_PORT, parse_list};
use serde::Serialize;

use super::node::{self, Daemon, NodeArgs, NodeRole};
use crate::admin;
use crate::exit::Exit;
use crate::machine::GATEWAY;
use crate::machine::certificates::KeyPairs;
use crate::machine::master_list::master_addresses;
use crate::machine::setup::{Membership, Node, Setup};
use crate::machine::{Machine, address, service};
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
    #[arg(long, required_unless_present = "renew", value_enum, value_delimiter = ',', ignore_case = true)]
    role: Vec<NodeRole>,
    /// Replace the expired, lost or revoked certificates of a machine that has joined, for all its roles or for --role
    #[arg(long, conflicts_with_all = ["address", "port", "storage_address", "other_address", "disk", "label", "region"])]
    renew: bool,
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

#[derive(Serialize)]
struct Renewed {
    cluster_id: String,
    files: Vec<String>,
}

/// What a machine asks for.
struct JoinOptions {
    roles: Roles,
    /// The roles that need a certificate.
    certified: Vec<Role>,
    /// The announced addresses of its daemons.
    hosts: Vec<(Role, String)>,
    renews: bool,
}

pub(crate) fn run(target: &Target, args: &JoinArgs) -> anyhow::Result<ExitCode> {
    let mut token = read_token(&args.token)?;
    let announced = token.masters.clone();
    if !target.master.is_empty() {
        token.masters = parse_list(&target.master, MASTER_PORT)?;
    }
    if args.renew {
        renew(&token, args)?;
    } else {
        join(target, &token, &announced, args)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn check_allowed(token: &JoinToken, roles: Roles) -> anyhow::Result<()> {
    let allowed = token.roles;
    ensure!(
        allowed.includes(roles),
        "the token allows only the roles {allowed}: create another with `mooseng cluster token --role {roles}` on a master"
    );
    Ok(())
}

/// `announced` has the masters that the token named, which `--master` may have replaced.
fn join(target: &Target, token: &JoinToken, announced: &[String], args: &JoinArgs) -> anyhow::Result<()> {
    let machine = Machine::this();
    let roles = node::roles(&args.role)?;
    check_allowed(token, roles)?;
    let detect = || address::in_cluster(announced, &token.masters);
    let node = args.node.node(&machine, roles, detect)?;
    let setup = Setup::open(machine.clone(), "join")?;
    let s3 = args.role.contains(&NodeRole::S3).then(|| args.node.gateway(&node, detect)).transpose()?;
    if let Some(location) = &s3 {
        setup.check_gateway(location)?;
    } else if !roles.needs_cluster_key() {
        let remedy = "it can mount the file system; `mooseng join --renew TOKEN` replaces its certificate";
        setup.refuse_existing(&[machine.config(Role::Client)], remedy)?;
    }
    setup.check(&node)?;
    let hosts: Vec<_> =
        node.daemons().map(|(role, location)| (role, location.announced.to_string())).collect();
    // A machine that takes a further role keeps its client certificate, which a mount may be using.
    let has_client = machine.config(Role::Client).exists() && machine.has_valid_certificate(Role::Client);
    let certified =
        hosts.iter().map(|(role, _)| *role).chain((!has_client).then_some(Role::Client)).collect();
    let Granted { grant, gateway_key, keys } =
        obtain(&setup, token, &JoinOptions { roles, certified, hosts, renews: false })?;
    if roles.has(Role::Master) {
        check_can_admit(target, &machine, &grant)?;
    }
    let mut membership = membership(&grant, &node, &machine)?;
    if !target.master.is_empty() {
        // From behind NAT, the masters' own addresses may lead nowhere.
        membership.detours.clone_from(&token.masters);
        membership.detours.retain(|address| grant.masters.iter().all(|master| master.address != *address));
    }
    // Masters of a release without certificates send no policy, and every machine then needs the shared keys. With
    // certificates, only a master stores them.
    if grant.policy.is_none() || roles.has(Role::Master) {
        let key = |bytes: &[u8]| <[u8; 32]>::try_from(bytes).context("the grant lacks a key");
        let cluster_key = roles.needs_cluster_key().then(|| key(&grant.cluster_key)).transpose()?;
        setup.write_keys(&key(&grant.client_key)?, cluster_key.as_ref())?;
    }
    setup.write_configs(&node, &membership)?;
    setup.write_granted(&keys, &grant)?;
    service::enable_renewal(&machine);
    // The files that were just written authenticate the calls, unless an administrator's certificate is given.
    let master = master_addresses(&grant.masters, &membership.detours);
    let own = Target { master, data: None, key_file: None, cell: None, ..target.clone() };
    let start = || args.node.start(&machine, &node, &admin::masters(&own)?);
    let runs_daemons = roles.needs_cluster_key();
    let mut daemons = runs_daemons.then(start).transpose()?.unwrap_or_default();
    if let Some(location) = &s3 {
        daemons.push(args.node.start_gateway(
            &machine,
            setup.write_gateway(location, &gateway_key)?.url(),
            &admin::masters(&own)?,
        )?);
    }
    setup.end()?;
    super::network::warn_of_problems(&own);
    let joined = Joined {
        cluster_id: membership.cluster_id,
        roles: roles.iter().map(Role::name).chain(s3.map(|_| GATEWAY)).collect(),
        masters: membership.masters.into_iter().map(|master| master.address).collect(),
        daemons,
    };
    if args.node.json {
        return output::json(&joined);
    }
    print(&joined, roles);
    Ok(())
}

/// Fails if this machine could not act as an administrator, which it must do to add its new master to the group.
fn check_can_admit(target: &Target, machine: &Machine, grant: &pb::JoinGrant) -> anyhow::Result<()> {
    let is_revoked =
        grant.policy.iter().flat_map(|policy| policy.revoked_keys()).any(|key| key == pb::SharedKey::Admin);
    ensure!(
        !is_revoked || target.cert_file.is_some() || machine.certificate(Role::Admin).exists(),
        "the admin key is revoked: repeat this command with an administrator's certificate in --cert-file"
    );
    Ok(())
}

fn renew(token: &JoinToken, args: &JoinArgs) -> anyhow::Result<()> {
    let machine = Machine::this();
    let own = Roles::of(Roles::ORDER.into_iter().filter(|role| machine.config(*role).exists()));
    let own = own.context("this machine has not joined a cluster: omit --renew, and give --role")?;
    // Every token yields a client certificate, so a server's token need not allow that role.
    let servers = || Roles::of(own.iter().filter(|role| *role != Role::Client)).unwrap_or(own);
    let roles = if args.role.is_empty() { servers() } else { node::roles(&args.role)? };
    ensure!(own.includes(roles), "this machine has only the roles {own}: correct --role");
    check_allowed(token, roles)?;
    let mut hosts = Vec::new();
    let setup = Setup::open(machine.clone(), "renew")?;
    for role in roles.iter() {
        hosts.push((role, machine.configured(role)?.unwrap_or_default().address()));
    }
    let certified = if args.role.is_empty() { own } else { roles }.iter().collect();
    let Granted { grant, gateway_key, keys } =
        obtain(&setup, token, &JoinOptions { roles, certified, hosts, renews: true })?;
    ensure!(grant.policy.is_some(), "the masters run a release without certificates: upgrade them");
    let files = setup.write_granted(&keys, &grant)?.iter().map(|path| output::json_path(path)).collect();
    if machine.daemon_config(GATEWAY).exists() {
        setup.renew_gateway(&gateway_key)?;
    }
    setup.end()?;
    let renewed = Renewed { cluster_id: cluster_id(&grant)?, files };
    if args.node.json {
        return output::json(&renewed);
    }
    for path in &renewed.files {
        output::line(&format!("renewed {path}"));
    }
    output::line("running daemons and mounts load the new certificates; start those that have stopped");
    Ok(())
}

/// What a token has yielded.
struct Granted {
    grant: pb::JoinGrant,
    /// Empty unless the token allows a gateway.
    gateway_key: Vec<u8>,
    /// The key pairs that the grant certifies.
    keys: KeyPairs,
}

/// Spends the token.
fn obtain(setup: &Setup, token: &JoinToken, options: &JoinOptions) -> anyhow::Result<Granted> {
    let seed = setup.begin()?;
    let ask = |reuses_keys| {
        let keys = setup.key_pairs(reuses_keys)?;
        let host = |role| options.hosts.iter().find(|(own, _)| *own == role).map_or("", |(_, host)| host);
        let requests = Roles::ORDER.into_iter().map(|role| keys[&role].request(host(role)));
        let certification = Certification {
            requests: requests.collect::<Result<_, _>>()?,
            roles: Roles::of(options.certified.iter().copied()),
            renews: options.renews,
        };
        let grant = request_grant(token, options.roles, &seed, &certification)?;
        anyhow::Ok(Granted { gateway_key: grant.gateway_key.to_vec(), grant: grant.into(), keys })
    };
    let is_stale = |error: &anyhow::Error| matches!(error.downcast_ref(), Some(CallError::Denied { reason, .. }) if reason == STALE_KEY);
    // The machine first offers the key pairs that it has. If the masters deny one as revoked or as having other rights,
    // it asks again with new ones.
    let granted = match ask(true) {
        Err(error) if is_stale(&error) => setup.forget_key_pairs().and_then(|()| ask(false)),
        granted => granted,
    };
    let checked =
        granted.and_then(|granted| setup.check_cluster(&cluster_id(&granted.grant)?).map(|()| granted));
    match checked {
        // A request without a reply, or an interrupted earlier run, may have spent the token, so the pending files must
        // stay for a repeat. After any other failure they are removed.
        Err(error) if Exit::of(&error) != Exit::NoLeader && !setup.resumes => {
            setup.end()?;
            Err(error)
        }
        checked => checked,
    }
}

fn print(joined: &Joined, roles: Roles) {
    output::line(&format!("joined cluster {} as {roles}", joined.cluster_id));
    node::print_daemons(&joined.daemons);
    match joined.masters.len() {
        _ if !roles.has(Role::Master) => output::line("mount the file system with: mooseng mount DIR"),
        2 => output::line("both masters must now run: add a third, so that one may fail"),
        _ => {}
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
fn request_grant(
    token: &JoinToken,
    roles: Roles,
    seed: &Secret,
    certification: &Certification,
) -> anyhow::Result<schema::JoinGrant> {
    let clock = SystemClock::default();
    let host = host::name();
    let mut addresses = token.masters.clone();
    for turn in 0.. {
        let address = addresses[turn % addresses.len()].clone();
        let applicant = Applicant::new(token, roles, &host, seed.bytes(), certification)?;
        let error = match call(&address, applicant.request()).and_then(|reply| applicant.open_current(&reply))
        {
            Ok(grant) => return Ok(grant),
            Err(CallError::Rejected { message }) if message.contains("begins with a hello") => {
                bail!(
                    "{address} is not a master, or runs a release without join tokens: correct the address, or upgrade it"
                )
            }
            Err(CallError::Rejected { message }) => bail!("{address}: {message}"),
            Err(error @ CallError::Denied { .. }) => return Err(anyhow::Error::from(error).context(address)),
            Err(error) => error,
        };
        if let CallError::NotLeader { leader: Some(leader) } = &error
            && addresses.len() < MASTERS_MAX
            && !addresses.contains(leader)
        {
            addresses.push(leader.clone());
        }
        // Every master is tried at least once, even if that takes longer than the timeout.
        if clock.monotonic() > LEADER_TIMEOUT && turn >= addresses.len() {
            let why = anyhow::Error::from(error);
            output::note(&format!("the last attempt failed: {why:#}"));
            break;
        }
        clock.sleep(RETRY_PAUSE);
    }
    Err(Exit::NoLeader.error(anyhow!(
        "no leader among {}: check the masters and the network, or name the masters with --master (behind NAT, all of them), and repeat this command",
        addresses.join(", ")
    )))
}

fn call(address: &str, request: &pb::JoinClusterRequest) -> Result<pb::JoinReply, CallError> {
    let failed = |source| TransportError::Io { action: "connect to", peer: address.to_owned(), source };
    let mut last = std::io::Error::from(std::io::ErrorKind::NotFound);
    for candidate in address.to_socket_addrs().map_err(failed)? {
        match connect(candidate).and_then(FrameStream::new) {
            Ok(mut stream) => return stream.call(request, &[], CALL_TIMEOUT),
            Err(error) => last = error,
        }
    }
    Err(failed(last).into())
}

/// Connects with TLS, or without if the master closes the connection, as a release without TLS does. The exchange
/// authenticates both sides and encrypts the grant by itself, so TLS only hides the request.
fn connect(address: SocketAddr) -> std::io::Result<Socket> {
    let socket = Socket::connect(address, CALL_TIMEOUT)?;
    socket.start_tls(&tls::unverified_client_config(), address, tls::ALPN_FRAMES)?;
    match socket.handshake_while(CALL_TIMEOUT, CALL_TIMEOUT, &mut || true) {
        Err(error) if error.kind() != std::io::ErrorKind::TimedOut => Socket::connect(address, CALL_TIMEOUT),
        done => done.map(|()| socket),
    }
}

fn cluster_id(grant: &pb::JoinGrant) -> anyhow::Result<String> {
    let id = grant.cluster_id[..].try_into().context("the grant names no cluster")?;
    Ok(ClusterId::from_bytes(id).to_string())
}

/// Places the node in the cluster that the grant describes.
fn membership(grant: &pb::JoinGrant, node: &Node, machine: &Machine) -> anyhow::Result<Membership> {
    // An interrupted run may have started its master under the number of another token.
    let master_id = machine.configured(Role::Master)?.map_or(grant.master_id.into(), |config| config.id);
    let mut peers = grant.masters.clone();
    peers.sort_by_key(|peer| peer.id);
    peers.dedup_by_key(|peer| peer.id);
    if let Some(address) = node.master.as_ref().map(|master| master.announced.to_string()) {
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
        cluster_id: cluster_id(grant)?,
        masters: peers,
        detours: Vec::new(),
        master_id,
        copies: None,
        rtt_max_ms: grant.rtt_max_ms,
    })
}
