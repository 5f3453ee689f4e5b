//! Converts the released types that carry attributes. Their type parameter defaults to the released `Attr`.

use mooseng_types::Attributes;

use crate::pure::cache::{AttrReply, CachedAttr, LookupResult, PostOpAttrs};
use crate::pure::chunk::{Granted, Opened};
use crate::pure::file::{Event, SmallOutcome};

impl AttrReply {
    pub(super) fn convert(&self) -> AttrReply<Attributes> {
        AttrReply { attr: self.attr.into(), leased: self.leased, delegated: self.delegated }
    }
}

impl PostOpAttrs {
    pub(super) fn convert(&self) -> PostOpAttrs<Attributes> {
        let attrs = self.attrs.iter().copied().map(Into::into).collect();
        PostOpAttrs { attrs, others: self.others.clone(), delegated: self.delegated }
    }
}

impl<A: Copy> CachedAttr<A> {
    pub(super) fn convert<B: From<A>>(&self) -> CachedAttr<B> {
        CachedAttr { attr: self.attr.into(), asked: self.asked, left: self.left }
    }
}

impl LookupResult<Attributes> {
    pub(super) fn convert(self) -> LookupResult {
        match self {
            Self::Found(known) => LookupResult::Found(known.convert()),
            Self::Absent => LookupResult::Absent,
            Self::Unknown => LookupResult::Unknown,
        }
    }
}

impl<A> Opened<A> {
    pub(crate) fn convert<B: From<A>>(self) -> Opened<B> {
        Opened { attr: self.attr.into(), inline: self.inline }
    }
}

impl<A> Granted<A> {
    pub(crate) fn convert<B: From<A>>(self) -> Granted<B> {
        let Self { grant, valid_length, inline, fresh, attr, below } = self;
        Granted { grant, valid_length, inline, fresh, attr: attr.map(Into::into), below }
    }
}

impl SmallOutcome {
    pub(super) fn convert(self) -> SmallOutcome<Attributes> {
        match self {
            Self::Saved(attr) => SmallOutcome::Saved(attr.into()),
            Self::Failed(error) => SmallOutcome::Failed(error),
            Self::Withdrawn => SmallOutcome::Withdrawn,
        }
    }
}

impl Event {
    pub(super) fn convert(self) -> Event<Attributes> {
        match self {
            Self::Granted(key, result) => Event::Granted(key, result.map(Granted::convert)),
            Self::Prepared(key, grant, result) => Event::Prepared(key, grant, result),
            Self::Wrote(job, result) => Event::Wrote(job, result),
            Self::Synced(job, result) => Event::Synced(job, result),
            Self::WroteInline(job, result) => Event::WroteInline(job, result.map(Into::into)),
            Self::Committed(job, result) => Event::Committed(job, result.map(Into::into)),
            Self::Released(job, result) => Event::Released(job, result),
            Self::Located(job, result) => {
                Event::Located(job, result.map(|(opened, chunks)| (opened.convert(), chunks)))
            }
            Self::SizeSet(result) => Event::SizeSet(result.map(Into::into)),
        }
    }
}
