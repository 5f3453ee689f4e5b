//! The rows of quotas.

use bytes::Bytes;
use mooseng_types::quota::{Account, Amount, ByteCount};

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::quota::{Alarm, Credit, Quota};

/// The format of a quota that counts allocated bytes.
const ALLOCATED: u8 = 2;

impl Writer {
    pub(crate) fn account(&mut self, account: Account) {
        let (kind, id) = account.raw();
        self.u8(kind);
        self.var(id);
    }

    pub(crate) fn amount(&mut self, amount: Amount) {
        self.var(amount.inodes);
        self.var(amount.bytes);
    }
}

impl Reader<'_> {
    pub(crate) fn account(&mut self) -> Result<Account, CodecError> {
        Account::from_raw(self.u8()?, self.var()?).ok_or(CodecError::Value("account"))
    }

    pub(crate) fn amount(&mut self) -> Result<Amount, CodecError> {
        Ok(Amount { inodes: self.var()?, bytes: self.var()? })
    }
}

impl Quota {
    pub(crate) fn encode(&self) -> Bytes {
        let mut w = Writer::new(self.counts.choose(FORMAT, ALLOCATED), 48 + self.path.len());
        w.amount(self.soft);
        w.amount(self.hard);
        w.var(self.grace_s.into());
        w.bytes(&self.path);
        w.finish().into()
    }
}

impl RowValue for Quota {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let (format, mut r) = Reader::new(bytes)?;
        let counts = match format {
            FORMAT => ByteCount::Length,
            ALLOCATED => ByteCount::Allocated,
            other => return Err(CodecError::Format(other)),
        };
        let quota =
            Self { soft: r.amount()?, hard: r.amount()?, grace_s: r.narrow()?, path: r.bytes()?, counts };
        r.finish(quota)
    }
}

impl Alarm {
    pub(crate) fn encode(self) -> Bytes {
        let mut w = Writer::new(FORMAT, 20);
        for since in self.over_since {
            w.option(since, Writer::time);
        }
        w.finish().into()
    }
}

impl RowValue for Alarm {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let over_since = [r.option(Reader::time)?, r.option(Reader::time)?];
        r.finish(Self { over_since })
    }
}

impl Credit {
    pub(crate) fn encode(self) -> Bytes {
        let mut w = Writer::new(FORMAT, 24);
        for amount in [self.left, self.last_grant, self.overdraft] {
            w.amount(amount);
        }
        w.finish().into()
    }
}

impl RowValue for Credit {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let credit = Self { left: r.amount()?, last_grant: r.amount()?, overdraft: r.amount()? };
        r.finish(credit)
    }
}
