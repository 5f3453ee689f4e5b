//! `mfsdirinfo`, `mfsfileinfo` and `mfscheckfile`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::process::ExitCode;

use anyhow::Result;
use mooseng_client::FileRequest;
use mooseng_protocol::pb;
use mooseng_types::CHUNK_SIZE;
use rustix::io::Errno;

use super::call::{self, Call, require};
use super::numbers::WIDE;
use crate::admin::Chunk;
use crate::command::du;
use crate::command::file::objects::Object;

pub(super) fn directory(call: &Call<'_>) -> Result<ExitCode> {
    call.refuse("p", "use `mooseng file du PATH`, which walks the tree")?;
    call::each(&call.operands, |path, object| {
        let usage = du::measure(&call.access, object, false)?;
        // The masters keep no count of a tree's chunks, so this estimates one per file, or more if the bytes need them.
        let chunks = usage.files.min(usage.allocated_bytes).max(usage.allocated_bytes.div_ceil(CHUNK_SIZE));
        let rows = [
            ('i', "inodes:", usage.files + usage.directories + usage.others, ""),
            ('d', " directories:", usage.directories, ""),
            ('f', " files:", usage.files, ""),
            ('c', "chunks:", chunks, ""),
            ('l', "length:", usage.length_bytes, "B"),
            ('s', "size:", usage.allocated_bytes, "B"),
            ('r', "realsize:", usage.stored_bytes, "B"),
        ];
        // With options, their numbers precede the path on one line. Without any, all rows follow it.
        let selected: String = rows
            .iter()
            .filter(|(letter, ..)| call.has(*letter))
            .map(|(_, _, number, unit)| call.numbers.show(*number, unit, 0) + "\t")
            .collect();
        let all = rows.map(|(_, label, number, unit)| {
            format!("\n {label:14}{}", call.numbers.show(number, unit, WIDE))
        });
        call::print(
            &selected,
            path,
            &if selected.is_empty() { format!(":{}", all.concat()) } else { String::new() },
        );
        Ok(())
    })
}

/// Returns the committed chunks of a file.
fn chunks(call: &Call<'_>, file: &Object) -> Result<Vec<Chunk>> {
    require(file.stat.is_file(), Errno::PERM)?;
    Ok(call.access.chunks(file)?.into_iter().filter(|chunk| chunk.version > 0).collect())
}

/// Returns the number of full copies that would survive as many losses as the chunk. An erasure-coded chunk is readable
/// while `data_shards` shards are live, so that many count as one copy.
fn copies(chunk: &Chunk) -> u32 {
    (chunk.live + 1).saturating_sub(chunk.data_shards.max(1))
}

pub(super) fn check(call: &Call<'_>) -> Result<ExitCode> {
    call::answer(&call.operands, |file| {
        // An index with a patch has two chunks, and the one with fewer copies counts.
        let mut by_index = BTreeMap::new();
        let mut counts = BTreeMap::new();
        let mut text = String::new();
        for chunk in chunks(call, file)? {
            by_index
                .entry(chunk.index)
                .and_modify(|fewest| *fewest = copies(&chunk).min(*fewest))
                .or_insert(copies(&chunk));
        }
        for copies in by_index.values() {
            *counts.entry(*copies).or_insert(0) += 1;
        }
        let index_count = by_index.keys().next_back().map_or(0, |last| u64::from(*last) + 1);
        let holes = index_count - by_index.len() as u64;
        let rows = counts.into_iter().map(|(copies, count)| {
            (format!("chunks with {copies} {}:", if copies == 1 { "copy" } else { "copies" }), count)
        });
        for (label, count) in rows.chain((holes > 0).then(|| ("empty (zero) chunks:".into(), holes))) {
            write!(text, "\n {label:24}{}", call.numbers.count(count))?;
        }
        Ok(text)
    })
}

pub(super) fn file(call: &Call<'_>) -> Result<ExitCode> {
    call.refuse("cs", "its checksums differ; use `mooseng scrub start` or sha256sum")?;
    if call.has('q') {
        return check(call);
    }
    call::each(&call.operands, |path, file| {
        let chunks = chunks(call, file)?;
        let line = crate::output::line;
        let servers = call
            .access
            .or_as_admin(file, FileRequest::Servers.ask(&file.path), &pb::ClusterStatusRequest {})?
            .servers;
        call::print("", path, ":");
        if chunks.is_empty() {
            line(if file.stat.local().is_some_and(|local| local.blocks() == 0) {
                "\tno chunks - empty file"
            } else {
                "\tno chunks - stored in the metadata"
            });
        }
        let mut next = 0;
        for chunk @ Chunk { index, chunk: id, version, .. } in &chunks {
            for hole in next..*index {
                line(&format!("\tchunk {hole}: empty"));
            }
            next = index + 1;
            line(&format!("\tchunk {index}: {id:016X}_{version:08X} / (id:{id} ver:{version})"));
            for (number, copy) in
                (1..).zip(chunk.copies.iter().filter(|copy| !["away", "lost"].contains(&copy.state.as_str())))
            {
                let address = servers
                    .iter()
                    .find(|server| server.id == copy.server && !server.address.is_empty())
                    .map_or(&copy.name, |server| &server.address);
                line(&format!(
                    "\t\tcopy {number}: {address} (status:{})",
                    if copy.state == "stale" { "WRONG VERSION" } else { "VALID" }
                ));
            }
            if copies(chunk) == 0 {
                line("\t\tno valid copies !!!");
            }
        }
        Ok(())
    })
}
