//! The row with all rate limits.

use bytes::Bytes;
use mooseng_types::ExportId;

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::rate_limit::{RateChange, RateLimits, Subject};

const CLIENT: u8 = 0;
const EXPORT: u8 = 1;

impl Writer {
    fn limit_subject(&mut self, subject: &Subject) {
        match subject {
            Subject::Client(name) => {
                self.u8(CLIENT);
                self.bytes(name.as_bytes());
            }
            Subject::Export(id) => {
                self.u8(EXPORT);
                self.var(id.raw().into());
            }
        }
    }

    pub(crate) fn rate_change(&mut self, change: &RateChange) {
        self.limit_subject(&change.subject);
        for rate in change.rates {
            self.option(rate, Self::var);
        }
    }
}

impl Reader<'_> {
    fn limit_subject(&mut self) -> Result<Subject, CodecError> {
        match self.u8()? {
            CLIENT => Ok(Subject::Client(self.text()?)),
            EXPORT => Ok(Subject::Export(ExportId::from_raw(self.narrow()?))),
            _ => Err(CodecError::Value("subject of a rate limit")),
        }
    }

    pub(crate) fn rate_change(&mut self) -> Result<RateChange, CodecError> {
        let subject = self.limit_subject()?;
        let rates = [self.option(Self::var)?, self.option(Self::var)?, self.option(Self::var)?];
        Ok(RateChange { subject, rates })
    }
}

pub(crate) fn encode(limits: &RateLimits) -> Bytes {
    let entries: Vec<_> = limits.iter().collect();
    let mut w = Writer::new(FORMAT, size_of_val(&entries[..]));
    w.list(&entries, |w, (subject, rates)| {
        w.limit_subject(subject);
        for rate in rates {
            w.var(*rate);
        }
    });
    w.finish().into()
}

impl RowValue for RateLimits {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let entries = r.list(|r| Ok((r.limit_subject()?, [r.var()?, r.var()?, r.var()?])))?;
        r.finish(entries.into_iter().collect())
    }
}
