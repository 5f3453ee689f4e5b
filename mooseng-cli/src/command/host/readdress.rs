//! `mooseng host set-address` and `set-masters`: edit this host's configuration, and restart its daemons.
//!
//! The masters record a new address by themselves. The commands only make sure that the daemons can find them.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_env::config::{self, FILE_BYTES_MAX};
use mooseng_env::{known_masters, text};
use mooseng_protocol::health::leading_report;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_types::ClusterId;
use mooseng_types::address::{self, Address, MASTER_PORT};
use serde::Serialize;

use super::poll;
use crate::admin::{self, Masters};
use crate::command::node::addresses::{FurtherArgs, check_announced};
use crate::command::node::usage;
use crate::machine::GATEWAY;
use crate::machine::location::{self, FurtherAddresses, Location};
use crate::machine::service::Service;
use crate::machine::setup::Setup;
use crate::machine::{Machine, edit, files};
use crate::{Target, output, units};

#[derive(Debug, Args)]
pub(crate) struct AddressArgs {
    /// Address or host name at which the other machines now reach this one [default: unchanged]
    #[arg(
        value_name = "HOST",
        value_parser = |text: &str| Address::parse(text, 0),
        required_unless_present_any = ["storage_address", "other_address", "no_storage_address", "no_other_addresses"]
    )]
    address: Option<Address>,
    /// Port of the daemon; with several, the chunkserver and the S3 gateway take the next [default: unchanged]
    #[arg(long, requires = "address", value_parser = clap::value_parser!(u16).range(1..65_535))]
    port: Option<u16>,
    #[command(flatten)]
    further: FurtherArgs,
    /// Remove the storage address
    #[arg(long, conflicts_with = "storage_address")]
    no_storage_address: bool,
    /// Remove the addresses of --other-address
    #[arg(long, conflicts_with = "other_address")]
    no_other_addresses: bool,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
pub(crate) struct MastersArgs {
    /// Addresses of the masters, separated by commas
    #[arg(value_name = "ADDR", required = true, value_delimiter = ',', value_parser = address::master)]
    masters: Vec<String>,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
struct Options {
    /// Skip the checks of the addresses and of the other masters
    #[arg(long)]
    force: bool,
    /// Wait at most this long for the daemons to serve
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = units::period)]
    timeout: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Report {
    masters: Vec<String>,
    /// The address of each restarted daemon.
    daemons: BTreeMap<&'static str, String>,
    /// Whether the cluster has a leader, which knows those addresses.
    serving: bool,
}

/// The status of the masters that reply, by address. `master_number` is the id of the replying master, or 0 if it runs
/// an earlier release.
type Replies = Vec<(String, pb::ClusterStatusReply)>;

/// This host, with the addresses that it is to have.
struct Host {
    setup: Setup,
    /// The configuration files.
    texts: BTreeMap<Role, String>,
    daemons: BTreeMap<Role, Location>,
    /// The port offsets of the chunkserver's further servers.
    port_offsets: Vec<u16>,
    gateway: Option<Location>,
    /// Whether the first addresses stay, so that other hosts still find its master.
    stays: bool,
    masters: Vec<String>,
}

pub(super) fn set_address(target: &Target, args: &AddressArgs) -> anyhow::Result<()> {
    if let Some(address) = &args.address {
        check_announced("HOST", address)?;
    }
    let named = address::parse_list(&target.master, MASTER_PORT)
        .map_err(|error| usage(&format!("--master: {error}")))?;
    let mut host = Host::open(target)?;
    host.stays = args.address.is_none();
    let old = host.daemons.clone();
    let roles: Vec<Role> = old.keys().copied().collect();
    args.further.check(&roles)?;
    ensure!(
        !old.is_empty() || host.gateway.is_some() || !named.is_empty(),
        "this host runs no server, so its address may change freely; if the masters have moved, run `mooseng host set-masters ADDR`"
    );
    let mut running: Vec<Location> = old.values().chain(&host.gateway).cloned().collect();
    running.extend(host.further_servers()?);
    for (role, location) in &mut host.daemons {
        // A master takes the given port. A chunkserver beside it takes the next, and a gateway the one after those.
        let offset = u16::from(*role == Role::Chunkserver && old.contains_key(&Role::Master));
        *location = args.moved(location, offset, args.further_of(*role, &roles, &location.further)?)?;
        if args.options.force {
            continue;
        }
        ensure!(
            !location.announced.is_loopback() || old[role].announced.is_loopback(),
            "no other machine can reach {}: give another address, or use --force",
            location.announced
        );
        args.check_local(role.name(), location, &running)?;
        location.check_storage_address().context(
            "nothing was changed; give another --storage-address, or remove it with --no-storage-address",
        )?;
    }
    for location in host.further_servers()? {
        if !args.options.force {
            args.check_local("further chunkserver", &location, &running)?;
        }
    }
    if let Some(gateway) = &mut host.gateway {
        *gateway = args.moved(gateway, old.len() as u16, FurtherAddresses::default())?;
        if !args.options.force {
            args.check_local("gateway", gateway, &running)?;
        }
    }
    // Masters that `--master` names replace the known ones. Otherwise only this host's old address is dropped.
    if !named.is_empty() {
        host.masters = named;
    } else if let Some(own) = old.get(&Role::Master) {
        if !args.options.force {
            check_others(&host.client(target)?, own.id, &host.daemons[&Role::Master].announced)?;
        }
        host.masters.retain(|address| *address != own.announced.to_string());
    }
    host.apply(target, &args.options)
}

pub(super) fn set_masters(target: &Target, args: &MastersArgs) -> anyhow::Result<()> {
    let masters = address::parse_list(&args.masters, MASTER_PORT)?;
    let host = Host { masters, ..Host::open(target)? };
    if host.daemons.contains_key(&Role::Master) && !args.options.force {
        admin::replies(&host.client(target)?).context("nothing was changed")?;
    }
    host.apply(target, &args.options)
}

impl AddressArgs {
    /// Returns the further addresses that a daemon is to have. What the options do not mention stays.
    fn further_of(
        &self,
        role: Role,
        roles: &[Role],
        old: &FurtherAddresses,
    ) -> anyhow::Result<FurtherAddresses> {
        let mut further = self.further.of(role, roles)?;
        if further.storage.is_none() && !self.no_storage_address {
            further.storage.clone_from(&old.storage);
        }
        if further.others.is_empty() && !self.no_other_addresses {
            further.others.clone_from(&old.others);
        }
        Ok(further)
    }

    /// Returns the new location of the daemon whose port is `offset` after the given one.
    fn moved(&self, old: &Location, offset: u16, further: FurtherAddresses) -> anyhow::Result<Location> {
        let Some(address) = &self.address else {
            return if further == old.further {
                Ok(old.clone())
            } else {
                old.moved_to(old.announced.clone(), further)
            };
        };
        // Port 0 means that none was given.
        let port = match self.port.unwrap_or(address.port()) {
            0 => old.announced.port(),
            port => port.saturating_add(offset),
        };
        old.moved_to(address.with_port(port), further)
    }

    /// Fails unless a daemon could listen at its new location once those that are `running` have stopped.
    fn check_local(&self, name: &str, new: &Location, running: &[Location]) -> anyhow::Result<()> {
        let failure = || {
            format!(
                "the {name} cannot serve on {}: give this machine the address first, or choose another --port",
                new.announced
            )
        };
        if self.address.is_some() {
            new.check_first_address().with_context(failure)?;
        }
        let holds_port = |old: &Location| {
            old.listen.port() == new.listen.port()
                && (old.listen == new.listen || old.listen.is_wildcard() || new.listen.is_wildcard())
        };
        match new.check_listen() {
            Err(error) if error.kind() == ErrorKind::AddrInUse && running.iter().any(holds_port) => Ok(()),
            bound => bound.with_context(failure),
        }
    }
}

/// Refuses the move of one master if the others serve, and could not record it.
fn check_others(masters: &Masters, id: u64, to: &Address) -> anyhow::Result<()> {
    // Without a leader the others do not serve, as when all masters move together.
    let Some(status) = admin::cluster_status(masters).ok().filter(|status| status.leader().is_some()) else {
        return Ok(());
    };
    let others = status
        .masters
        .iter()
        .filter(|master| master.id != id && master.voter && master.role != "unreachable")
        .count() as u64;
    if status.masters.iter().any(|master| master.id == id && master.address == to.to_string()) {
        return Ok(());
    }
    let is_other = |address: &str| {
        status.masters.iter().any(|master| master.id != id && master.voter && master.address == address)
    };
    for (address, reply) in admin::replies(&admin::with_discovered(masters.clone(), &status))? {
        ensure!(
            reply.master_number > 0 || !is_other(&address),
            "the master at {address} runs an earlier release, which cannot accept the move: upgrade it first"
        );
    }
    ensure!(
        status.voters <= 2 || others > status.voters / 2,
        "the other masters have no majority to accept the move: start or retire those that are down"
    );
    Ok(())
}

impl Host {
    fn open(target: &Target) -> anyhow::Result<Self> {
        let machine = Machine::this();
        let roles = [Role::Client, Role::Chunkserver, Role::Master]
            .into_iter()
            .filter(|role| machine.config(*role).exists());
        ensure!(target.data.is_none(), "this command changes an installed host, not the cluster in --data");
        ensure!(roles.clone().next().is_some(), "this machine is not set up: see `mooseng join --help`");
        let setup = Setup::open(machine.clone(), "host")?;
        let mut host = Self {
            setup,
            texts: BTreeMap::new(),
            daemons: BTreeMap::new(),
            port_offsets: Vec::new(),
            gateway: machine.gateway_location()?,
            stays: false,
            masters: machine.remembered(),
        };
        for role in roles {
            let path = machine.config(role);
            let text = text::read(&path, FILE_BYTES_MAX).with_context(|| output::path(&path))?;
            if role != Role::Client {
                host.daemons.insert(role, Location::of(&text, role).with_context(|| output::path(&path))?);
            }
            let configured = machine.configured(role)?.unwrap_or_default();
            known_masters::extend(&mut host.masters, config::masters(&configured.masters)?);
            host.port_offsets.extend(configured.further_servers.iter().map(|server| server.port_offset));
            host.texts.insert(role, text);
        }
        Ok(host)
    }

    /// Returns where the further servers of the chunkserver are. They move with it.
    fn further_servers(&self) -> anyhow::Result<Vec<Location>> {
        let Some(first) = self.daemons.get(&Role::Chunkserver) else { return Ok(Vec::new()) };
        self.port_offsets.iter().map(|offset| first.with_port_offset(*offset)).collect()
    }

    fn client(&self, target: &Target) -> anyhow::Result<Masters> {
        let own = match self.daemons.get(&Role::Master) {
            Some(daemon) if self.masters.is_empty() => Some(daemon.announced.to_string()),
            _ => None,
        };
        admin::masters(&Target {
            master: self.masters.iter().cloned().chain(own).collect(),
            ..target.clone()
        })
    }

    fn apply(mut self, target: &Target, options: &Options) -> anyhow::Result<()> {
        let own = self.daemons.get(&Role::Master).map(|daemon| daemon.announced.to_string());
        known_masters::extend(&mut self.masters, own.iter().cloned().collect());
        let masters = self.client(target)?;
        // A host with a master goes on without replies, because its own master may be the first to move.
        let replies =
            match admin::replies(&masters) {
                Err(error) if own.is_none() && !options.force => return Err(error.context(
                    "nothing was changed; move the masters first and name their addresses, or use --force",
                )),
                replies => replies.unwrap_or_default(),
            };
        for (_, reply) in &replies {
            self.setup.check_cluster(&ClusterId::from_bytes(reply.cluster_id[..].try_into()?).to_string())?;
        }
        let edit = |role: &Role| {
            Ok((
                *role,
                self.edited(*role, &self.texts[role], &replies).with_context(|| {
                    format!("nothing was changed: {}", output::path(&self.setup.machine.config(*role)))
                })?,
            ))
        };
        let texts = self.texts.keys().map(edit).collect::<anyhow::Result<_>>()?;
        self.texts = texts;
        let serving = self
            .restart(&masters, options.timeout)
            .context("the change is incomplete; repeat the command")?;
        let daemons = self
            .daemons
            .iter()
            .map(|(role, daemon)| (role.name(), daemon))
            .chain(self.gateway.iter().map(|gateway| (GATEWAY, gateway)));
        let daemons = daemons.map(|(name, daemon)| (name, daemon.announced.to_string())).collect();
        let further_servers = self.further_servers()?;
        let report = Report { masters: self.masters, daemons, serving };
        if options.json {
            return output::json(&report);
        }
        for (role, address) in &report.daemons {
            output::line(&format!("the {role} runs on {address}"));
        }
        for server in further_servers {
            output::line(&format!("a further chunkserver runs on {}", server.announced));
        }
        for (role, Location { further, .. }) in &self.daemons {
            if let Some(storage) = &further.storage {
                output::line(&format!("the {role} has the storage address {}", location::written(storage)));
            }
            for other in &further.others {
                output::line(&format!("the {role} is also reached at {}", location::written(other)));
            }
        }
        output::line(&format!("this machine knows the masters {}", report.masters.join(", ")));
        if let Some(server) =
            self.daemons.get(&Role::Chunkserver).filter(|daemon| daemon.announced.ip().is_none())
        {
            output::line(&format!("not checked: every other host must resolve {}", server.announced.host()));
        }
        if !serving {
            output::line(
                "too few masters reply so far: continue on their hosts, and name all new addresses with --master",
            );
        } else if let (Some(own), [_]) = (own, &report.masters[..])
            && !self.stays
        {
            output::line(&format!("on every other host, run: mooseng host set-masters {own}"));
        }
        Ok(())
    }

    /// Returns a configuration with the new addresses. A master's also gets those at which the others have replied.
    fn edited(&self, role: Role, text: &str, replies: &Replies) -> anyhow::Result<String> {
        let Some(own) = self.daemons.get(&role) else {
            return edit::with_masters(text, &self.masters);
        };
        let text = edit::with_further(&edit::with_location(text, own)?, &own.further)?;
        if role != Role::Master {
            return edit::with_masters(&text, &self.masters);
        }
        let found = replies.iter().map(|(address, reply)| (reply.master_number, address.clone()));
        let all: BTreeMap<_, _> =
            found.filter(|(id, _)| *id > 0).chain([(own.id, own.announced.to_string())]).collect();
        let peer = |(id, address)| pb::JoinPeer { id, name: format!("master-{id}"), address };
        edit::with_peers(&text, &all.into_iter().map(peer).collect::<Vec<_>>())
    }

    /// Writes the files and restarts the daemons. Returns whether enough masters reply for the cluster to serve.
    fn restart(&self, masters: &Masters, timeout: Duration) -> anyhow::Result<bool> {
        let machine = &self.setup.machine;
        for (role, text) in &self.texts {
            files::replace(&machine.config(*role), text)?;
        }
        machine.remember(&self.masters)?;
        // The gateway's transfers need the other daemons.
        if self.gateway.is_some() {
            Service::stop(machine, GATEWAY)?;
        }
        for role in self.daemons.keys() {
            Service::stop(machine, role.name())?;
        }
        let mut gateway = self.gateway.as_ref().map(|to| self.setup.move_gateway(to)).transpose()?;
        let start = |role: &Role| Ok((*role, Service::start(machine, role.name())?));
        let mut services = self.daemons.keys().map(start).collect::<anyhow::Result<BTreeMap<_, _>>>()?;
        let mut master_config = self.texts.get(&Role::Master).cloned();
        // `poll` repeats the closure after `Err`. An `Ok` ends the wait, and holds the result of this function.
        poll(timeout, || {
            if let Err(error) = services.values_mut().chain(&mut gateway).try_for_each(Service::ensure_alive)
            {
                return Ok(Err(error));
            }
            let replies = admin::replies(masters).unwrap_or_default();
            if let Some(own) = self.daemons.get(&Role::Master)
                && let Some(text) = master_config.as_mut()
            {
                ensure!(
                    replies.iter().any(|(_, reply)| reply.master_number == own.id),
                    "the master does not reply"
                );
                // Masters that move at the same moment start without each other's new addresses, so a master without a
                // leader is restarted with those that have replied since. Each edit builds on the last one: if a master
                // were forgotten while it restarts, the two would keep restarting each other.
                let current = self.edited(Role::Master, text, &replies)?;
                let knows_leader = replies.iter().any(|(_, reply)| {
                    reply.master_number == own.id
                        && reply.masters.iter().any(|master| master.role == "leader")
                });
                if current != *text && !knows_leader {
                    files::replace(&machine.config(Role::Master), &current)?;
                    Service::stop(machine, Role::Master.name())?;
                    services.extend([start(&Role::Master)?]);
                    *text = current;
                    bail!("the master restarts to find the others");
                }
            }
            if !has_majority(&replies) {
                return Ok(Ok(false));
            }
            self.check_recorded(masters).map(|()| Ok(true))
        })?
    }

    /// Fails until the leaders know this host's daemons at their addresses.
    fn check_recorded(&self, masters: &Masters) -> anyhow::Result<()> {
        let status = admin::quick_status(masters)?;
        status.leader().context(
            "the masters have no leader: a move needs a majority that has moved, or one that has not",
        )?;
        if let Some(own) = self.daemons.get(&Role::Master) {
            let address = own.announced.to_string();
            let is_member = status.reply.masters.iter().any(|master| {
                master.id == own.id && master.address == address && master.role != "unreachable"
            });
            ensure!(
                is_member,
                "the leader does not reach the master at {address}: check that the other hosts resolve and reach it, that no copy runs at the old address, and that all masters are upgraded; or set the old address again"
            );
            let map = admin::map_after(masters, &status)?;
            let mut members = map.cells.iter().filter_map(leading_report).flat_map(|report| &report.masters);
            ensure!(
                members.all(|member| member.number != own.id || member.address == address),
                "a cell has not recorded {address}"
            );
        }
        let further_servers = self.further_servers()?;
        let servers = self.daemons.get(&Role::Chunkserver).into_iter().chain(&further_servers);
        for own in servers.filter(|server| !server.announced.is_wildcard()) {
            let is_up = status
                .servers
                .iter()
                .any(|server| server.address == own.announced.to_string() && server.state == "up");
            ensure!(is_up, "the chunkserver has not registered with the masters: see its log");
        }
        if let Some(own) = &self.gateway {
            let is_up =
                status.reply.gateways.iter().any(|url| url.ends_with(&format!("://{}", own.announced)));
            ensure!(is_up, "the gateway has not called the masters: see its log");
        }
        Ok(())
    }
}

/// Whether most voters have replied, in the view of any of them. A master of an earlier release sends no id, and is
/// recognised by its address.
fn has_majority(replies: &Replies) -> bool {
    let has_replied = |master: &&pb::MasterStatus| {
        replies.iter().any(|(address, reply)| {
            reply.master_number == master.id || (reply.master_number == 0 && *address == master.address)
        })
    };
    replies.iter().any(|(_, reply)| {
        let voters = || reply.masters.iter().filter(|master| master.voter);
        voters().filter(has_replied).count() > voters().count() / 2
    })
}
