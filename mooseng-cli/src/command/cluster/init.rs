//! `mooseng cluster init`: creates a cluster on this machine.

use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use mooseng_env::secret::{self, Secret};
use mooseng_env::{Entropy as _, SystemEntropy, host, nonce};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_types::ClusterId;
use serde::Serialize;

use super::token::{self, NewToken};
use crate::admin::provision::{self, SecurityArgs};
use crate::command::node::{self, Daemon, NodeArgs, NodeRole};
use crate::machine::setup::{Membership, Setup};
use crate::machine::{Machine, address};
use crate::output;
use crate::{admin, units};

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// What this machine is to run; it must include a master
    #[arg(long, value_enum, value_delimiter = ',', ignore_case = true, default_value = "master,chunkserver")]
    role: Vec<NodeRole>,
    /// Number of copies of each chunk in the default storage class
    #[arg(long, default_value_t = 2, value_parser = units::count_in(1..=9_u8))]
    copies: u8,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    security: SecurityArgs,
}

#[derive(Serialize)]
struct Created {
    cluster_id: String,
    daemons: Vec<Daemon>,
    #[serde(flatten)]
    token: NewToken,
}

pub(super) fn run(args: &InitArgs) -> anyhow::Result<ExitCode> {
    if args.role.contains(&NodeRole::S3) {
        return Err(node::usage(
            "add the gateway afterwards, with a token from `mooseng cluster token --role s3` and `mooseng join TOKEN --role s3`",
        ));
    }
    if !args.role.contains(&NodeRole::Master) {
        return Err(node::usage("the first machine needs a master: add it to --role"));
    }
    let machine = Machine::this();
    let choices = args.security.read()?;
    let node = args.node.node(&machine, node::roles(&args.role)?, address::own)?;
    let own_address = &node.master.as_ref().context("the node has no master")?.announced;
    let setup = Setup::open(machine.clone(), "init")?;
    let files: Vec<_> =
        Role::ALL.into_iter().flat_map(|role| [machine.config(role), machine.key(role)]).collect();
    setup.refuse_existing(
        &files,
        "see `mooseng status`, or add a role with `mooseng join TOKEN --role ROLE`",
    )?;
    setup.check(&node)?;
    setup.begin()?;

    let key_file = machine.key(Role::Master);
    let key =
        if key_file.exists() { Secret::load(&key_file, secret::REMEDY)? } else { Secret::take(&mut nonce()) };
    let keys = Keyring::derive(key.bytes());
    let membership = Membership {
        cluster_id: machine.configured(Role::Client)?.map_or_else(new_cluster_id, |config| config.cluster_id),
        masters: vec![pb::JoinPeer { id: 1, name: "master-1".into(), address: own_address.to_string() }],
        detours: Vec::new(),
        master_id: 1,
        copies: Some(args.copies),
        rtt_max_ms: 0,
    };
    setup.write_keys(keys.of(Role::Client).bytes(), Some(key.bytes()))?;
    setup.write_configs(&node, &membership)?;
    let masters = admin::masters_at(machine.masters()?, keys.of(Role::Admin).clone());
    let daemons = args.node.start(&machine, &node, &masters)?;
    setup.forbid_bootstrap()?;
    let region = node.region.clone().unwrap_or_default();
    let client = (machine.certificate(Role::Client), host::name());
    let uses_tls = choices.apply(&masters, &[region], &[client])?;
    if uses_tls {
        provision::write_authorities(&masters, &machine.authorities())?;
        setup.use_client_certificate()?;
    }
    crate::command::s3::close_secrets(&masters)?;
    let token = token::create_default(&masters, keys.of(Role::Admin))?;
    setup.end()?;

    if own_address.is_loopback() {
        output::note(&format!("no other machine can join, because none can reach {own_address}"));
    }
    let created = Created { cluster_id: membership.cluster_id, daemons, token };
    if args.node.json {
        output::json(&created)?;
    } else {
        output::line(&format!("created cluster {}", created.cluster_id));
        node::print_daemons(&created.daemons);
        output::line("\nadd a machine within an hour, with the role master, chunkserver or client:");
        output::line(&format!("  mooseng join {} --role ROLE", created.token.token));
        output::line("each further machine needs its own token, from: mooseng cluster token");
        output::line(&format!("\nkeep a copy of {} elsewhere: a restore needs it", output::path(&key_file)));
    }
    Ok(ExitCode::SUCCESS)
}

fn new_cluster_id() -> String {
    let mut id = [0; 16];
    SystemEntropy.fill(&mut id);
    ClusterId::from_bytes(id).to_string()
}
