//! Commands that allocate, commit, use and drop staged chunks.
//!
//! A *staged chunk* receives the data that a round from another cell brings for one *position*, a chunk index of a
//! file. It belongs to no file until the round is installed.

use mooseng_types::{CellId, ChunkId, ClassId, FormatVersion, FsError, ServerId};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::mirror::OmitCause;
use crate::op::{install, stage};
use crate::reply::Reply;
use crate::staged_chunks::{ChangedBlocks, Position, WantedExtent};
use crate::tables::Tables;

/// The maximum number of steps in one command.
pub const STAGE_STEPS_MAX: usize = 256;

/// Changes the chunks that are staged for one source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StageCommand {
    /// The cell that supplies the data. Replacements for lost chunks are staged under the cell's own id.
    pub source: CellId,
    /// The steps. One that no longer applies is skipped.
    pub steps: Vec<StageStep>,
}

/// A change of one staged chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StageStep {
    /// Allocates an uncommitted chunk on these servers. It replaces the one that is staged for the position.
    Allocate(WantedExtent, Vec<ServerId>),
    /// Commits the chunk, which these of its servers have stored.
    Commit(Position, ChunkId, Vec<ServerId>),
    /// Deletes the chunk.
    Drop(Position, ChunkId),
    /// Puts the committed chunk in the place of the file's lost one, if that still has the same content.
    Replace(Position),
    /// Lets the round go on without this extent's file.
    Omit(Position, OmitCause),
    /// Like `Allocate`, for a patch that holds only these changes. It is skipped if a whole chunk is better.
    AllocatePatch(WantedExtent, Vec<ServerId>, ChangedBlocks),
    /// Stages the chunk that this extent will replace, if that has the same content.
    Share(WantedExtent),
}

/// Step tags. A tag is never reused.
mod step {
    pub(super) const ALLOCATE: u8 = 0;
    pub(super) const COMMIT: u8 = 1;
    pub(super) const DROP: u8 = 2;
    pub(super) const REPLACE: u8 = 3;
    pub(super) const OMIT_LOST: u8 = 4;
    pub(super) const OMIT_NO_SPACE: u8 = 5;
    pub(super) const ALLOCATE_PATCH: u8 = 6;
    pub(super) const SHARE: u8 = 7;
}

fn write_content(w: &mut Writer, wanted: &WantedExtent) {
    w.content_tag(wanted.tag);
    w.var(wanted.valid_length.into());
    w.var(wanted.class.raw().into());
}

impl StageCommand {
    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        if self.steps.len() > STAGE_STEPS_MAX || tables.cell == CellId::ROOT {
            return Err(FsError::Invalid);
        }
        for step in &self.steps {
            match step {
                StageStep::Allocate(wanted, servers) => {
                    _ = stage::allocate(tables, self.source, wanted, servers)
                }
                StageStep::AllocatePatch(wanted, servers, changes) => {
                    _ = stage::allocate_patch(tables, self.source, wanted, servers, changes);
                }
                StageStep::Share(wanted) => stage::share(tables, self.source, wanted),
                StageStep::Commit(at, chunk, servers) => {
                    stage::commit(tables, self.source, *at, *chunk, servers)
                }
                StageStep::Drop(at, chunk) => stage::drop_chunk(tables, self.source, *at, *chunk),
                // The steps below this arm are skipped at an earlier format version.
                _ if tables.format_version < FormatVersion::RESILIENCE => {}
                StageStep::Replace(at) => stage::replace(tables, self.source, *at),
                StageStep::Omit(at, cause) => install::omit(tables, self.source, *at, *cause),
            }
        }
        Ok(Reply::Done)
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(tag::STAGE_CHUNKS);
        w.var(self.source.raw().into());
        w.each(&self.steps, |w, step| {
            let (kind, (inode, index)) = match step {
                StageStep::Allocate(wanted, _) => (step::ALLOCATE, wanted.position()),
                StageStep::AllocatePatch(wanted, ..) => (step::ALLOCATE_PATCH, wanted.position()),
                StageStep::Share(wanted) => (step::SHARE, wanted.position()),
                StageStep::Commit(at, ..) => (step::COMMIT, *at),
                StageStep::Drop(at, _) => (step::DROP, *at),
                StageStep::Replace(at) => (step::REPLACE, *at),
                StageStep::Omit(at, OmitCause::Lost) => (step::OMIT_LOST, *at),
                StageStep::Omit(at, OmitCause::NoSpace) => (step::OMIT_NO_SPACE, *at),
            };
            w.u8(kind);
            w.inode(inode);
            w.index(index);
            match step {
                StageStep::Allocate(wanted, servers) | StageStep::AllocatePatch(wanted, servers, _) => {
                    write_content(w, wanted);
                    w.list(servers, Writer::server);
                }
                StageStep::Share(wanted) => write_content(w, wanted),
                StageStep::Commit(_, chunk, servers) => {
                    w.chunk(*chunk);
                    w.list(servers, Writer::server);
                }
                StageStep::Drop(_, chunk) => w.chunk(*chunk),
                StageStep::Replace(_) | StageStep::Omit(..) => {}
            }
            if let StageStep::AllocatePatch(.., ChangedBlocks { base: (chunk, version, length), ranges }) =
                step
            {
                w.chunk(*chunk);
                w.version(*version);
                w.var((*length).into());
                w.ranges(ranges);
            }
        });
    }

    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        let source = CellId::from_raw(r.narrow()?);
        let steps = r.list(|r| {
            let kind = r.u8()?;
            let inode = r.inode()?;
            let index = r.index()?;
            let wanted = |r: &mut Reader<'_>| -> Result<WantedExtent, CodecError> {
                let tag = r.content_tag()?;
                let valid_length = r.narrow()?;
                let class = ClassId::from_raw(r.narrow()?);
                Ok(WantedExtent { inode, index, tag, valid_length, class })
            };
            Ok(match kind {
                step::ALLOCATE => StageStep::Allocate(wanted(r)?, r.list(Reader::server)?),
                step::ALLOCATE_PATCH => StageStep::AllocatePatch(
                    wanted(r)?,
                    r.list(Reader::server)?,
                    ChangedBlocks { base: (r.chunk()?, r.version()?, r.narrow()?), ranges: r.ranges()? },
                ),
                step::SHARE => StageStep::Share(wanted(r)?),
                step::COMMIT => StageStep::Commit((inode, index), r.chunk()?, r.list(Reader::server)?),
                step::DROP => StageStep::Drop((inode, index), r.chunk()?),
                step::REPLACE => StageStep::Replace((inode, index)),
                step::OMIT_LOST => StageStep::Omit((inode, index), OmitCause::Lost),
                step::OMIT_NO_SPACE => StageStep::Omit((inode, index), OmitCause::NoSpace),
                _ => return Err(CodecError::Value("stage step")),
            })
        })?;
        Ok(Self { source, steps })
    }
}
