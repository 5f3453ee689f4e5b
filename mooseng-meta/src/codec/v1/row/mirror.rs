//! Encoding of a cell's sources.

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::mirror::{InboundPhase, InboundRound, Omitted, Pass, Source, SourceCut, StagePosition};

/// All phases; the position is the encoding.
const PHASES: [InboundPhase; 4] =
    [InboundPhase::Staging, InboundPhase::Staged, InboundPhase::Installing, InboundPhase::Discarding];

/// Set in the flags that `gaps` writes if the counts of omitted files follow them. Bit 0 is the caller's boolean.
const HAS_OMITTED: u8 = 2;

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
        self.gaps(round.has_conflict, round.omitted);
    }

    /// Writes what a round has left out: whether it has skipped a record, and the counts of omitted files if there are
    /// any.
    fn gaps(&mut self, has_skipped: bool, omitted: Omitted) {
        self.u8(u8::from(has_skipped) | if omitted.any() { HAS_OMITTED } else { 0 });
        if omitted.any() {
            self.var(omitted.lost);
            self.var(omitted.no_space);
        }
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
        let cut = self.source_cut()?;
        let base = self.option(Self::var)?;
        let phase = *PHASES.get(usize::from(self.u8()?)).ok_or(CodecError::Value("phase"))?;
        let position = self.stage_position()?;
        let pass = *Pass::ALL.get(usize::from(self.u8()?)).ok_or(CodecError::Value("pass"))?;
        let resume = self.bytes()?;
        let (has_conflict, omitted) = self.gaps()?;
        Ok(InboundRound { cut, base, phase, position, pass, resume, has_conflict, omitted })
    }

    /// Reverses `Writer::gaps`. Refuses unknown flags, and counts that are present but all zero.
    fn gaps(&mut self) -> Result<(bool, Omitted), CodecError> {
        let flags = self.u8()?;
        let omitted = match flags & !1 {
            0 => Some(Omitted::default()),
            HAS_OMITTED => {
                Some(Omitted { lost: self.var()?, no_space: self.var()? }).filter(|omitted| omitted.any())
            }
            _ => None,
        };
        Ok((flags & 1 == 1, omitted.ok_or(CodecError::Value("omitted files"))?))
    }
}

impl Source {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 128);
        w.option(self.installed, Writer::source_cut);
        w.option(self.round.as_ref(), Writer::inbound_round);
        w.gaps(self.has_skipped, self.omitted);
        w.finish()
    }
}

impl RowValue for Source {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let installed = r.option(Reader::source_cut)?;
        let round = r.option(Reader::inbound_round)?;
        let (has_skipped, omitted) = r.gaps()?;
        r.finish(Self { installed, round, has_skipped, omitted })
    }
}
