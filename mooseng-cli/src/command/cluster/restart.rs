//! `mooseng cluster restart --rolling`: restarts the chunkservers and masters one at a time, the leader last.
//!
//! Each daemon restarts itself on request (`mooseng_env::restart`). The command changes nothing else, so it can be
//! interrupted at any point. The chunkservers of one process restart together.
//!
//! A *hazard* is a reason not to restart a daemon yet, such as a master that is down. An *instance* is the random
//! number by which a daemon's process identifies itself; it changes with each start.

mod hazard;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::principal::Role;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::CellId;
use serde::Serialize;

use self::hazard::{Hazard, Snapshot, cell_hazards, hazards};
use crate::admin::{self, Cells, ClusterStatus, Masters};
use crate::exit::Exit;
use crate::{Target, output, units};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first check waits for a hazard that passes by itself.
const FIRST_CHECK_MAX: Duration = Duration::from_secs(10);
/// The time within which the leader assesses a chunk that was written.
const ASSESSMENT_LAG: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct RestartArgs {
    /// Restart one daemon at a time, while the cluster serves
    #[arg(long, required = true)]
    rolling: bool,
    /// Check the cluster and show the order, without restarting anything
    #[arg(long)]
    dry_run: bool,
    /// Accept the problems that exist at the start, although programs may then have to wait; skip daemons that are down
    #[arg(long)]
    force: bool,
    /// Wait at most this long for each daemon to return, and again for the cluster to recover
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = units::period)]
    timeout: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A daemon to restart.
#[derive(Debug, Serialize)]
struct Step {
    role: &'static str,
    name: String,
    address: String,
    /// The release that it runs: the old one until it has restarted.
    version: String,
    /// The time until the cluster had recovered; `None` in a dry run.
    took_ms: Option<u128>,
    /// Identifies the process in which it ran at the start.
    #[serde(skip)]
    instance: u64,
}

#[derive(Serialize)]
struct Report {
    dry_run: bool,
    nodes: Vec<Step>,
    /// The problems that `--force` accepted.
    accepted: Vec<String>,
}

struct Rollout {
    masters: Masters,
    /// The ids of the hazards that are not waited for.
    accepted: BTreeSet<String>,
    /// Whether some process runs several chunkservers. A restart then stops them all, so chunks that depend on one host
    /// are a hazard.
    stops_hosts: bool,
}

pub(super) fn run(target: &Target, args: &RestartArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    if status.leader().is_none() {
        return Err(Exit::NoLeader.error(anyhow!("there is no leader: see `mooseng status`")));
    }
    let mut rollout = Rollout {
        masters: admin::with_discovered(masters, &status),
        accepted: BTreeSet::new(),
        stops_hosts: false,
    };
    let mut steps = rollout.plan(&status)?;
    rollout.stops_hosts = steps.windows(2).any(|pair| pair[0].instance == pair[1].instance);
    let accepted = rollout.check(&status, args.force)?;
    for at in 0..steps.len() {
        if at > 0 && steps[at - 1].instance == steps[at].instance {
            // This server is in the same process as the previous one, and has restarted with it.
            steps[at].version = steps[at - 1].version.clone();
            steps[at].took_ms = steps[at - 1].took_ms;
        } else if !args.dry_run {
            rollout.advance(&mut steps[at..], args.timeout).with_context(|| {
                format!("stopped at {}, after {at} of {} daemons", output::name(&steps[at].name), steps.len())
            })?;
        }
        let Step { role, name, took_ms, .. } = &steps[at];
        let name = output::name(name);
        match took_ms {
            _ if args.json => {}
            Some(took_ms) => output::line(&format!("restarted {role} {name}; recovered after {took_ms} ms")),
            None => output::line(&format!("dry run: restart {role} {name}")),
        }
    }
    if args.json {
        output::json(&Report { dry_run: args.dry_run, nodes: steps, accepted })?;
    }
    Ok(ExitCode::SUCCESS)
}

impl Rollout {
    /// Lists the running daemons in order. Fails if one of them cannot be restarted.
    fn plan(&self, status: &ClusterStatus) -> anyhow::Result<Vec<Step>> {
        let servers = status.servers.iter().filter(|server| server.state == "up");
        let mut masters: Vec<_> = status.masters.iter().filter(|master| hazard::is_serving(master)).collect();
        masters.sort_by_key(|master| master.role == "leader");
        let servers = servers.map(|server| ("chunkserver", &server.name, &server.address));
        let all = servers.chain(masters.into_iter().map(|master| ("master", &master.name, &master.address)));
        let step = |(role, name, address): (&'static str, &String, &String)| match self.ask(role, address, 0)
        {
            Ok(pb::RestartReply { version, instance, .. }) => Ok(Step {
                role,
                name: name.clone(),
                address: address.clone(),
                version,
                took_ms: None,
                instance,
            }),
            Err(CallError::Forbidden { role: Role::Admin, .. }) => {
                bail!(
                    "{name} runs a release that cannot restart on request: upgrade it and restart it by hand"
                )
            }
            Err(error) => Err(error).with_context(|| format!("nothing was restarted: {name} at {address}")),
        };
        let steps: Vec<Step> = all.map(step).collect::<anyhow::Result<_>>()?;
        // The servers of one process follow each other.
        let mut ordered: Vec<Step> = Vec::new();
        for step in steps {
            let sibling = ordered.iter().rposition(|other| other.instance == step.instance);
            ordered.insert(sibling.map_or(ordered.len(), |at| at + 1), step);
        }
        Ok(ordered)
    }

    /// Refuses to begin while there are hazards, or accepts and returns them with `force`.
    fn check(&mut self, status: &ClusterStatus, force: bool) -> anyhow::Result<Vec<String>> {
        let mut accepted = Vec::new();
        if force {
            accepted = self.accept(status)?;
            // The leader needs a moment to count the chunks of a server that has just died. If that reveals further
            // hazards, they are accepted too.
            if self.wait_for_health(ASSESSMENT_LAG, ASSESSMENT_LAG).is_ok() {
                return Ok(accepted);
            }
            accepted.extend(self.accept(status)?);
        } else {
            let (found, _) = self.assess(status, &mut BTreeMap::new())?;
            if found.iter().any(|hazard| hazard.lasts) {
                bail!(
                    "a restart is not safe: {}; see `mooseng health`, or accept that with --force",
                    describe(&found)
                );
            }
        }
        let waited = self.wait_for_health(FIRST_CHECK_MAX, ASSESSMENT_LAG);
        waited.map_err(|why| anyhow!("a restart is not safe: {why:#}; see `mooseng health`"))?;
        Ok(accepted)
    }

    /// Accepts the present hazards, and returns those that were not accepted before.
    fn accept(&mut self, status: &ClusterStatus) -> anyhow::Result<Vec<String>> {
        let (mut found, _) = self.assess(status, &mut BTreeMap::new())?;
        found.retain(|hazard| !hazard.id.is_empty() && !self.accepted.contains(&hazard.id));
        let mut texts = Vec::new();
        for hazard in found {
            output::note(&format!("accepted with --force: {}", hazard.text));
            self.accepted.insert(hazard.id);
            texts.push(hazard.text);
        }
        Ok(texts)
    }

    /// Returns the hazards of all cells, and the number of changed chunks that the leaders have yet to assess.
    /// `committed` keeps the first commit index that was seen for each cell, so that repeated calls give a lagging
    /// master a fixed target.
    fn assess(
        &self,
        status: &ClusterStatus,
        committed: &mut BTreeMap<CellId, u64>,
    ) -> anyhow::Result<(Vec<Hazard>, u64)> {
        let mut observe = |masters: &Masters, status: &ClusterStatus| {
            let index = status.leader().context("there is no leader")?.commit_index;
            let masters = &admin::with_discovered(masters.clone(), status);
            let mut snapshot = Snapshot::of(status, admin::chunk_health(masters)?);
            if self.stops_hosts {
                snapshot.on_one_host =
                    admin::call_leader(masters, &schema::ChunkHealthRequest {})?.on_one_host;
            }
            anyhow::Ok((snapshot, *committed.entry(masters.cell()).or_insert(index)))
        };
        let (root, index) = observe(&self.masters, status)?;
        let mut found = hazards(&root, index);
        let mut marked = root.chunks.marked;
        let cells = Cells::new(&self.masters, admin::map_after(&self.masters, status)?);
        for masters in cells.covered().into_iter().skip(1).map(|cell| cells.masters(cell)) {
            match admin::quick_status(&masters).and_then(|status| observe(&masters, &status)) {
                Ok((snapshot, index)) => {
                    marked += snapshot.chunks.marked;
                    found.extend(cell_hazards(&masters, snapshot, index));
                }
                Err(_) => found.push(Hazard::no_leader(&masters)),
            }
        }
        Ok((found, marked))
    }

    /// Restarts the first of the remaining daemons, and waits for the cluster to recover. If that daemon has become the
    /// leader, it moves to the end of `remaining`, and the next one is restarted.
    fn advance(&self, remaining: &mut [Step], timeout: Duration) -> anyhow::Result<()> {
        let status = admin::cluster_status(&self.masters)?;
        if status.leader().is_some_and(|leader| leader.address == remaining[0].address) {
            remaining.rotate_left(1);
        }
        let step = &mut remaining[0];
        let clock = SystemClock::default();
        step.version = self.restart(step, timeout)?;
        // Chunks lose copies only while a chunkserver is away, so a master leaves none to assess.
        let lag = if step.role == "master" { Duration::ZERO } else { ASSESSMENT_LAG };
        self.wait_for_health(timeout, lag).context("the cluster has not recovered")?;
        step.took_ms = Some(clock.monotonic().as_millis());
        Ok(())
    }

    /// Asks a daemon to restart if it is still this `instance`. With 0, it only reports its instance and version.
    fn ask(&self, role: &str, address: &str, instance: u64) -> Result<pb::RestartReply, CallError> {
        let role = if role == Role::Master.name() { Role::Master } else { Role::Chunkserver };
        self.masters.call_node(role, address, &pb::RestartRequest { instance }, CALL_TIMEOUT)
    }

    /// Restarts a daemon, and returns the version of its new instance.
    fn restart(&self, step: &Step, timeout: Duration) -> anyhow::Result<String> {
        let clock = SystemClock::default();
        let _progress = output::Progress::new(&format!("restarting {}", output::name(&step.name)), "daemons");
        let old = self.ask(step.role, &step.address, 0)?.instance;
        let mut wanted = old;
        loop {
            match self.ask(step.role, &step.address, wanted) {
                Ok(reply) if reply.instance != old => return Ok(reply.version),
                Ok(reply) if !reply.refusal.is_empty() => {
                    bail!("it keeps running, because of {}", reply.refusal)
                }
                // The daemon has accepted the request, so the further calls only poll it.
                Ok(_) => wanted = 0,
                Err(error) if error.is_retryable() => {}
                Err(error) => return Err(error.into()),
            }
            ensure!(clock.monotonic() < timeout, "it has not returned: check its log");
            clock.sleep(POLL_INTERVAL);
        }
    }

    /// Waits until only accepted hazards are left, and every master has applied what was committed at the start. If
    /// changed chunks await assessment, the cluster must stay in that state for `lag`. A hazard after `limit` is an
    /// error.
    fn wait_for_health(&self, limit: Duration, lag: Duration) -> anyhow::Result<()> {
        let clock = SystemClock::default();
        let progress = output::Progress::new("waiting for the cluster", "checks");
        let mut committed = BTreeMap::new();
        let mut healthy_since = None;
        loop {
            let checked = admin::cluster_status(&self.masters).and_then(|status| {
                let (mut found, marked) = self.assess(&status, &mut committed)?;
                found.retain(|hazard| !self.accepted.contains(&hazard.id));
                ensure!(found.is_empty(), "{}", describe(&found));
                Ok(marked)
            });
            let now = clock.monotonic();
            match checked {
                // No chunk awaits assessment.
                Ok(0) => return Ok(()),
                // A chunk that was written moments ago may lack a copy without being counted yet.
                Ok(_) => {
                    let since = *healthy_since.get_or_insert(now);
                    if now >= since + lag {
                        return Ok(());
                    }
                }
                Err(why) if now > limit => return Err(why),
                Err(why) => {
                    healthy_since = None;
                    progress.set_label(&format!("waiting: {why:#}"));
                }
            }
            clock.sleep(POLL_INTERVAL);
        }
    }
}

fn describe(hazards: &[Hazard]) -> String {
    hazards.iter().map(|hazard| hazard.text.as_str()).collect::<Vec<_>>().join("; ")
}
