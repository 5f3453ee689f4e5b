//! Commands on the cluster's regions.

use mooseng_types::{FsError, RegionLayout, RegionState};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::op::region;
use crate::reply::Reply;
use crate::tables::Tables;

/// A change to the regions. One that names an outdated generation is refused as stale.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegionCommand {
    /// Replaces the layout. If the regions that store chunks change, existing data must be checked again.
    Configure {
        /// The generation on which the change was decided.
        generation: u64,
        /// The new layout.
        layout: RegionLayout,
    },
    /// Changes the state. A degraded cluster can only begin to recover.
    SetState {
        /// The generation on which the change was decided.
        generation: u64,
        /// The new state.
        state: RegionState,
    },
    /// Records the region of a master.
    PlaceMaster {
        /// The master's configured number.
        number: u64,
        /// Its region; empty to remove the record.
        region: String,
    },
}

impl RegionCommand {
    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        match self {
            Self::Configure { generation, layout } => region::configure(tables, *generation, layout),
            Self::SetState { generation, state } => region::set_state(tables, *generation, state),
            Self::PlaceMaster { number, region } => region::place_master(tables, *number, region),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Configure { generation, layout } => {
                w.u8(tag::CONFIGURE_REGIONS);
                w.var(*generation);
                w.region_layout(layout);
            }
            Self::SetState { generation, state } => {
                w.u8(tag::SET_REGION_STATE);
                w.var(*generation);
                w.region_state(state);
            }
            Self::PlaceMaster { number, region } => {
                w.u8(tag::PLACE_MASTER);
                w.var(*number);
                w.bytes(region.as_bytes());
            }
        }
    }

    /// Decodes the command with this tag; `None` if it belongs to another family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        Ok(Some(match tag {
            tag::CONFIGURE_REGIONS => Self::Configure { generation: r.var()?, layout: r.region_layout()? },
            tag::SET_REGION_STATE => Self::SetState { generation: r.var()?, state: r.region_state()? },
            tag::PLACE_MASTER => Self::PlaceMaster { number: r.var()?, region: r.text()? },
            _ => return Ok(None),
        }))
    }
}
