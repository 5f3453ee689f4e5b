//! Chooses the voters of a new cell. Pure.

use mooseng_meta::cells::CELL_VOTERS_MAX;

/// The number of voters that a cell gets if enough masters qualify.
const DEFAULT_VOTERS: usize = 3;

/// A member of the root cell.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) number: u64,
    pub(super) name: &'a str,
    pub(super) region: &'a str,
    pub(super) responds: bool,
    /// The number of cells in which it votes, besides the root cell.
    pub(super) cells: usize,
}

/// The voters' node numbers, ascending, and what the operator should know about them.
#[derive(Debug)]
pub(super) struct Choice {
    pub(super) voters: Vec<u64>,
    pub(super) notes: Vec<String>,
}

pub(super) fn sorted(numbers: &[u64]) -> Vec<u64> {
    let mut numbers = numbers.to_vec();
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

/// Checks the `named` masters, or chooses some if there are none. `region` is empty for any.
pub(super) fn choose(all: &[Candidate<'_>], region: &str, named: &[u64]) -> Result<Choice, String> {
    let chosen = if named.is_empty() { least_loaded(all, region)? } else { find(all, &sorted(named))? };
    let voters = sorted(&chosen.iter().map(|master| master.number).collect::<Vec<_>>());
    let mut notes = Vec::new();
    match chosen[..] {
        [only] => notes.push(format!(
            "the cell has one voter, {}: it stops with that master, and its metadata has no second copy",
            only.name
        )),
        [_, _] => notes.push("the cell has two voters: it stops if either of them fails".into()),
        _ => {}
    }
    let outside = chosen.iter().filter(|master| !region.is_empty() && master.region != region);
    notes.extend(outside.map(|master| format!("{} is not in region {region}", master.name)));
    Ok(Choice { voters, notes })
}

fn find<'a>(all: &[Candidate<'a>], numbers: &[u64]) -> Result<Vec<Candidate<'a>>, String> {
    if numbers.len() > CELL_VOTERS_MAX {
        return Err(format!("a cell has at most {CELL_VOTERS_MAX} voters"));
    }
    // Several incarnations of one master share a number. One that responds is preferred.
    let find = |number: &u64| match all
        .iter()
        .filter(|master| master.number == *number)
        .max_by_key(|master| master.responds)
    {
        Some(found) if found.responds => Ok(*found),
        Some(found) => Err(format!("{} does not respond, and a new cell needs all its voters", found.name)),
        None => Err(format!("the cluster has no master with the number {number}")),
    };
    numbers.iter().map(find).collect()
}

/// Prefers the masters with the fewest cells.
fn least_loaded<'a>(all: &[Candidate<'a>], region: &str) -> Result<Vec<Candidate<'a>>, String> {
    let permitted = || all.iter().filter(|master| region.is_empty() || master.region == region);
    let mut chosen: Vec<Candidate<'a>> = Vec::new();
    for _ in 0..DEFAULT_VOTERS {
        let free = permitted()
            .filter(|master| master.responds && chosen.iter().all(|other| other.number != master.number));
        let best = free.min_by_key(|master| (master.cells, master.number)).copied();
        chosen.extend(best);
    }
    if !chosen.is_empty() {
        return Ok(chosen);
    }
    match permitted().next() {
        Some(_) => Err(format!("no master of region {region} responds")),
        None => Err(format!("region {region} has no master: add one, or name the voters with --masters")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masters(regions: &[&'static str]) -> Vec<Candidate<'static>> {
        let master = |(number, region)| Candidate { number, name: "m", region, responds: true, cells: 0 };
        (1..).zip(regions.iter().copied()).map(master).collect()
    }

    #[test]
    fn default_voters_are_the_least_loaded_that_respond() {
        let mut all = masters(&["a", "a", "a", "a", "a", "b"]);
        all[0].cells = 1;
        all[1].responds = false;
        let choice = choose(&all, "a", &[]).unwrap();
        assert_eq!((choice.voters, choice.notes), (vec![3, 4, 5], Vec::new()));
        assert_eq!(choose(&all, "", &[]).unwrap().voters, [3, 4, 5]);
        assert!(choose(&all, "b", &[]).unwrap().notes[0].contains("one voter"));
        assert!(choose(&all, "c", &[]).unwrap_err().contains("has no master"));
    }

    #[test]
    fn named_voters_must_exist_and_respond() {
        let mut all = masters(&["a", "a", "b", "a"]);
        all[3].responds = false;
        let choice = choose(&all, "a", &[3, 1, 2, 1]).unwrap();
        assert_eq!((choice.voters, choice.notes), (vec![1, 2, 3], vec!["m is not in region a".to_owned()]));
        assert!(choose(&all, "a", &[4]).unwrap_err().contains("does not respond"));
        assert!(choose(&all, "a", &[9]).unwrap_err().contains("no master with the number 9"));
    }
}
