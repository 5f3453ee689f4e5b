//! Tracks the cells for which this master still awaits a chunkserver's *full report*, the list of all its copies. A
//! report covers only the cells that were already awaited at its first page.

use std::collections::BTreeSet;

use mooseng_types::CellId;

/// The cells that a server's last full report did not cover.
#[derive(Debug, Default)]
pub(in crate::registry) struct Coverage {
    pub(in crate::registry) awaited: BTreeSet<CellId>,
    /// While a full report arrives: the cells that became awaited after its first page, and that it cannot cover.
    late: Option<BTreeSet<CellId>>,
}

impl Coverage {
    /// Records a page of a full report.
    pub(in crate::registry) fn page(&mut self, is_last: bool) {
        self.late.get_or_insert_default();
        if is_last {
            self.awaited = self.late.take().unwrap_or_default();
        }
    }

    /// Whether some pages of a full report have arrived, but not the last.
    pub(in crate::registry) fn is_arriving(&self) -> bool {
        self.late.is_some()
    }

    pub(in crate::registry) fn await_cell(&mut self, cell: CellId) {
        self.awaited.insert(cell);
        if let Some(late) = &mut self.late {
            late.insert(cell);
        }
    }
}
