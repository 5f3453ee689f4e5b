//! Copies fenced dirty data into `lost+found`, as a sparse file that has each piece at its original offset.
//!
//! Data is *fenced* if it may no longer be written to its own file; `CAUSE` lists the reasons.

use mooseng_types::{CellId, FileKind, FileName, InodeId};

use super::Syncer;
use crate::Result;
use crate::common::types::{Caller, NewNode};
use crate::runtime::flusher::Rescue;

const CAUSE: &str = "dirty data conflicts with another client's change or the file's flags or permissions, or its session has ended";

impl Syncer {
    /// Saves the data and logs the result. The file itself reports the loss to programs.
    pub(crate) fn save_to_lost_and_found(&self, rescue: &Rescue) {
        let inode = rescue.attr.inode;
        if self.masters.is_gateway() {
            tracing::info!(%inode, "dropped the dirty data of a failed upload");
            return;
        }
        let name = format!("inode-{}.{}", inode.raw(), self.clock.wall().raw());
        match self.write_rescued(&name, rescue) {
            Ok(()) if self.admission.is_confined() => {
                let export = self.admission.export().map_or(0, |export| export.id.raw());
                tracing::error!(%inode, "{CAUSE}; saved it outside the export, as lost+found/export-{export}/{name} in the root directory of {}", self.masters.cell().id);
            }
            Ok(()) if self.masters.cell().id == CellId::ROOT => {
                tracing::error!(%inode, "{CAUSE}; saved it as /lost+found/{name}");
            }
            Ok(()) => {
                tracing::error!(%inode, "{CAUSE}; saved it as lost+found/{name} in the root directory of {}", self.masters.cell().id)
            }
            Err(error) => {
                self.masters.op_queue().incidents.add(self.clock.monotonic());
                tracing::error!(%inode, %error, "failed to save conflicting dirty data in /lost+found; it is lost");
            }
        }
    }

    fn write_rescued(&self, name: &str, Rescue { attr, pieces }: &Rescue) -> Result<()> {
        let caller = Caller { uid: attr.uid, gid: attr.gid };
        let node = NewNode { kind: FileKind::File, mode: 0o600, rdev: 0, target: Vec::new(), caller };
        let (_, file) = self.handles.create(
            InodeId::LOST_AND_FOUND,
            &FileName::parse(name.as_bytes())?,
            &node,
            true,
            0,
        )?;
        let written =
            pieces.iter().try_for_each(|piece| self.writer.write_accepted(&file, piece.offset, &piece.data));
        let synced = written.and_then(|()| self.writer.fsync(&file));
        self.handles.release(&file);
        synced
    }
}
