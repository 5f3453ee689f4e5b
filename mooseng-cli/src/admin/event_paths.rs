//! Replaces the inode numbers in events with paths.
//!
//! The event log stores sentences, also those of earlier releases, so the numbers are found by the words around them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_types::InodeId;

use super::{Event, File, Masters};

/// The most inodes that are looked up at a time. The leader reads the directory of each.
const INODES_MAX: usize = 200;
/// How long a page waits for the paths, which are only a convenience.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The end of a message at which a form must match. A file name in the middle of a message may look like an inode
/// number.
#[derive(Clone, Copy, Debug)]
enum Anchor {
    Start,
    End,
}

/// A form of sentence: the message starts or ends with `before`, `prefix`, the number and `after`, in this order.
#[derive(Debug)]
struct Form {
    anchor: Anchor,
    before: &'static str,
    /// The marker of the number, such as the `i` in `i42`. The path replaces both the marker and the number.
    prefix: &'static str,
    after: &'static str,
}

const fn form(anchor: Anchor, before: &'static str, prefix: &'static str, after: &'static str) -> Form {
    Form { anchor, before, prefix, after }
}

/// Returns the forms that the masters use in an event like this one, from left to right.
fn forms(event: &Event) -> &'static [Form] {
    use Anchor::{End, Start};
    const LOCKS: &[Form] =
        &[form(End, " on ", "inode ", " were broken"), form(End, " on ", "inode ", " were revoked")];
    const CLASS: &[Form] = &[form(End, " objects, the first ", "i", "")];
    const QUOTA: &[Form] = &[form(Start, "the quota of directory ", "i", " was ")];
    const TRASH: &[Form] =
        &[form(Start, "", "i", " was restored into "), form(End, " was restored into ", "i", "")];
    const CONFLICT: &[Form] = &[form(Start, "a conflict in ", "i", " was resolved")];
    const RESTORE: &[Form] = &[form(Start, "a restore of ", "i", " was started")];
    const JOB: &[Form] = &[form(End, " in ", "i", ""), form(End, " from ", "i", "")];
    match (event.kind.as_str(), event.subject.as_str()) {
        ("session", _) => LOCKS,
        ("admin", _) if event.message.starts_with("storage class ") => CLASS,
        ("admin", "quota") => QUOTA,
        ("admin", "trash") => TRASH,
        ("admin", "conflict") => CONFLICT,
        ("admin", "snapshot") if event.message.starts_with("user ") => JOB,
        ("admin", "snapshot") => RESTORE,
        _ => &[],
    }
}

/// An inode number in a message.
#[derive(Debug)]
struct InodeReference {
    inode: u64,
    /// The bytes of the number and its prefix.
    place: Range<usize>,
}

impl Form {
    fn find(&self, message: &str) -> Option<InodeReference> {
        let digits = match self.anchor {
            Anchor::Start => {
                let rest = message.strip_prefix(self.before)?.strip_prefix(self.prefix)?;
                let tail = rest.trim_start_matches(|letter: char| letter.is_ascii_digit());
                if !tail.starts_with(self.after) {
                    return None;
                }
                message.len() - rest.len()..message.len() - tail.len()
            }
            Anchor::End => {
                let rest = message.strip_suffix(self.after)?;
                let head = rest.trim_end_matches(|letter: char| letter.is_ascii_digit());
                if !head.strip_suffix(self.prefix)?.ends_with(self.before) {
                    return None;
                }
                head.len()..rest.len()
            }
        };
        let place = digits.start - self.prefix.len()..digits.end;
        Some(InodeReference { inode: message[digits].parse().ok()?, place })
    }
}

fn mentions(event: &Event) -> impl Iterator<Item = InodeReference> {
    let sentence = without_batch_size(&event.message);
    forms(event).iter().filter_map(move |form| form.find(sentence))
}

/// The event of a batch describes its first change, and ends like ", with 3 more".
fn without_batch_size(message: &str) -> &str {
    let is_size = |tail: &str| tail.strip_suffix(" more").is_some_and(|count| count.parse::<u64>().is_ok());
    match message.rsplit_once(", with ") {
        Some((first, tail)) if is_size(tail) => first,
        _ => message,
    }
}

/// The present paths of the objects that some events name, escaped as in JSON.
#[derive(Debug, Default)]
pub(crate) struct EventPaths(BTreeMap<u64, String>);

impl EventPaths {
    /// Asks a cell's leader, with one request, about the newest of its `events`, which are in the order of the log.
    /// Without a reply in time, the events keep their numbers.
    pub(crate) fn look_up(masters: &Masters, events: &[Event], timeout: Duration) -> Self {
        let inodes = newest_inodes(events, masters.cell());
        if inodes.is_empty() || timeout.is_zero() {
            return Self::default();
        }
        let request = pb::FindNamesRequest { inodes };
        let reply = masters.clone().in_background().call_leader_within(&request, timeout).unwrap_or_default();
        let mut paths = BTreeMap::new();
        // An object without links is skipped: if it is in the trash, the reply has its last path, which may belong to
        // another object by now.
        for names in reply.objects.iter().filter(|names| names.links > 0) {
            if let Some(path) = File::new(masters, names).paths.into_iter().next() {
                paths.insert(names.inode, path);
            }
        }
        Self(paths)
    }

    /// Returns an event's message with the known paths. `escape` is applied to the rest, since the paths are escaped.
    pub(crate) fn describe(&self, event: &Event, escape: fn(&str) -> String) -> String {
        let mut text = String::new();
        let mut copied = 0;
        for InodeReference { inode, place } in mentions(event) {
            if let Some(path) = self.0.get(&inode) {
                text += &escape(&event.message[copied..place.start]);
                text += path;
                copied = place.end;
            }
        }
        text + &escape(&event.message[copied..])
    }
}

fn newest_inodes(events: &[Event], cell: mooseng_types::CellId) -> Vec<u64> {
    let mut inodes = BTreeSet::new();
    for mention in events.iter().rev().flat_map(mentions) {
        // The leader refuses the whole request for one inode of another cell.
        if InodeId::from_raw(mention.inode).cell() == cell {
            inodes.insert(mention.inode);
        }
        if inodes.len() == INODES_MAX {
            break;
        }
    }
    inodes.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use mooseng_types::CellId;

    use super::*;

    fn event(kind: &str, subject: &str, message: &str) -> Event {
        pb::ClusterEvent {
            kind: kind.into(),
            subject: subject.into(),
            message: message.into(),
            ..Default::default()
        }
        .into()
    }

    #[test]
    fn known_inodes_become_paths_and_names_stay() {
        let paths = EventPaths([(5, "/a".to_owned()), (6, "/i5".to_owned())].into());
        for (subject, stored, shown) in [
            ("quota", "the quota of directory i5 was removed", "the quota of directory /a was removed"),
            ("quota", "the quota of directory i55 was removed", "the quota of directory i55 was removed"),
            ("quota", "the quota of user 5 was removed", "the quota of user 5 was removed"),
            ("trash", "i6 was restored into i5, with 2 more", "/i5 was restored into /a, with 2 more"),
            ("trash", "i7 was restored into i5", "i7 was restored into /a"),
            (
                "conflict",
                "a conflict in i5 was resolved, discarding",
                "a conflict in /a was resolved, discarding",
            ),
            ("snapshot", "a restore of i5 was started", "a restore of /a was started"),
            ("snapshot", "user 0 started the clone x in i6 in i5", "user 0 started the clone x in i6 in /a"),
            ("snapshot", "user 0 started to remove i6 from i5", "user 0 started to remove i6 from /a"),
            ("snapshot", "snapshot i5 of /b was removed", "snapshot i5 of /b was removed"),
            (
                "i5",
                "storage class i5 was assigned to 2 objects, the first i5",
                "storage class i5 was assigned to 2 objects, the first /a",
            ),
        ] {
            assert_eq!(paths.describe(&event("admin", subject, stored), str::to_owned), shown);
        }
        for end in ["broken", "revoked"] {
            let locks = event("session", "host", &format!("its locks on inode 5 were {end}"));
            assert_eq!(paths.describe(&locks, str::to_owned), format!("its locks on /a were {end}"));
        }
    }

    #[test]
    fn lookup_covers_the_newest_inodes_of_the_cell() {
        let elsewhere = CellId::from_raw(1).root().raw();
        let quota = |inode| event("admin", "quota", &format!("the quota of directory i{inode} was removed"));
        let events: Vec<Event> = (1..=1000).chain([1000, elsewhere]).map(quota).collect();
        assert_eq!(newest_inodes(&events, CellId::ROOT), Vec::from_iter(801..=1000));
    }
}
