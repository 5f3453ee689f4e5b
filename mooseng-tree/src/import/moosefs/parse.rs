//! Parses the output of the tools of MooseFS 3.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use anyhow::{Context as _, Result, ensure};
use mooseng_types::CHUNK_SIZE;

/// A part of a file. The chunks of both systems have the same size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::import) struct Chunk {
    pub(in crate::import) id: u64,
    pub(in crate::import) offset: u64,
    pub(in crate::import) length: u64,
}

/// The limits are on inodes, length, size and real size.
#[derive(Debug, Default)]
pub(in crate::import) struct Quota {
    /// The objects below the directory.
    pub(super) inodes: u64,
    pub(in crate::import) soft: [Option<u64>; 4],
    pub(in crate::import) hard: [Option<u64>; 4],
    pub(in crate::import) grace_s: Option<u32>,
}

/// Splits the output about `./NAME`s. The names are not escaped, and the further lines of an answer are indented.
pub(super) fn answers(mut output: &[u8], names: &[&OsStr]) -> Option<Vec<String>> {
    let take = |name: &&OsStr| {
        let rest = output.strip_prefix(b"./")?.strip_prefix(name.as_bytes())?.strip_prefix(b":")?;
        let answer;
        (answer, output) =
            rest.split_at(rest.windows(3).position(|bytes| bytes == b"\n./").map_or(rest.len(), |at| at + 1));
        Some(String::from_utf8_lossy(answer).into())
    };
    names.iter().map(take).collect()
}

pub(super) fn quota(text: &str) -> Option<Quota> {
    let mut lines = text.lines();
    let grace = lines.next()?.split_once("grace period: ")?.1;
    let mut quota = Quota {
        grace_s: grace.strip_suffix(" seconds").and_then(|seconds| seconds.parse().ok()),
        ..Quota::default()
    };
    for (at, resource) in ["inodes", "length", "size", "realsize"].into_iter().enumerate() {
        let cells: Vec<&str> =
            lines.next()?.trim().strip_prefix(resource)?.split('|').map(str::trim).collect();
        let ["", used, soft, hard, ""] = cells[..] else { return None };
        let limit = |cell: &str| (cell != "-").then(|| cell.parse()).transpose().ok();
        (quota.soft[at], quota.hard[at]) = (limit(soft)?, limit(hard)?);
        if at == 0 {
            quota.inodes = used.parse().ok()?;
        }
    }
    Some(quota)
}

/// Returns the one value in a recursive answer about a tree of this many objects.
pub(super) fn uniform(text: &str, objects: u64) -> Option<String> {
    let (mut only, mut total, mut are_flags) = (None, 0, false);
    for line in text.lines().skip(1) {
        let (label, count) = line.split_once(" with ")?.1.rsplit_once(" : ")?;
        let value = ["goal", "storage class", "trashtime", "attribute"]
            .iter()
            .find_map(|prefix| label.strip_prefix(prefix))?
            .trim();
        let count: u64 = count.trim().parse().ok()?;
        if count > 0 && *only.get_or_insert(value) != value {
            return None;
        }
        (total, are_flags) = (total + count, label.starts_with("attribute"));
    }
    if are_flags && total != objects { (total == 0).then_some("-") } else { only }.map(str::to_owned)
}

/// Returns the chunks of a file of this size, without its holes.
pub(super) fn chunks(text: &str, size: u64) -> Result<Vec<Chunk>> {
    let mut chunks = Vec::new();
    for line in text.lines().map(str::trim) {
        // A read would wait for it.
        ensure!(
            !line.starts_with("no valid copies"),
            "MooseFS has no valid copy of one of its chunks: see mfsfileinfo"
        );
        if line.is_empty()
            || line.starts_with("copy ")
            || line.starts_with("no chunks")
            || line.ends_with(": empty")
        {
            continue;
        }
        let parse = || {
            let (index, name) = line.strip_prefix("chunk ")?.split_once(": ")?;
            let offset = index.parse::<u64>().ok()?.checked_mul(CHUNK_SIZE)?;
            Some(Chunk {
                id: u64::from_str_radix(name.split_once('_')?.0, 16).ok()?,
                offset,
                length: size.saturating_sub(offset).min(CHUNK_SIZE),
            })
        };
        chunks.push(parse().with_context(|| format!("mfsfileinfo printed {line:?}"))?);
    }
    chunks.retain(|chunk| chunk.length > 0);
    Ok(chunks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_cannot_forge_an_answer() {
        let names = ["a: 9\nb", "b"].map(OsStr::new);
        assert_eq!(answers(b"./a: 9\nb: 2\n./b: 3\n", &names).unwrap(), [" 2\n", " 3\n"]);
        assert_eq!(answers(b"./a: 9\nb: 2\n", &names), None);
    }

    #[test]
    fn unknown_output_is_never_taken_for_a_hole() {
        let text = "\n\tchunk 0: empty\n\tchunk 1: 000000000000001A_00000001 / (id:26 ver:1)\n";
        assert_eq!(chunks(text, CHUNK_SIZE + 5).unwrap(), [Chunk { id: 26, offset: CHUNK_SIZE, length: 5 }]);
        for line in ["\t\tno valid copies !!!", "\tpart 2: 1B"] {
            assert!(chunks(&format!("{text}{line}"), 1).is_err());
        }
    }

    #[test]
    fn flag_is_uniform_only_if_all_or_none_have_it() {
        let found = [0, 2, 3]
            .map(|count| uniform(&format!("\n directories with attribute  snapshot :   {count}\n"), 3));
        assert_eq!(found, [Some("-".into()), None, Some("snapshot".into())]);
    }
}
