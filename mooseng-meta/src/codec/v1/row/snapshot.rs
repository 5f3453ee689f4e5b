//! Encoding of the snapshots' row and of before-images.

use bytes::Bytes;

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::snapshot::{Image, Snapshot, SnapshotId, SnapshotPhase, Snapshots, Subscriber};

/// All phases; the position is the encoding.
const PHASES: [SnapshotPhase; 3] = [SnapshotPhase::Open, SnapshotPhase::Base, SnapshotPhase::Released];

impl Snapshots {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 96);
        w.var(self.last);
        w.var(self.key_limit);
        w.var(self.snapshots.len() as u64);
        for (&id, snapshot) in &self.snapshots {
            w.snapshot(id);
            w.time(snapshot.cut_at);
            w.u8(snapshot.phase as u8);
            w.var(snapshot.changes);
            w.bytes(&snapshot.merge_from);
        }
        w.var(self.subscribers.len() as u64);
        for (&cell, subscriber) in &self.subscribers {
            w.cell(cell);
            w.option(subscriber.base, Writer::snapshot);
            w.option(subscriber.open, Writer::snapshot);
            w.option(subscriber.acknowledged, |w, (id, cut_at)| {
                w.snapshot(id);
                w.time(cut_at);
            });
            w.var(subscriber.allowance);
        }
        w.finish()
    }
}

fn snapshot(r: &mut Reader<'_>) -> Result<(SnapshotId, Snapshot), CodecError> {
    let id = r.snapshot()?;
    let cut_at = r.time()?;
    let phase = *PHASES.get(usize::from(r.u8()?)).ok_or(CodecError::Value("phase"))?;
    Ok((id, Snapshot { cut_at, phase, changes: r.var()?, merge_from: r.slice()?.to_vec() }))
}

fn subscriber(r: &mut Reader<'_>) -> Result<Subscriber, CodecError> {
    Ok(Subscriber {
        base: r.option(Reader::snapshot)?,
        open: r.option(Reader::snapshot)?,
        acknowledged: r.option(|r| Ok((r.snapshot()?, r.time()?)))?,
        allowance: r.var()?,
    })
}

impl RowValue for Snapshots {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self {
            last: r.var()?,
            key_limit: r.var()?,
            snapshots: r.list(snapshot)?.into_iter().collect(),
            subscribers: r.list(|r| Ok((r.cell()?, subscriber(r)?)))?.into_iter().collect(),
        };
        r.finish(row)
    }
}

impl Image {
    pub(crate) fn encode(&self) -> Bytes {
        match self {
            Self::Absent => Bytes::from_static(&[FORMAT, 0]),
            Self::KeyOnly => Bytes::from_static(&[FORMAT, 1]),
            Self::Value(value) => [&[FORMAT, 2], &value[..]].concat().into(),
        }
    }
}

impl RowValue for Image {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        match bytes {
            [FORMAT, 0] => Ok(Self::Absent),
            [FORMAT, 1] => Ok(Self::KeyOnly),
            [FORMAT, 2, value @ ..] => Ok(Self::Value(Bytes::copy_from_slice(value))),
            _ => Err(CodecError::Value("before-image")),
        }
    }
}
