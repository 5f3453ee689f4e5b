//! Turns the lines of `mfsexports.cfg` into exports.
//!
//! MooseFS chooses one of the lines that match a client. Here the client's credential chooses, so each line becomes an
//! export as it is written, and a warning names the export that gives the result of MooseFS.

use std::collections::BTreeSet;

use mooseng_types::export::{ANONYMOUS_ID, EXPORT_NETWORKS_MAX};
use mooseng_types::{Export, InodeId, Squash};

use super::parse::{Diagnostic, Line, Options};
use crate::admin::is_at_or_below;

/// The most characters of a name that come from the path.
const STEM_MAX: usize = 48;

/// An export, and the lines that it stands for.
pub(super) struct Planned {
    pub(super) export: Export,
    pub(super) lines: Vec<usize>,
    password: Option<usize>,
}

/// Returns the exports, still unnamed. Lines that differ only in their addresses share one.
pub(super) fn exports(lines: &[Line], warnings: &mut Vec<Diagnostic>) -> Vec<Planned> {
    let mut planned: Vec<Planned> = Vec::new();
    for line in lines {
        let mut warn = |message| warnings.push(Diagnostic { line: line.number, message });
        let (squash, (anon_uid, anon_gid)) = squash(&line.options, &mut warn);
        let export = Export {
            read_only: !line.options.is_writable,
            networks: line.addresses.networks().unwrap_or_default(),
            squash,
            anon_uid,
            anon_gid,
            ..Export::new("", line.path.as_bytes(), InodeId::ROOT)
        };
        // An export without networks admits every address, so it cannot be merged with one that lists some.
        let fits = |entry: &&mut Planned| {
            has_same_access(&entry.export, &export)
                && entry.password == line.options.password
                && entry.export.networks.is_empty() == export.networks.is_empty()
                && entry.export.networks.len() + export.networks.len() <= EXPORT_NETWORKS_MAX
        };
        match planned.iter_mut().find(fits) {
            Some(entry) => {
                entry.export.networks.extend(export.networks);
                entry.lines.push(line.number);
            }
            None => {
                planned.push(Planned { export, lines: vec![line.number], password: line.options.password })
            }
        }
    }
    for entry in &mut planned {
        entry.export.networks.sort();
        entry.export.networks.dedup();
    }
    planned
}

/// Returns the squash mode and the anonymous identity that come closest to `maproot` and `mapall`.
fn squash(options: &Options, warn: &mut impl FnMut(String)) -> (Squash, (u32, u32)) {
    let root = options.maproot;
    let (root_uid, root_gid) = root;
    let (squash, (uid, gid)) = match options.mapall {
        // `mapall` names a user other than root.
        Some(all @ (1.., _)) => {
            if all != root {
                let (all_uid, all_gid) = all;
                let effect = if root_uid == 0 { "less" } else { "possibly more" };
                warn(format!(
                    "with mapall, root also acts as {all_uid}:{all_gid}, not as {root_uid}:{root_gid}, which allows root {effect} than this line"
                ));
            }
            (Squash::All, all)
        }
        mapall => {
            if mapall.is_some() {
                warn("mapall to root is not honoured: users keep their own identities".into());
            }
            if root_uid == 0 {
                if root_gid != 0 {
                    warn(format!("the group of maproot is not honoured: root keeps gid 0, not {root_gid}"));
                }
                return (Squash::None, (ANONYMOUS_ID, ANONYMOUS_ID));
            }
            (Squash::Root, root)
        }
    };
    if gid == 0 {
        warn(format!(
            "a mapping to gid 0 is not honoured: squashed users get gid {ANONYMOUS_ID} and its permissions"
        ));
    }
    (squash, (uid, if gid == 0 { ANONYMOUS_ID } else { gid }))
}

fn has_same_access(a: &Export, b: &Export) -> bool {
    (&a.path, a.read_only, a.squash, a.anon_uid, a.anon_gid)
        == (&b.path, b.read_only, b.squash, b.anon_uid, b.anon_gid)
}

/// Replaces each export by an equal one that exists, or else gives it a free name. No existing export is changed, so
/// no credential gains access. `is_in_place` returns whether an export's directory is still at its path.
pub(super) fn name(
    planned: &mut [Planned],
    existing: &[Export],
    is_in_place: &mut dyn FnMut(&Export) -> bool,
) {
    let mut unmatched: Vec<&Export> = existing.iter().collect();
    let mut taken: BTreeSet<String> =
        existing.iter().map(|export| export.name.to_ascii_lowercase()).collect();
    for Planned { export, .. } in planned {
        let is_equal = |old: &&Export| {
            has_same_access(old, export) && old.networks == export.networks && is_in_place(old)
        };
        if let Some(at) = unmatched.iter().position(is_equal) {
            *export = unmatched.remove(at).clone();
            continue;
        }
        let words = export.path.split(|byte| !byte.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        let mut stem = words.map(String::from_utf8_lossy).collect::<Vec<_>>().join("-").to_ascii_lowercase();
        stem.truncate(STEM_MAX);
        if stem.is_empty() {
            stem = if export.path == b"/" { "root" } else { "export" }.into();
        }
        let base = format!("{stem}-{}", if export.read_only { "ro" } else { "rw" });
        let mut name = base.clone();
        let mut number = 1;
        // `insert` reserves the name, and returns `false` if it was taken.
        while !taken.insert(name.clone()) {
            number += 1;
            name = format!("{base}-{number}");
        }
        export.name = name;
    }
}

/// Whether `later` allows something that `earlier` does not.
fn allows_more(later: &Options, earlier: &Options) -> bool {
    let keeps_root = |options: &Options| matches!(options.maproot, (0, _));
    (later.is_writable && !earlier.is_writable)
        || (keeps_root(later) && !keeps_root(earlier))
        || (later.is_admin() && !earlier.is_admin())
}

/// Whether MooseFS prefers a matching line to the one that it has found so far.
fn replaces(later: &Line, earlier: &Line) -> bool {
    allows_more(&later.options, &earlier.options)
        || (later.options.password.is_some() && earlier.options.password.is_none())
        || later.path.len() > earlier.path.len()
}

/// Warns of each line whose clients get other access from a second line.
pub(super) fn warn_of_precedence(lines: &[Line], planned: &[Planned], warnings: &mut Vec<Diagnostic>) {
    let export = |line: &Line| {
        planned.iter().find(|entry| entry.lines.contains(&line.number)).map_or("", |entry| &entry.export.name)
    };
    let access = |options: &Options| (options.is_writable, options.maproot, options.mapall);
    for line in lines {
        let covers = |other: &&Line| {
            other.addresses.overlaps(line.addresses)
                && is_at_or_below(line.path.as_bytes(), other.path.as_bytes())
        };
        let covering: Vec<&Line> = lines.iter().filter(covers).collect();
        // Whether MooseFS chooses `other` for a client of both lines that mounts the directory of `line`. It reads the
        // lines in order, and keeps the earlier one unless the later one replaces it.
        let wins = |other: &&&Line| {
            let is_mountable = other.path == line.path || other.options.all_directories;
            is_mountable
                && if other.number < line.number { !replaces(line, other) } else { replaces(other, line) }
        };
        let differing = || covering.iter().filter(|other| access(&other.options) != access(&line.options));
        let winner =
            differing().filter(wins).reduce(|found, next| if replaces(next, found) { next } else { found });
        // If no line wins, one for a directory above may still give the same clients more access to this directory.
        let (other, message) =
            match (winner, differing().find(|other| allows_more(&other.options, &line.options))) {
                (Some(other), _) => (other, format!("in MooseFS, line {} wins over this line", other.number)),
                (None, Some(other)) if other.path != line.path => {
                    (other, format!("line {} allows more in this directory than this line", other.number))
                }
                (None, _) => continue,
            };
        let who =
            if other.addresses.includes(line.addresses) { "its clients" } else { "the clients in both" };
        let password = if other.options.password.is_some() { " that have the password" } else { "" };
        let message = format!(
            "{message} for {who}{password}; the credential of {} gives them that access, and that of {} only this line's",
            export(other),
            export(line)
        );
        warnings.push(Diagnostic { line: line.number, message });
    }
}
