//! Divides a group of small files among chunkservers. Pure.

use mooseng_protocol::limits::GROUP_BYTES_MAX;

use super::hedge::HedgePolicy;
use crate::pure::cache::inline::Content;
use crate::pure::cache::neighbours::SMALL_BYTES;
use crate::pure::chunk::Placement;
use crate::pure::file::plan::Source;

/// A file whose whole content is in each of its copies.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) content: Content,
    pub(crate) source: Source,
}

impl Member {
    /// Returns `None` unless the file is small and lies entirely in one chunk that has identical full copies and is not
    /// a patch.
    pub(crate) fn of(content: Content) -> Option<Self> {
        let (opened, chunks) = &content;
        let [chunk] = &chunks[..] else { return None };
        let is_plain =
            chunk.code.is_none() && chunk.below.is_none() && !chunk.differs && opened.inline.is_none();
        let size = opened.attr.size;
        if !is_plain || size > chunk.valid_length || size > SMALL_BYTES {
            return None;
        }
        let source = Source::of(chunk);
        Some(Self { content, source })
    }

    pub(crate) fn size(&self) -> u64 {
        let (opened, _) = &self.content;
        opened.attr.size
    }

    /// Returns the servers that are nearer than the rest, or all servers if none is.
    fn nearest(&self) -> impl Iterator<Item = &Placement> {
        self.source.servers.iter().take(if self.source.nearest == 0 {
            usize::MAX
        } else {
            self.source.nearest
        })
    }
}

/// Returns few requests that cover the files, each to a server that is among their nearest and responds.
pub(crate) fn by_server(mut members: Vec<Member>, hedging: &HedgePolicy) -> Vec<(Placement, Vec<Member>)> {
    let has = |member: &Member, at: &Placement| member.nearest().any(|source| source.server == at.server);
    let mut parts = Vec::new();
    // Each round chooses, among the first file's servers, the one that has the most files. A file without a usable
    // server is left out, and is read in the ordinary way.
    while let Some(first) = members.first() {
        let usable = first.nearest().filter(|at| !at.address.is_empty() && !hedging.avoids(at.server));
        let Some(best) =
            usable.max_by_key(|at| members.iter().filter(|member| has(member, at)).count()).cloned()
        else {
            members.remove(0);
            continue;
        };
        // `fits` adds up the sizes of that server's files, so that the request ends at the limit of a group.
        let mut bytes = 0;
        let fits = |member: &mut Member| {
            let is_there = has(member, &best);
            bytes += if is_there { member.size() } else { 0 };
            is_there && bytes <= GROUP_BYTES_MAX as u64
        };
        let part = members.extract_if(.., fits).collect();
        parts.push((best, part));
    }
    parts
}
