//! Parses the output of the tools of MooseFS 3 and 4.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;

use anyhow::{Context as _, Result, ensure};
use mooseng_types::{CHUNK_SIZE, time};

/// A part of a file. The chunks of both systems have the same size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::import) struct Chunk {
    pub(in crate::import) id: u64,
    pub(in crate::import) offset: u64,
    pub(in crate::import) length: u64,
}

/// The amounts are inodes, length, size and real size.
#[derive(Debug, Default)]
pub(in crate::import) struct Quota {
    pub(in crate::import) used: [u64; 4],
    pub(in crate::import) soft: [Option<u64>; 4],
    pub(in crate::import) hard: [Option<u64>; 4],
    pub(in crate::import) grace_s: Option<u32>,
    /// MooseFS 4 prints only one decimal place, as in `~1.2d`.
    pub(in crate::import) is_grace_rounded: bool,
}

impl Quota {
    /// Returns the objects in the tree, with its top.
    pub(super) fn objects(&self) -> u64 {
        self.used[0] + 1
    }

    /// Whether one of the amounts at these indexes has a limit: 0 is inodes, 1 length, 2 size and 3 real size.
    pub(in crate::import) fn limits(&self, amounts: Range<usize>) -> bool {
        self.soft[amounts.clone()].iter().chain(&self.hard[amounts]).any(Option::is_some)
    }
}

/// Splits the output about `./NAME`s. The names are not escaped, and the further lines of an answer are indented.
pub(super) fn answers(mut output: &[u8], names: &[&OsStr]) -> Option<Vec<String>> {
    // MooseFS 4 prints a line that recommends another name for this tool, which is skipped.
    if output.starts_with(b"mfsgettrashtime is deprecated") {
        output = &output[output.iter().position(|byte| *byte == b'\n')? + 1..];
    }
    // Removes one answer from the start of `output`. It follows `./NAME:`, and ends before the next line that begins
    // with `./`.
    let take = |name: &&OsStr| {
        let rest = output.strip_prefix(b"./")?.strip_prefix(name.as_bytes())?.strip_prefix(b":")?;
        let end = rest.windows(3).position(|bytes| bytes == b"\n./").map_or(rest.len(), |at| at + 1);
        let (answer, after) = rest.split_at(end);
        output = after;
        Some(String::from_utf8_lossy(answer).into())
    };
    names.iter().map(take).collect()
}

pub(super) fn quota(text: &str) -> Option<Quota> {
    let mut lines =
        text.split_once("grace period: ")?.1.lines().filter(|line| !line.contains("current value"));
    let grace = lines.next()?.trim_end_matches(" (default)");
    let mut quota = Quota { is_grace_rounded: grace.starts_with('~'), ..Quota::default() };
    if grace != "default" {
        let seconds = time::parse(grace.trim_start_matches('~')).ok()?.as_secs();
        quota.grace_s = Some(seconds.try_into().unwrap_or(u32::MAX));
    }
    for (at, resource) in ["inodes", "length", "size", "realsize"].into_iter().enumerate() {
        let cells: Vec<&str> =
            lines.next()?.trim().strip_prefix(resource)?.split('|').map(str::trim).collect();
        // MooseFS 4 adds percentages.
        let (["", used, soft, hard, ""] | ["", used, soft, _, hard, _, ""]) = cells[..] else { return None };
        // Returns `Some(None)` for `-`, which means no limit, and `None` for a cell that is no number.
        let limit = |cell: &str| (cell != "-").then(|| cell.parse()).transpose().ok();
        quota.used[at] = used.parse().ok()?;
        quota.soft[at] = limit(soft)?;
        quota.hard[at] = limit(hard)?;
    }
    Some(quota)
}

/// Returns the value that all objects have, according to a recursive answer about a tree of this many objects; `None`
/// if they differ, or if the answer is not understood.
pub(super) fn uniform(text: &str, objects: u64) -> Option<String> {
    // The value of the lines so far that count any object.
    let mut only: Option<&str> = None;
    let mut total = 0;
    let mut are_flags = false;
    let mut lines = text.lines().skip(1);
    while let Some(line) = lines.next() {
        let line = line.split_once(" with ")?.1;
        let (label, count) = match line.strip_suffix(" :") {
            // MooseFS 4 counts a class on a line of its own.
            Some(label) => (label, lines.next()?.trim().strip_prefix("count :")?),
            None => line.rsplit_once(" : ")?,
        };
        let value = ["goal", "storage class :", "storage class", "trashtime", "attribute"]
            .iter()
            .find_map(|prefix| label.strip_prefix(prefix))?
            .trim();
        let count: u64 = count.trim().parse().ok()?;
        if count > 0 {
            if only.is_some_and(|earlier| earlier != value) {
                return None;
            }
            only = Some(value);
        }
        total += count;
        are_flags = label.starts_with("attribute");
    }
    // An object without flags is counted in no line. The flags are thus uniform if all objects have the one flag, or
    // if none has any, which the tools write as `-`.
    let common = if are_flags && total != objects { (total == 0).then_some("-") } else { only };
    common.map(str::to_owned)
}

/// Returns the chunks of a file of this size, without its holes.
pub(super) fn chunks(text: &str, size: u64) -> Result<Vec<Chunk>> {
    let mut chunks = Vec::new();
    for line in text.lines().map(str::trim) {
        // A read of a chunk without a valid copy would wait instead of failing, so the file is refused here.
        ensure!(
            !line.starts_with("no valid copies") && !line.starts_with("missing data"),
            "MooseFS has no valid copy of one of its chunks: see mfsfileinfo"
        );
        if line.is_empty()
            || ["copy ", "EC part ", "no chunks"].iter().any(|start| line.starts_with(start))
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

    /// Splits what MooseFS 4.59.2 has printed about these names.
    fn recorded(output: &[u8], names: &[&str]) -> Vec<String> {
        answers(output, &names.iter().map(OsStr::new).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn quotas_of_version_4_are_read() {
        let texts =
            recorded(include_bytes!("../../../testdata/moosefs4/quotas.txt"), &["d", "s", "q", "d/e"]);
        let [d, s, q, e] = [0, 1, 2, 3].map(|at| quota(&texts[at]).unwrap());
        assert_eq!((d.objects(), d.soft), (5, [Some(20), None, None, None]));
        assert_eq!(d.hard, [None, Some(1 << 30), None, Some(9_000_000_000)]);
        assert_eq!((s.hard[2], q.hard[1], e.limits(0..4)), (Some(1 << 30), Some(0), false));
        assert_eq!(
            [d, s, q, e].map(|quota| (quota.grace_s, quota.is_grace_rounded)),
            [(Some(103_680), true), (Some(604_800), false), (Some(129_600), false), (None, false)]
        );
    }

    #[test]
    fn trees_of_version_4_are_uniform_or_not() {
        for (output, expected) in [
            (&include_bytes!("../../../testdata/moosefs4/classes-in-trees.txt")[..], "fast"),
            (include_bytes!("../../../testdata/moosefs4/trash-times-in-trees.txt"), "0"),
            (include_bytes!("../../../testdata/moosefs4/attributes-in-trees.txt"), "-"),
        ] {
            let texts = recorded(output, &["d", "ec"]);
            assert_eq!([uniform(&texts[0], 5), uniform(&texts[1], 2)], [None, Some(expected.into())]);
        }
    }

    #[test]
    fn shared_sparse_and_coded_chunks_of_version_4_are_read() {
        let names = ["d/f", "s/f", "d/z", "d/sparse", "ec/f"];
        let texts = recorded(include_bytes!("../../../testdata/moosefs4/chunks.txt"), &names);
        let found = texts.iter().flat_map(|text| chunks(text, 2 * CHUNK_SIZE).unwrap());
        let found: Vec<_> = found.map(|chunk| (chunk.id, chunk.offset)).collect();
        assert_eq!(found, [(2, 0), (2, 0), (3, CHUNK_SIZE), (1, 0)]);
    }

    #[test]
    fn chunk_of_version_4_needs_a_copy_or_enough_shards() {
        let read = |output, name| chunks(&recorded(output, &[name])[0], 1).map_err(|error| error.to_string());
        let shards = read(include_bytes!("../../../testdata/moosefs4/lost-shards.txt"), "ec/f");
        for lost in [shards, read(include_bytes!("../../../testdata/moosefs4/lost-chunk.txt"), "d/f")] {
            assert!(lost.unwrap_err().contains("no valid copy"));
        }
    }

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
