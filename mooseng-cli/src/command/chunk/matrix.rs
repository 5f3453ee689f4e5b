//! `mooseng chunk matrix`: counts chunks by goal and number of live copies.

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::health::add_chunks;
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::admin::{self, Cells, ChunkHealth};
use crate::output;

/// Arguments of `chunk matrix`.
#[derive(Debug, Args)]
pub(crate) struct MatrixArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Json<'a> {
    schema: u32,
    #[serde(flatten)]
    health: &'a ChunkHealth,
}

pub(super) fn run(target: &Target, args: &MatrixArgs) -> anyhow::Result<ExitCode> {
    let mut sum = pb::ChunkHealthReply { complete: true, ..Default::default() };
    let unanswered = Cells::open(target)?.each(|masters| {
        add_chunks(&mut sum, admin::call_leader(masters, &pb::ChunkHealthRequest {})?);
        Ok(())
    })?;
    let health = ChunkHealth::from(sum);
    if args.json {
        let health = ChunkHealth { complete: health.complete && unanswered.is_empty(), ..health };
        output::json(&Json { schema: 1, health: &health })?;
    } else {
        print(&health);
    }
    unanswered.require_none()?;
    Ok(ExitCode::SUCCESS)
}

fn print(health: &ChunkHealth) {
    let (head, rows) = table(health);
    let head: Vec<&str> = head.iter().map(String::as_str).collect();
    output::table(&head, &rows);
    if health.unknown > 0 {
        output::line(&format!("{} chunks on servers belong to no file", health.unknown));
    }
    if !health.complete {
        output::note("the leader has not checked all chunks yet; the counts will change");
    }
    if health.marked > 0 {
        output::note(&format!("{} chunks have changed and will be rechecked within seconds", health.marked));
    }
}

/// Builds a table with a row per goal and a column per number of live copies.
fn table(health: &ChunkHealth) -> (Vec<String>, Vec<Vec<String>>) {
    let live_max = health.matrix.iter().map(|count| count.live).max().unwrap_or(0);
    let mut by_wanted: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    for count in &health.matrix {
        let row = by_wanted.entry(count.wanted).or_insert_with(|| vec![0; live_max as usize + 1]);
        if let Some(cell) = row.get_mut(count.live as usize) {
            *cell += count.chunks;
        }
    }
    let head = ["GOAL".to_owned()].into_iter().chain((0..=live_max).map(|live| format!("{live} LIVE")));
    let row = |(wanted, counts): (u32, Vec<u64>)| {
        [wanted.to_string()].into_iter().chain(counts.into_iter().map(|count| count.to_string())).collect()
    };
    (head.collect(), by_wanted.into_iter().map(row).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::ChunkCount;

    #[test]
    fn matrix_has_goal_rows_and_live_columns() {
        let count = |wanted, live, chunks| ChunkCount { wanted, live, chunks };
        let matrix = vec![count(2, 0, 1), count(2, 2, 7), count(3, 2, 5)];
        let health = ChunkHealth { matrix, ..ChunkHealth::default() };
        let (head, rows) = table(&health);
        assert_eq!(head, ["GOAL", "0 LIVE", "1 LIVE", "2 LIVE"]);
        assert_eq!(rows, [["2", "1", "0", "7"], ["3", "0", "0", "5"]]);
    }
}
