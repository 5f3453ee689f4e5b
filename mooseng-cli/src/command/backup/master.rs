//! The master of an installed machine during a restore: sets it up if it is new, and starts it.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use mooseng_env::config::FILE_BYTES_MAX;
use mooseng_env::secret::Secret;
use mooseng_env::{Clock as _, SystemClock, host, text};
use mooseng_master::config::Config;
use mooseng_master::recover;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{self, IdentityFile, NodeKey, Request, Subject};
use mooseng_types::address::{Address, MASTER_PORT};
use mooseng_types::region;

use crate::Target;
use crate::admin::provision::{self, Choices};
use crate::admin::{self, Masters};
use crate::command::node::addresses::{FurtherArgs, check_announced};
use crate::command::node::usage;
use crate::machine::location::Location;
use crate::machine::service::Service;
use crate::machine::setup::{Membership, Node, Setup};
use crate::machine::{Machine, address};
use crate::output;

/// How long a restored master has to serve.
const START_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The lifetime of the administrator's certificate that a restore issues. Commands that use it renew it as usual.
const ADMINISTRATOR_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// The options of a machine that has no master yet.
#[derive(Debug, Args)]
pub(super) struct NewMasterArgs {
    /// Address of a new master, as the other machines reach it [default: detected]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = |text: &str| Address::parse(text, MASTER_PORT))]
    address: Option<Address>,
    #[command(flatten)]
    further: FurtherArgs,
    /// Region of a new master
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
}

impl NewMasterArgs {
    /// Fails if the options contradict an existing configuration.
    pub(super) fn check_against(&self, config: &Config) -> anyhow::Result<()> {
        if self.address.as_ref().is_some_and(|address| address.to_string() != address_of(config))
            || self.region.as_ref().is_some_and(|region| *region != config.region)
        {
            return Err(usage(
                "the master is configured otherwise: omit --address and --region, or edit its file",
            ));
        }
        Ok(())
    }

    /// Fails if the options contradict the further addresses in an existing configuration file.
    pub(super) fn check_further_addresses(&self, path: &Path) -> anyhow::Result<()> {
        if self.further.is_empty() {
            return Ok(());
        }
        let text = text::read(path, FILE_BYTES_MAX).with_context(|| output::path(path))?;
        if Location::of(&text, Role::Master)?.further != self.further.of(Role::Master, &[Role::Master])? {
            return Err(usage(
                "the master is configured otherwise: omit --storage-address and --other-address, or edit its file",
            ));
        }
        Ok(())
    }

    /// Writes the keys and the configuration. If a master in the backup had this address, the new one takes its number;
    /// otherwise it takes the next unused one.
    pub(super) fn set_up(
        &self,
        setup: &Setup,
        secret: &Secret,
        cluster_id: &str,
        header: &pb::BackupHeader,
    ) -> anyhow::Result<Config> {
        if let Some(Err(error)) = self.region.as_deref().map(region::check_name) {
            return Err(usage(&format!("--region: {error}")));
        }
        self.further.check(&[Role::Master])?;
        let own = match &self.address {
            Some(own) => check_announced("--address", own).map(|()| own.clone())?,
            None => detect_address(header)?,
        };
        let unused = header.masters.iter().map(|master| master.id).max().unwrap_or(0) + 1;
        let id = header
            .masters
            .iter()
            .find(|master| master.address == own.to_string())
            .map_or(unused, |master| master.id);
        let masters = vec![pb::JoinPeer { id, name: format!("master-{id}"), address: own.to_string() }];
        let master = Location::new(own, self.further.of(Role::Master, &[Role::Master])?)?;
        let node = Node { master: Some(master), region: self.region.clone(), ..Node::default() };
        setup.check_cluster(cluster_id)?;
        setup.check(&node)?;
        setup.write_keys(Keyring::derive(secret.bytes()).of(Role::Client).bytes(), Some(secret.bytes()))?;
        let cluster = Membership {
            cluster_id: cluster_id.into(),
            masters,
            detours: Vec::new(),
            master_id: id,
            copies: None,
            rtt_max_ms: 0,
        };
        setup.write_configs(&node, &cluster)?;
        Ok(Config::load(&setup.machine.config(Role::Master))?)
    }
}

/// Returns the address of a lost master if this machine has it, because all hosts still look for a master there. Otherwise
/// returns the machine's own.
fn detect_address(header: &pb::BackupHeader) -> anyhow::Result<Address> {
    let masters: Vec<String> = header.masters.iter().map(|master| master.address.clone()).collect();
    let lost: Vec<Address> =
        masters.iter().filter_map(|text| Address::parse(text, MASTER_PORT).ok()).collect();
    if let Some(master) = address::own_among(&lost) {
        return Ok(master.clone());
    }
    let own = address::in_cluster(&masters, &header.servers).or_else(|_| address::own())?;
    if own.is_loopback() && !lost.iter().all(Address::is_loopback) {
        return Err(usage(
            "this machine has no address that the other hosts could reach: give it one, or use --address",
        ));
    }
    Ok(own.with_port(MASTER_PORT))
}

/// Returns the address at which others reach a master.
pub(super) fn address_of(config: &Config) -> String {
    let own = config.peers.iter().find(|peer| peer.id == u64::from(config.number));
    own.map_or(&config.listen, |peer| &peer.address).clone()
}

fn client(target: &Target, config: &Config) -> anyhow::Result<Masters> {
    let mut masters = admin::masters(target)?;
    masters.addresses = vec![address_of(config)];
    Ok(masters)
}

/// Whether the master refuses this machine's own credential, as it does once the admin key is revoked.
pub(super) fn is_locked_out(target: &Target, config: &Config) -> bool {
    let call = |masters: Masters| masters.call(&masters.addresses[0], &pb::GetTopologyRequest {}, START_MAX);
    target.cert_file.is_none()
        && target.key_file.is_none()
        && matches!(client(target, config).map(call), Ok(Err(CallError::Denied { .. })))
}

/// Stops the master, and gives the machine an administrator's certificate. Returns the certificate's name.
/// This grants nothing new: the holder of the metadata and the cluster key controls the CA.
pub(super) fn certify_administrator(machine: &Machine, config: &Config) -> anyhow::Result<String> {
    Service::stop(machine, Role::Master.name())?;
    let name = format!("restore-{}", config.name);
    let path = machine.certificate(Role::Admin);
    let key = NodeKey::generate()?;
    let enrolled_with = pb::SharedKey::None;
    let subject = Subject { cluster: config.cluster, role: Role::Admin, name, export: 0, enrolled_with };
    let request = Request::parse(&key.request("")?)?;
    let chain = recover::authority(config)?.issue(&request, &subject, ADMINISTRATOR_LIFETIME, tls::now())?;
    let policy = IdentityFile::load(&config.identity_file())?.and_then(|own| own.policy);
    IdentityFile { key, chain, policy, token_key: None }.store(&path)?;
    output::note(&format!(
        "the master refuses the admin key, so this machine now uses {}",
        output::path(&path)
    ));
    Ok(subject.name)
}

/// Starts the master, and waits until it serves.
pub(super) fn start(target: &Target, machine: &Machine, config: &Config) -> anyhow::Result<Masters> {
    let mut service = Service::start(machine, Role::Master.name())?;
    let masters = client(target, config)?;
    let clock = SystemClock::default();
    let _progress = output::Progress::new("starting the master", "");
    loop {
        service.ensure_alive()?;
        match masters.call(&masters.addresses[0], &pb::GetTopologyRequest {}, START_MAX) {
            Ok(_) => return Ok(masters),
            Err(error) if error.is_retryable() && clock.monotonic() < START_MAX => clock.sleep(POLL_INTERVAL),
            Err(error) => {
                return Err(error).with_context(|| format!("call the master (log: {})", service.log));
            }
        }
    }
}

/// Gives the machine a client certificate, as `cluster init` does.
pub(super) fn certify(setup: &Setup, masters: &Masters) -> anyhow::Result<()> {
    let client = (setup.machine.configured_certificate(Role::Client)?, host::name());
    let has_tls = Choices::default().apply(masters, &[], &[client])?;
    if has_tls {
        provision::write_authorities(masters, &setup.machine.authorities())?;
        setup.use_client_certificate()?;
    }
    Ok(())
}
