//! The user namespace of a calling thread (`user_namespaces(7)`).

use std::fs;

use mooseng_env::procfs;

/// Whether the thread is in the namespace of this process; `None` if `/proc` does not tell.
pub(super) fn is_own(thread: u32) -> Option<bool> {
    let namespace = |of: &str| fs::read_link(format!("/proc/{of}/ns/user")).ok();
    // A kernel without user namespaces has no such links.
    namespace("self").map_or(Some(true), |own| Some(namespace(&thread.to_string())? == own))
}

/// Whether another namespace's `uid_map` or `gid_map` has an id of this process's namespace.
pub(super) fn maps(thread: u32, table: &str, id: u32) -> bool {
    has_id(&procfs::read(thread, table), id)
}

/// Each line has the first id inside, the first id outside, and a count.
fn has_id(table: &str, id: u32) -> bool {
    table.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        matches!(numbers[..], [_, first, count] if (first..first + count).contains(&id.into()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_counts_by_its_number_outside() {
        let table = "         0       1000          1\n         1     100000      65536\n";
        let found = [0, 1000, 1001, 100_000, 165_535, 165_536].map(|id| has_id(table, id));
        assert_eq!(found, [false, true, false, true, true, false]);
    }
}
