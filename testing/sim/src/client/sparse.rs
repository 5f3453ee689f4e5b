//! Punches holes in a shared file through the production file core, and checks that no hole hides data.

use std::ops::Range;

use mooseng_client::file::{DataMap, EventTime, PauseWrites, Punch, Syscall};
use mooseng_client::messages;
use mooseng_client::rpc::Kind;
use mooseng_protocol::{convert, pb};
use mooseng_types::InodeId;

use super::Client;
use super::process::{Process, Result};
use super::shared_data::{SharedHandle, cells_of};
use crate::oracle::CELL;

impl Process {
    async fn data_map(&self, inode: InodeId) -> Result<DataMap> {
        let request = |session| pb::MapDataRequest { session, inode: inode.raw(), offset: 0 };
        Ok(messages::sparse::data_map(self.query("map data", request).await?, 0)?)
    }

    pub(super) async fn punch(&self, inode: InodeId, hole: Range<u64>) -> Result<()> {
        let now = self.port.now();
        self.run(inode, self.with(inode, |file| PauseWrites::new(file, now))).await?;
        self.oracle.borrow_mut().truncated.insert(inode);
        let (offset, length, requested_at) = (hole.start, hole.end - hole.start, self.stamp());
        let request = |meta| pb::FallocateRequest {
            meta: Some(meta),
            inode: inode.raw(),
            offset,
            length,
            keep_size: true,
            punch: true,
        };
        let reply = self.change(Kind::Change, "fallocate", request).await;
        let result = reply.and_then(|reply| Ok(convert::attr(reply.attr)?));
        let at = EventTime::new(self.port.now(), requested_at, self.stamp());
        self.with(inode, |file| file.fallocated(result, hole.clone(), at))?;
        let ranges = self.data_map(inode).await?.chunk_data_in(hole).collect();
        self.run(inode, Punch::new(ranges, self.wall())).await
    }
}

impl Client {
    /// Punches adjacent cells.
    pub(super) async fn punch_shared(
        &mut self,
        which: usize,
        handle: &mut SharedHandle,
        cells: Range<usize>,
    ) {
        self.pages[which] = None;
        let (process, now) = (&self.call.process, self.call.port.now());
        let offset = process.offset_of(cells.start);
        let hole = offset..offset + (cells.len() * CELL) as u64;
        let number = self.oracle.borrow_mut().shared_files.begin_punch(which, self.incarnation, cells, now);
        let outcome = process.punch(handle.inode, hole).await;
        let reported =
            process.with(handle.inode, |file| file.report_error(&mut handle.errors, Syscall::Write));
        if outcome.and(reported).is_ok() {
            self.oracle.borrow_mut().shared_files.end_truncation(which, number, self.call.port.now());
        }
    }

    /// Checks that the masters' map lists each cell that is not zeros. No client may be writing.
    pub(super) async fn check_holes(&mut self, handle: &SharedHandle) {
        let process = &self.call.process;
        let cells = cells_of(process, handle.inode, self.call.port.now()).await;
        let (Some((cells, _)), Ok(map)) = (cells, process.data_map(handle.inode).await) else {
            return self.report_violation("holes_are_zeros: the shared file is unreadable".into());
        };
        let is_hole = |offset| map.data_in(offset..offset + 1).next().is_none();
        if let Some(cell) =
            (0..cells.len()).find(|cell| cells[*cell] != [0] && is_hole(process.offset_of(*cell)))
        {
            self.report_violation(format!(
                "holes_are_zeros: cell {cell} has data, but is in a hole of {map:?}"
            ));
        }
    }
}
