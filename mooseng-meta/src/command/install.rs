//! Commands by which a mirror stages and installs the rounds of a source cell.

use mooseng_types::{CellId, FormatVersion, FsError, TimeNs};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::mirror::{SourceCut, StagePosition};
use crate::op::install;
use crate::reply::Reply;
use crate::snapshot::Record;
use crate::tables::Tables;

/// Maximum rows that one `Publish`, `Install`, `Discard` or `Forget` handles, apart from those of its last object.
pub const INSTALL_ROWS_MAX: usize = 4096;

/// One step in the replication from a source cell.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InstallCommand {
    /// The source cell.
    pub source: CellId,
    /// The step.
    pub step: InstallStep,
}

/// A step of an [`InstallCommand`]. A step that does not continue the logged round gives `Stale`, and one that would
/// change a cell whose role accepts no rounds gives `NotPermitted`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum InstallStep {
    /// Starts a round; `Exists` if one is in progress.
    Begin {
        /// The snapshot that the round ships.
        cut: SourceCut,
        /// The installed snapshot, of the same epoch, from which the records are a difference; `None` in a full round.
        base: Option<u64>,
    },
    /// Stores a page of records; `Invalid` if they are out of order or contradict an object's type.
    Stage {
        /// The round's snapshot.
        snapshot: u64,
        /// The number of records that are already staged.
        records_before: u64,
        /// The page.
        records: Vec<Record>,
        /// The position after the page.
        position: StagePosition,
        /// Whether this is the last page.
        is_last: bool,
    },
    /// Checks a staged round and makes it the recovery point. A large round needs several of these commands. Gives
    /// `WouldBlock` while an extent has no ready chunk, `InUse` while another source's round is being installed, and
    /// `Invalid` if a name refers to an unknown object: only a full round can follow then.
    Publish {
        /// The round's snapshot.
        snapshot: u64,
    },
    /// Installs a part of the published round, and then deletes its staged rows. It is repeated until the round ends.
    Install,
    /// Deletes a part of the staged rows, and is repeated until the round ends. The staged chunks are kept for the next
    /// round. Gives `InUse` for a round that is being installed.
    Discard,
    /// Like `Discard`, but also deletes the staged chunks. It is repeated until the source is unknown.
    Forget,
    /// Declares which snapshot of the source this cell holds; `Exists` if a round is in progress.
    SetInstalled {
        /// The snapshot; with `None` the next round is a full one.
        cut: Option<SourceCut>,
    },
}

impl InstallCommand {
    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        if tables.format_version < FormatVersion::CELLS {
            return Err(FsError::NotSupported);
        }
        let source = self.source;
        match &self.step {
            InstallStep::Begin { cut, base } => install::begin(tables, source, *cut, *base),
            InstallStep::Stage { snapshot, records_before, records, position, is_last } => {
                install::stage(tables, source, *snapshot, *records_before, records, position, *is_last)
            }
            InstallStep::Publish { snapshot } => {
                install::publish(tables, source, *snapshot, INSTALL_ROWS_MAX)
            }
            InstallStep::Install => install::install(tables, stamp, source, INSTALL_ROWS_MAX),
            InstallStep::Discard => install::discard(tables, source, INSTALL_ROWS_MAX),
            InstallStep::Forget => install::forget(tables, source, INSTALL_ROWS_MAX),
            InstallStep::SetInstalled { cut } => install::set_installed(tables, source, *cut),
        }
        .map(|()| Reply::Done)
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        match &self.step {
            InstallStep::Stage { records, .. } => Record::encode_all(records).len(),
            _ => 0,
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(match self.step {
            InstallStep::Begin { .. } => tag::BEGIN_ROUND,
            InstallStep::Stage { .. } => tag::STAGE_RECORDS,
            InstallStep::Publish { .. } => tag::PUBLISH_ROUND,
            InstallStep::Install => tag::INSTALL_ROUND,
            InstallStep::Discard => tag::DISCARD_ROUND,
            InstallStep::Forget => tag::FORGET_SOURCE,
            InstallStep::SetInstalled { .. } => tag::SET_INSTALLED,
        });
        w.cell(self.source);
        match &self.step {
            InstallStep::Begin { cut, base } => {
                w.source_cut(*cut);
                w.option(*base, Writer::var);
            }
            InstallStep::Stage { snapshot, records_before, records, position, is_last } => {
                w.var(*snapshot);
                w.var(*records_before);
                w.each(records, Writer::record);
                w.stage_position(position);
                w.u8((*is_last).into());
            }
            InstallStep::Publish { snapshot } => w.var(*snapshot),
            InstallStep::SetInstalled { cut } => w.option(*cut, Writer::source_cut),
            InstallStep::Install | InstallStep::Discard | InstallStep::Forget => {}
        }
    }

    /// Decodes the command with this tag, which is one of this family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        let source = r.cell()?;
        let step = match tag {
            tag::BEGIN_ROUND => InstallStep::Begin { cut: r.source_cut()?, base: r.option(Reader::var)? },
            tag::STAGE_RECORDS => InstallStep::Stage {
                snapshot: r.var()?,
                records_before: r.var()?,
                records: r.list(Reader::record)?,
                position: r.stage_position()?,
                is_last: r.bool()?,
            },
            tag::PUBLISH_ROUND => InstallStep::Publish { snapshot: r.var()? },
            tag::INSTALL_ROUND => InstallStep::Install,
            tag::DISCARD_ROUND => InstallStep::Discard,
            tag::FORGET_SOURCE => InstallStep::Forget,
            _ => InstallStep::SetInstalled { cut: r.option(Reader::source_cut)? },
        };
        Ok(Self { source, step })
    }
}
