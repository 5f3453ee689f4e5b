//! Refuses a retirement that would lose data or a majority, or could not finish. Changes nothing.

use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_types::address::Address;

use super::poll;
use super::selection::Selection;
use crate::admin::{self, Cells, ChunkHealth, ClusterStatus, Masters, Server};
use crate::exit::Exit;

/// How long an election is waited for.
const ELECTION_MAX: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader may take to count the copies.
const COUNT_MAX: Duration = Duration::from_secs(60);

/// Returns the status of a cell once it has a leader.
pub(super) fn led_status(masters: &Masters) -> anyhow::Result<ClusterStatus> {
    let no_leader =
        || Exit::NoLeader.error(anyhow!("{} has no leader: see `mooseng status`", masters.cell_name()));
    poll(ELECTION_MAX, || {
        let status = admin::quick_status(masters)?;
        if status.leader().is_some() { Ok(status) } else { Err(no_leader()) }
    })
}

/// Checks every cell. Returns notes on those that lose a voter.
pub(super) fn check(cells: &Cells, host: &Selection) -> anyhow::Result<Vec<String>> {
    let root = led_status(&cells.chosen())?;
    let mut notes = Vec::new();
    check_whole_processes(&cells.chosen(), &root, host)?;
    for masters in cells.covered().into_iter().map(|cell| cells.masters(cell)) {
        notes.extend(check_voters(&masters, &led_status(&masters)?, host)?);
        check_chunks(&masters, &root, host)?;
        check_mounts(&masters, host)?;
    }
    for server in root
        .servers
        .iter()
        .filter(|server| host.has(Role::Chunkserver, server.id.into()) && server.mode != "draining")
    {
        let warnings = admin::call_leader(&cells.chosen(), &drain_request(server.id, true))?.warnings;
        ensure!(
            warnings.is_empty(),
            "{} cannot be drained: {}; add a chunkserver first",
            server.name,
            warnings.join("; ")
        );
    }
    Ok(notes)
}

/// Fails if a leaving server shares its process with one that stays. It could neither be stopped nor cut off alone.
fn check_whole_processes(masters: &Masters, status: &ClusterStatus, host: &Selection) -> anyhow::Result<()> {
    let machine =
        |server: &Server| Address::parse(&server.address, 0).ok().map(|address| address.with_port(0));
    // With instance 0 nothing restarts. The reply has the random number that identifies the running process.
    let process = |server: &Server| {
        let request = pb::RestartRequest { instance: 0 };
        masters
            .call_node(Role::Chunkserver, &server.address, &request, CALL_TIMEOUT)
            .ok()
            .map(|reply| reply.instance)
    };
    let running = status.servers.iter().filter(|server| server.state == "up");
    let (leaving, staying): (Vec<_>, Vec<_>) =
        running.partition(|server| host.has(Role::Chunkserver, server.id.into()));
    for server in leaving {
        for other in staying.iter().filter(|other| machine(other) == machine(server)) {
            let shares_process = process(server).is_some_and(|own| Some(own) == process(other));
            ensure!(
                !shares_process,
                "{} runs in one process with {}: retire their host, or run `mooseng disk retire DIR` there for each of its disks",
                server.name,
                other.name
            );
        }
    }
    Ok(())
}

pub(super) fn drain_request(server: u32, dry_run: bool) -> pb::SetServerModeRequest {
    pb::SetServerModeRequest { server, mode: pb::ServerMode::Draining.into(), dry_run, ..Default::default() }
}

/// Fails if the staying voters of a cell would have no majority. Returns a note if they would only just have one.
fn check_voters(
    masters: &Masters,
    status: &ClusterStatus,
    host: &Selection,
) -> anyhow::Result<Option<String>> {
    let (leaving, staying): (Vec<_>, Vec<_>) = status
        .masters
        .iter()
        .filter(|master| master.voter)
        .partition(|master| host.has(Role::Master, master.id));
    let cell = masters.cell_name();
    let voters = staying.len();
    let remedy = match masters.cell().raw() {
        0 => "join another master".to_owned(),
        number => format!("add a voter with `mooseng --cell {number} cluster add-master NAME`"),
    };
    let up = staying.iter().filter(|master| master.role != "unreachable").count();
    ensure!(voters > 0, "{cell} would have no master left: first {remedy}");
    ensure!(
        up > voters / 2,
        "{cell} would lose its majority, with {up} of {voters} voters up: start or retire the others first"
    );
    Ok((!leaving.is_empty() && up == voters / 2 + 1)
        .then(|| format!("without this host, {cell} survives no further failure of a master: {remedy}")))
}

/// Fails if chunks are missing while a leaving server is not up, or if too few servers would stay to meet the goals.
fn check_chunks(masters: &Masters, root: &ClusterStatus, host: &Selection) -> anyhow::Result<()> {
    let (leaving, staying): (Vec<_>, Vec<_>) =
        root.servers.iter().partition(|server| host.has(Role::Chunkserver, server.id.into()));
    if leaving.iter().all(|server| server.empty == Some(true)) {
        return Ok(());
    }
    let chunks = poll(COUNT_MAX, || {
        let reply = admin::call_leader(masters, &pb::ChunkHealthRequest {})?;
        ensure!(
            reply.complete || reply.is_counted,
            "the leader is still counting the copies: try again later"
        );
        Ok(ChunkHealth::from(reply))
    })?;
    let missing = chunks.count("missing");
    if missing > 0
        && let Some(down) = leaving.iter().find(|server| server.state != "up")
    {
        bail!(
            "{missing} chunks are missing, and {} may have their only copies: bring it back, or adopt its disks with `mooseng disk add DIR`. If those are destroyed, give the chunks up (`mooseng chunk list --missing`, `mooseng file repair FILE`)",
            down.name
        );
    }
    let left = staying.iter().filter(|server| server.state == "up" && server.mode != "draining").count();
    let wanted = chunks
        .matrix
        .iter()
        .filter(|count| count.chunks > 0)
        .map(|count| count.wanted as usize)
        .max()
        .unwrap_or(1);
    ensure!(
        left >= wanted,
        "chunks need {wanted} chunkservers, and {left} would be left: add a chunkserver first, or lower the goal"
    );
    Ok(())
}

/// Fails if a mount uses one of the host's certificates.
pub(super) fn check_mounts(masters: &Masters, host: &Selection) -> anyhow::Result<()> {
    // An S3 gateway acknowledges only data that is written, so it has nothing to lose.
    let is_mount = |name: &str| !mooseng_protocol::s3::is_gateway_session(name);
    for session in admin::sessions(masters)?
        .iter()
        .filter(|session| session.state == "active" && is_mount(&session.name))
    {
        ensure!(
            host.certificates.iter().all(|certificate| certificate.id != session.certificate),
            "{} is mounted, and would lose its unwritten data: run `mooseng umount DIR` there; if the host is dead, repeat the command when its session has lapsed",
            session.name
        );
    }
    Ok(())
}
