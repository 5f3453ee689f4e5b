//! The example directories of `up --regions`: one of each kind of cell.

use std::time::Duration;

use anyhow::Context as _;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;

use crate::admin::{self, Masters};
use crate::layout::Regions;
use crate::output;

/// The time for which refused steps are repeated. In a new cluster, a master may not have responded to the leader yet.
const SETTLING_MAX: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

type Step = fn(&Masters, &Regions, &str) -> anyhow::Result<()>;

/// A directory that a new cluster with regions has.
struct Example {
    path: &'static str,
    create: Step,
    /// Runs once the cell is active.
    complete: Option<Step>,
    describe: fn(&Regions) -> String,
}

const EXAMPLES: &[Example] = &[
    Example {
        path: "/local",
        create: create_local,
        complete: None,
        describe: |regions| format!("a cell in {}: fast there, also while it is cut off", regions.name(1)),
    },
    Example {
        path: "/mirrored",
        create: create_local,
        complete: Some(add_mirror),
        describe: |regions| {
            format!("a cell in {}, with a read-only mirror in {}", regions.name(1), regions.name(2))
        },
    },
    Example {
        path: "/shared",
        create: create_shared,
        complete: None,
        describe: |regions| {
            format!("writable in {}, also while cut off; changes merge", data_regions(regions).join(", "))
        },
    },
];

fn data_regions(regions: &Regions) -> Vec<String> {
    (1..=regions.data_count()).map(|number| regions.name(number).to_owned()).collect()
}

/// Creates a shared directory with a member in each region that has chunkservers.
fn create_shared(masters: &Masters, regions: &Regions, path: &str) -> anyhow::Result<()> {
    let path = path.as_bytes().to_vec().into();
    let regions = data_regions(regions);
    admin::call_leader(masters, &pb::CreateCellRequest { path, regions, shared: true, ..Default::default() })
        .map(drop)
}

/// Creates a cell in the first region.
fn create_local(masters: &Masters, regions: &Regions, path: &str) -> anyhow::Result<()> {
    let request = pb::CreateCellRequest {
        path: path.as_bytes().to_vec().into(),
        regions: vec![regions.name(1).to_owned()],
        ..Default::default()
    };
    admin::call_leader(masters, &request).map(drop)
}

/// Adds a mirror in the second region.
fn add_mirror(masters: &Masters, regions: &Regions, path: &str) -> anyhow::Result<()> {
    let map = cell_map(masters)?;
    let junction = map
        .junctions
        .iter()
        .find(|junction| junction.path == path.as_bytes())
        .context("it is not a cell")?
        .id;
    let request = pb::AddMirrorRequest { junction, region: regions.name(2).to_owned(), ..Default::default() };
    admin::call_leader(masters, &request).map(drop)
}

/// Completes the examples once their cells are active.
pub(super) fn complete(masters: &Masters, regions: &Regions) {
    let clock = SystemClock::default();
    for Example { path, complete, .. } in EXAMPLES {
        let Some(complete) = complete else { continue };
        if let Err(error) = retry(&clock, || complete(masters, regions, path)) {
            output::note(&format!("failed to complete the example directory {path}: {error:#}"));
        }
    }
}

/// Creates the examples. The cluster is usable without them, so a failure is only reported.
pub(super) fn create(masters: &Masters, regions: &Regions) {
    let clock = SystemClock::default();
    for Example { path, create, .. } in EXAMPLES {
        if let Err(error) = retry(&clock, || create(masters, regions, path)) {
            output::note(&format!("failed to create the example directory {path}: {error:#}"));
        }
    }
}

/// Repeats a failed step until `clock` reaches [`SETTLING_MAX`].
fn retry(clock: &SystemClock, step: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    loop {
        match step() {
            Err(_) if clock.monotonic() < SETTLING_MAX => clock.sleep(RETRY_PAUSE),
            result => return result,
        }
    }
}

fn cell_map(masters: &Masters) -> anyhow::Result<pb::CellMap> {
    admin::call_leader(masters, &pb::ListCellsRequest { current: true }).context("list the cells")
}

/// `None` once no cell is being created.
pub(super) fn missing_cells(masters: &Masters) -> Option<String> {
    match cell_map(masters) {
        Ok(map) => {
            let creating = map.cells.iter().find(|cell| cell.phase() == pb::CellPhase::Creating);
            creating.map(|cell| format!("cell {} is being created", cell.cell))
        }
        Err(error) => Some(format!("{error:#}")),
    }
}

/// Returns a line for each example that the cluster has.
pub(super) fn describe(masters: &Masters, regions: &Regions) -> Vec<String> {
    let junctions = cell_map(masters).map(|map| map.junctions).unwrap_or_default();
    let exists =
        |example: &&Example| junctions.iter().any(|junction| junction.path == example.path.as_bytes());
    let line = |example: &Example| format!("{:<16} {}", example.path, (example.describe)(regions));
    EXAMPLES.iter().filter(exists).map(line).collect()
}
