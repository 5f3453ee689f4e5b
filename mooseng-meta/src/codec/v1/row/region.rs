//! Encoding of the regions and of the replicated clock.

use std::time::Duration;

use mooseng_types::{LossPolicy, Region, RegionLayout, RegionState};

use super::RowValue;
use crate::clock::LogClock;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::regions::Regions;

impl Writer {
    pub(crate) fn region_layout(&mut self, layout: &RegionLayout) {
        self.each(&layout.regions, |w, region| {
            w.bytes(region.name.as_bytes());
            w.u8(region.holds_data.into());
        });
        self.option(layout.preferred.as_ref(), |w, name| w.bytes(name.as_bytes()));
        self.var(u64::try_from(layout.rtt_max.as_millis()).unwrap_or(u64::MAX));
        self.u8(u8::from(layout.on_region_loss == LossPolicy::Wait));
    }

    pub(crate) fn region_state(&mut self, state: &RegionState) {
        match state {
            RegionState::Protected => self.u8(0),
            RegionState::Degraded { region, by_operator } => {
                self.u8(1);
                self.bytes(region.as_bytes());
                self.u8((*by_operator).into());
            }
            RegionState::Recovering => self.u8(2),
        }
    }
}

impl Reader<'_> {
    pub(crate) fn region_layout(&mut self) -> Result<RegionLayout, CodecError> {
        Ok(RegionLayout {
            regions: self.list(|r| Ok(Region { name: r.text()?, holds_data: r.bool()? }))?,
            preferred: self.option(Reader::text)?,
            rtt_max: Duration::from_millis(self.var()?),
            on_region_loss: if self.bool()? { LossPolicy::Wait } else { LossPolicy::Auto },
        })
    }

    pub(crate) fn region_state(&mut self) -> Result<RegionState, CodecError> {
        match self.u8()? {
            0 => Ok(RegionState::Protected),
            1 => Ok(RegionState::Degraded { region: self.text()?, by_operator: self.bool()? }),
            2 => Ok(RegionState::Recovering),
            _ => Err(CodecError::Value("region state")),
        }
    }
}

impl Regions {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 128);
        w.region_layout(&self.layout);
        w.region_state(&self.state);
        w.var(self.generation);
        w.var(self.masters.len() as u64);
        for (number, region) in &self.masters {
            w.var(*number);
            w.bytes(region.as_bytes());
        }
        w.finish()
    }
}

impl RowValue for Regions {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let layout = r.region_layout()?;
        let state = r.region_state()?;
        let generation = r.var()?;
        layout.check().map_err(|_| CodecError::Value("regions"))?;
        let masters = r.list(|r| Ok((r.var()?, r.text()?)))?;
        // Only the canonical encoding is accepted.
        if !masters.is_sorted_by(|(one, _), (next, _)| one < next) {
            return Err(CodecError::Value("order of masters"));
        }
        r.finish(Self { layout, state, generation, masters: masters.into_iter().collect() })
    }
}

impl LogClock {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 22);
        w.var(self.era.into());
        w.time(self.last);
        w.i64(self.offset_ns);
        w.finish()
    }
}

impl RowValue for LogClock {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self { era: r.narrow()?, last: r.time()?, offset_ns: r.i64()? };
        r.finish(row)
    }
}
