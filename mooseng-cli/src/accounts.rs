//! Looks up users and groups on this machine.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

/// A database of users and groups.
pub(crate) trait Accounts {
    /// Returns the uid and the primary gid of the user with this name or number.
    fn user(&mut self, user: &str) -> Option<(u32, u32)>;
    /// Returns the gid of the group with this name.
    fn group(&mut self, name: &str) -> Option<u32>;
}

/// Asks `getent`, so that a static binary also finds the users of LDAP and the like. Without that program, it reads
/// the files in `/etc`. The map caches the numeric fields of each entry, by database and key.
#[derive(Debug, Default)]
pub(crate) struct System(BTreeMap<(&'static str, String), Option<Vec<u32>>>);

/// Returns the fields of the entry with this name or number.
pub(crate) fn find(database: &str, key: &str) -> Option<Vec<String>> {
    let text = match Command::new("getent").args(["--", database, key]).stdin(Stdio::null()).output() {
        Ok(found) => String::from_utf8_lossy(&found.stdout).into_owned(),
        Err(_) => std::fs::read_to_string(format!("/etc/{database}")).ok()?,
    };
    let mut entries = text.lines().map(|line| line.split(':').map(str::to_owned).collect::<Vec<_>>());
    // In both `passwd` and `group`, an entry begins with `name:password:id`.
    entries.find(|entry| entry.len() > 2 && (entry[0].eq_ignore_ascii_case(key) || entry[2] == key))
}

impl System {
    /// Returns the numeric fields of an entry, from the third on.
    fn entry(&mut self, database: &'static str, key: &str) -> Option<&[u32]> {
        let numbers =
            || Some(find(database, key)?[2..].iter().map_while(|field| field.parse().ok()).collect());
        self.0.entry((database, key.into())).or_insert_with(numbers).as_deref()
    }
}

impl Accounts for System {
    fn user(&mut self, user: &str) -> Option<(u32, u32)> {
        self.entry("passwd", user)?.first_chunk().map(|&[uid, gid]| (uid, gid))
    }

    fn group(&mut self, name: &str) -> Option<u32> {
        self.entry("group", name)?.first().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_is_found_by_name_and_number() {
        let mut system = System::default();
        assert_eq!([system.user("root"), system.user("0")], [Some((0, 0)); 2]);
        assert_eq!((system.group("root"), system.user("--help")), (Some(0), None));
    }
}
