//! *Acknowledged changes survive a crash of any or all machines*: every acknowledged operation, and on each copy every
//! byte that was synced on all copies and committed. An unacknowledged operation is
//! atomic; an uncommitted write may have stored any of its bytes. A client's latest delegated name changes may be lost
//! with it, leaving the state as it was before one of them.

use std::collections::BTreeMap;

use crate::oracle::{Content, Model, Op, PrivateDir};

/// Returns the violations in a client's directory, given its objects by path (`None`: a directory).
pub(crate) fn check_tree(incarnation: &PrivateDir, tree: &BTreeMap<String, Option<Content>>) -> Vec<String> {
    let without = differences(&incarnation.model, tree, None);
    if incarnation.earlier.iter().any(|(_, model)| differences(model, tree, None).is_empty()) {
        return Vec::new();
    }
    let Some(pending) = &incarnation.pending else { return without };
    let mut with = incarnation.model.clone();
    if without.is_empty() || with.apply(pending).is_err() {
        return without;
    }
    let with_it = differences(&with, tree, None);
    // A flush without a sync may have committed the length before the data was durable.
    let matches_torn = |length: &Model, other: &Model| differences(length, tree, Some(other)).is_empty();
    let torn = matches!(pending, Op::Write { .. })
        && (matches_torn(&incarnation.model, &with) || matches_torn(&with, &incarnation.model));
    if with_it.is_empty() || torn { Vec::new() } else { without }
}

fn differences(model: &Model, tree: &BTreeMap<String, Option<Content>>, torn: Option<&Model>) -> Vec<String> {
    let paths = model.paths();
    let unexpected = tree.keys().filter(|path| !paths.contains_key(*path));
    let mut problems: Vec<_> = unexpected.map(|path| format!("{path} should not be there")).collect();
    for (path, node) in &paths {
        match (tree.get(path), model.file(*node)) {
            (None, _) => problems.push(format!("{path} is lost")),
            (Some(None), None) => {}
            (Some(Some(_)), Some(_)) if model.is_content_unknown(*node) => {}
            (Some(Some(found)), Some((content, links, _))) => {
                let other = torn.and_then(|torn| torn.file(*node)).map(|file| file.0.as_slice());
                let compared = compare(found, content, links, other);
                problems.extend(compared.into_iter().map(|problem| format!("{path}: {problem}")));
            }
            _ => problems.push(format!("{path} is of another kind")),
        }
    }
    problems
}

/// Returns the violations in a file. If `torn` is given, each byte may also match it.
pub(crate) fn compare(found: &Content, content: &[u8], links: u32, torn: Option<&[u8]>) -> Vec<String> {
    let length = content.len();
    if found.size != length as u64 || found.links != links {
        let (size, names) = (found.size, found.links);
        return vec![format!("{size} bytes and {names} names, expected {length} and {links}")];
    }
    let missing = found.missing.iter().map(|missing| format!("a copy is missing: {missing}"));
    let mut problems: Vec<_> = missing.collect();
    for (server, bytes) in &found.copies {
        let byte_of = |bytes: &[u8], at: usize| bytes.get(at).copied().unwrap_or(0);
        let wrong = |at: &usize| {
            let byte = byte_of(bytes, *at);
            byte != byte_of(content, *at) && torn.is_none_or(|torn| byte != byte_of(torn, *at))
        };
        if let Some(at) = (0..length).find(wrong) {
            let count = (0..length).filter(wrong).count();
            problems.push(format!("copy {server:?} differs from byte {at} on, in {count} of {length}"));
        }
    }
    problems
}
