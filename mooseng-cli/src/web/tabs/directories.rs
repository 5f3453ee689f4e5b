//! The tab of directory sizes: the totals of a directory, and of its largest entries.
//!
//! The masters keep the totals of every tree, so the cost depends only on the entries that are read. A large directory is
//! read one part at a time.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow};
use mooseng_admin::Credentials;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_types::FileKind;
use serde::Serialize;
use serde_json::{Value, json};

use crate::admin::{self, Cells, Masters};
use crate::command::du::Totals;
use crate::exit::Exit;
use crate::output;

/// The entries of one request. Few, since a part ends only between two requests.
const PAGE: u32 = 250;
/// A part ends after this many entries.
const ENTRIES_MAX: usize = 20_000;
/// A part also ends after this many subdirectories, each of which takes a call.
const DIRECTORIES_MAX: usize = 500;
/// The largest files of a part that are shown.
const FILES_MAX: usize = 50;
/// Each call opens a connection to the leader.
const CALLS_AT_ONCE: usize = 4;
/// The attempts for each call. One gives up after 3 s, and a short stall of the leader must not waste the hundreds of
/// calls before it.
const ATTEMPTS_MAX: usize = 4;

#[derive(Debug, Serialize)]
struct Entry {
    name: String,
    is_directory: bool,
    #[serde(flatten)]
    totals: Totals,
}

/// Some consecutive entries of a directory.
#[derive(Debug, Default)]
struct Part {
    /// The subdirectories, and the largest files.
    kept: Vec<pb::DirEntry>,
    entries_read: usize,
    /// Where the next part begins; `None` at the end of the directory.
    next_cookie: Option<u64>,
}

pub(super) fn fetch(
    cells: &Cells,
    clients: &[Credentials],
    path: &[u8],
    cookie: u64,
    notes: &mut Vec<String>,
) -> Result<Value> {
    let (masters, below) = cells.locate(path);
    let found = admin::call_leader(&masters, &pb::FindDirectoryRequest { path: below.into() });
    let inode = found.with_context(|| output::raw_name(path))?.inode;
    let own = admin::call_leader(&masters, &pb::GetUsageRequest { inode })?;
    let trees = cells_below(cells, path, notes);
    let totals = |path: &[u8], own: &pb::GetUsageReply| {
        let below = trees.iter().filter(|(junction, _)| admin::is_at_or_below(junction, path));
        Totals::new(output::raw_name(path), own, &below.map(|(_, tree)| tree.clone()).collect::<Vec<_>>())
    };
    let part = list(&masters, clients, inode, cookie).unwrap_or_else(|error| {
        notes.push(format!("the entries are not shown: {error:#}"));
        Part::default()
    });
    let mut entries = Vec::new();
    for batch in part.kept.chunks(CALLS_AT_ONCE) {
        let ask =
            |entry: &pb::DirEntry| call_with_retries(&masters, &pb::GetUsageRequest { inode: entry.inode });
        for (entry, usage) in batch.iter().zip(admin::in_parallel(batch, ask)) {
            let usage = match usage {
                Ok(usage) => usage,
                Err(error) if Exit::of(&error) == Exit::NoLeader => return Err(error),
                // It was deleted since it was listed.
                Err(_) => continue,
            };
            let path = [path.strip_suffix(b"/").unwrap_or(path), b"/", &entry.name].concat();
            let name = output::raw_name(&entry.name);
            let is_directory = is(entry, FileKind::Directory);
            entries.push(Entry { name, is_directory, totals: totals(&path, &usage) });
        }
    }
    entries.sort_by_cached_key(|entry| {
        (Reverse((entry.totals.stored_bytes, entry.totals.length_bytes)), entry.name.clone())
    });
    Ok(json!({
        "directory": totals(path, &own),
        "entries": entries,
        "entries_read": part.entries_read,
        // As a number, JavaScript would round it.
        "next_cookie": part.next_cookie.map(|cookie| cookie.to_string()),
    }))
}

fn call_with_retries<R: Rpc>(masters: &Masters, request: &R) -> Result<R::Reply> {
    for _ in 1..ATTEMPTS_MAX {
        match admin::call_leader(masters, request) {
            Err(error) if Exit::of(&error) == Exit::NoLeader => {}
            result => return result,
        }
    }
    admin::call_leader(masters, request)
}

/// Returns the totals of the cells below a directory, by their paths.
fn cells_below(cells: &Cells, path: &[u8], notes: &mut Vec<String>) -> BTreeMap<Vec<u8>, pb::GetUsageReply> {
    let mut trees = BTreeMap::new();
    let silent = cells.silent();
    for junction in cells
        .map
        .junctions
        .iter()
        .filter(|junction| junction.path != path && admin::is_at_or_below(&junction.path, path))
    {
        let cell = cells.serving(junction);
        let masters = cells.masters(cell);
        let request = pb::GetUsageRequest { inode: cell.root().raw() };
        let tree = if silent.contains(&cell) {
            Err(anyhow!("it has no leader"))
        } else {
            admin::call_leader(&masters, &request)
        };
        match tree {
            Ok(tree) => drop(trees.insert(junction.path.to_vec(), tree)),
            Err(error) => notes.push(format!("the totals leave out {}: {error:#}", masters.cell_name())),
        }
    }
    trees
}

/// Lists a directory with the first credentials that the masters accept.
fn list(masters: &Masters, clients: &[Credentials], inode: u64, cookie: u64) -> Result<Part> {
    let mut failure =
        anyhow!("listing needs the client key or a client's certificate: run `mooseng web` on a master");
    for credentials in clients {
        let client = Masters::new(masters.addresses.clone(), credentials.clone());
        let client = client.in_background().with_cell(masters.cell());
        let request = |cookie| pb::ReaddirRequest {
            inode,
            cookie,
            entries_max: PAGE,
            plus: true,
            ..Default::default()
        };
        match read(cookie, |cookie| call_with_retries(&client, &request(cookie))) {
            Ok(part) => return Ok(part),
            Err(error) => failure = error.context("list the directory as a client"),
        }
    }
    Err(failure)
}

fn read(mut cookie: u64, mut page_after: impl FnMut(u64) -> Result<pb::ReaddirReply>) -> Result<Part> {
    let mut part = Part::default();
    let mut files = Vec::new();
    let allocated = |attr: &pb::Attr| attr.blocks.map_or(attr.size, |blocks| blocks.saturating_mul(512));
    loop {
        let page = page_after(cookie)?;
        part.next_cookie = if page.end { None } else { page.entries.last().map(|last| last.cookie) };
        part.entries_read += page.entries.len();
        for entry in page.entries {
            if is(&entry, FileKind::Directory) {
                part.kept.push(entry);
            } else if is(&entry, FileKind::File) {
                files.push(entry);
            }
        }
        files.sort_by_key(|file| Reverse(file.attr.as_ref().map(allocated)));
        files.truncate(FILES_MAX);
        match part.next_cookie {
            Some(next) if part.entries_read < ENTRIES_MAX && part.kept.len() < DIRECTORIES_MAX => {
                cookie = next
            }
            _ => break,
        }
    }
    part.kept.append(&mut files);
    Ok(part)
}

fn is(entry: &pb::DirEntry, kind: FileKind) -> bool {
    entry.kind == u32::from(kind.raw())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a directory of a million entries, each as long as its cookie.
    fn part(kind: FileKind, cookie: u64) -> Part {
        let entry = |cookie| {
            let attr = Some(pb::Attr { size: cookie, ..Default::default() });
            pb::DirEntry { cookie, kind: kind.raw().into(), attr, ..Default::default() }
        };
        let page = |after: u64| {
            let last = (after + u64::from(PAGE)).min(1_000_000);
            let entries = (after + 1..=last).map(entry).collect();
            Ok(pb::ReaddirReply { entries, end: last == 1_000_000, ..Default::default() })
        };
        read(cookie, page).unwrap()
    }

    #[test]
    fn huge_directory_is_read_one_bounded_part_at_a_time() {
        let files = part(FileKind::File, 0);
        assert_eq!((files.entries_read, files.next_cookie), (ENTRIES_MAX, Some(20_000)));
        assert!(
            files.kept.iter().map(|file| file.cookie).eq((19_951..=20_000).rev()),
            "the largest are kept"
        );
        let directories = part(FileKind::Directory, 500);
        assert_eq!((directories.kept.len(), directories.next_cookie), (DIRECTORIES_MAX, Some(1000)));
        let last = part(FileKind::Directory, 999_990);
        assert_eq!((last.kept.len(), last.next_cookie), (10, None));
    }
}
