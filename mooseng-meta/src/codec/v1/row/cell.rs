//! Encoding of the cell map and of a cell's own state.

use std::time::Duration;

use mooseng_types::CellId;

use super::RowValue;
use crate::cells::{
    Cell, CellMap, CellPhase, CellState, Junction, JunctionKind, MirrorSettings, PathComponent,
};
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};

impl Writer {
    pub(crate) fn mirror_settings(&mut self, settings: MirrorSettings) {
        self.var(settings.bandwidth_limit);
        self.var(settings.interval_ms());
    }

    pub(crate) fn cell(&mut self, cell: CellId) {
        self.var(cell.raw().into());
    }
}

impl Reader<'_> {
    pub(crate) fn mirror_settings(&mut self) -> Result<MirrorSettings, CodecError> {
        Ok(MirrorSettings { bandwidth_limit: self.var()?, interval: Duration::from_millis(self.var()?) })
    }

    pub(crate) fn cell(&mut self) -> Result<CellId, CodecError> {
        self.narrow().map(CellId::from_raw)
    }
}

impl CellMap {
    /// Encodes the counters. Each cell, junction and removed id has its own row.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 16);
        w.var(self.version);
        w.var(self.last_id.into());
        w.finish()
    }
}

impl RowValue for CellMap {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self { version: r.var()?, last_id: r.narrow()?, ..Self::default() };
        r.finish(row)
    }
}

impl Junction {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 64);
        w.cell(self.id);
        w.each(&self.components, |w, component| {
            w.name(&component.name);
            w.inode(component.inode);
        });
        w.u8(u8::from(self.kind == JunctionKind::Shared));
        w.option(self.primary, Writer::cell);
        w.var(self.generation);
        w.var(self.next_slot.into());
        w.finish()
    }
}

impl RowValue for Junction {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let id = r.cell()?;
        let components = r.list(|r| Ok(PathComponent { name: r.name()?, inode: r.inode()? }))?;
        let row = Self {
            id,
            inode: components.last().ok_or(CodecError::Value("path"))?.inode,
            components,
            kind: if r.bool()? { JunctionKind::Shared } else { JunctionKind::Local },
            primary: r.option(Reader::cell)?,
            generation: r.var()?,
            next_slot: r.narrow()?,
        };
        r.finish(row)
    }
}

impl Cell {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 32);
        w.cell(self.id);
        w.cell(self.junction);
        w.u8(self.slot);
        w.bytes(self.region.as_bytes());
        w.list(&self.voters, Writer::var);
        match self.phase {
            CellPhase::Active => w.u8(0),
            CellPhase::Creating => w.u8(1),
            CellPhase::Removing { attempt } => {
                w.u8(2);
                w.var(attempt);
            }
        }
        w.mirror_settings(self.settings);
        w.finish()
    }
}

impl RowValue for Cell {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self {
            id: r.cell()?,
            junction: r.cell()?,
            slot: r.u8()?,
            region: r.text()?,
            voters: r.list(Reader::var)?,
            phase: match r.u8()? {
                0 => CellPhase::Active,
                1 => CellPhase::Creating,
                2 => CellPhase::Removing { attempt: r.var()? },
                _ => return Err(CodecError::Value("phase")),
            },
            settings: r.mirror_settings()?,
        };
        r.finish(row)
    }
}

impl CellState {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 16);
        w.option(self.slot, Writer::u8);
        w.u8(self.is_sealed.into());
        w.var(self.answered_attempt);
        w.finish()
    }
}

impl RowValue for CellState {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self { slot: r.option(Reader::u8)?, is_sealed: r.bool()?, answered_attempt: r.var()? };
        r.finish(row)
    }
}
