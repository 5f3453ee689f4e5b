//! Loads the cell map, and returns it.

use mooseng_types::CellId;

use super::{FormatError, MetaState, stored};
use crate::cells::{Cell, CellMap, CellState, Junction};
use crate::codec::v1::row::{Number, RowValue};
use crate::key;
use crate::overlay::Overlay;
use crate::role::RoleState;
use crate::tables::Cells;

pub(super) fn all<T: RowValue>(rows: &Overlay, prefix: &[u8]) -> Result<Vec<T>, FormatError> {
    let decode = |key: &[u8], value: &[u8]| {
        T::decode(value)
            .map_err(|source| FormatError::Damaged { key: key.escape_ascii().to_string(), source })
    };
    rows.collect(prefix, &[], usize::MAX, decode).into_iter().collect()
}

pub(super) fn load_map(rows: &Overlay) -> Result<CellMap, FormatError> {
    let Some(mut map) = stored::<CellMap>(rows, key::CELL_MAP)? else { return Ok(CellMap::default()) };
    map.cells = all::<Cell>(rows, key::CELLS)?.into_iter().map(|cell| (cell.id, cell)).collect();
    map.junctions =
        all::<Junction>(rows, key::JUNCTIONS)?.into_iter().map(|junction| (junction.id, junction)).collect();
    let removed = all::<Number>(rows, key::REMOVED_CELLS)?.into_iter();
    map.removed = removed.filter_map(|Number(id)| id.try_into().ok()).map(CellId::from_raw).collect();
    Ok(map)
}

impl MetaState {
    /// Returns the cell map. Only the root cell has one.
    #[must_use]
    pub fn cell_map(&self) -> &CellMap {
        &self.tables.cell_map
    }

    /// Returns this cell's role.
    #[must_use]
    pub fn role(&self) -> RoleState {
        self.tables.role
    }

    /// Returns the other members if this cell belongs to a shared directory.
    #[must_use]
    pub fn members(&self) -> Option<&crate::members::Members> {
        self.tables.members.as_ref()
    }
}

impl Cells<'_> {
    /// Returns this cell's slot and seal.
    #[must_use]
    pub fn cell_state(self) -> CellState {
        self.tables.cell_state
    }
}
