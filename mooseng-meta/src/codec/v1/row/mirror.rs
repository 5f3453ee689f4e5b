//! Encoding of a cell's sources.

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::mirror::{InboundPhase, InboundRound, Pass, Source, SourceCut, StagePosition};

/// All phases; the position is the encoding.
const PHASES: [InboundPhase; 4] =
    [InboundPhase::Staging, InboundPhase::Staged, InboundPhase::Installing, InboundPhase::Discarding];

impl Writer {
    pub(crate) fn source_cut(&mut self, cut: SourceCut) {
        self.var(cut.epoch);
        self.var(cut.snapshot);
        self.time(cut.time);
    }

    pub(crate) fn stage_position(&mut self, position: &StagePosition) {
        self.bytes(&position.cursor);
        self.var(position.records);
        self.var(position.hash);
    }

    fn inbound_round(&mut self, round: &InboundRound) {
        self.source_cut(round.cut);
        self.option(round.base, Self::var);
        self.u8(round.phase as u8);
        self.stage_position(&round.position);
        self.u8(round.pass as u8);
        self.bytes(&round.resume);
        self.u8(round.has_conflict.into());
    }
}

impl Reader<'_> {
    pub(crate) fn source_cut(&mut self) -> Result<SourceCut, CodecError> {
        Ok(SourceCut { epoch: self.var()?, snapshot: self.var()?, time: self.time()? })
    }

    pub(crate) fn stage_position(&mut self) -> Result<StagePosition, CodecError> {
        Ok(StagePosition { cursor: self.bytes()?, records: self.var()?, hash: self.var()? })
    }

    fn inbound_round(&mut self) -> Result<InboundRound, CodecError> {
        Ok(InboundRound {
            cut: self.source_cut()?,
            base: self.option(Self::var)?,
            phase: *PHASES.get(usize::from(self.u8()?)).ok_or(CodecError::Value("phase"))?,
            position: self.stage_position()?,
            pass: *Pass::ALL.get(usize::from(self.u8()?)).ok_or(CodecError::Value("pass"))?,
            resume: self.bytes()?,
            has_conflict: self.bool()?,
        })
    }
}

impl Source {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 128);
        w.option(self.installed, Writer::source_cut);
        w.option(self.round.as_ref(), Writer::inbound_round);
        w.u8(self.has_skipped.into());
        w.finish()
    }
}

impl RowValue for Source {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self {
            installed: r.option(Reader::source_cut)?,
            round: r.option(Reader::inbound_round)?,
            has_skipped: r.bool()?,
        };
        r.finish(row)
    }
}
