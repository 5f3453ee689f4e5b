//! Rows that describe a store as a whole. Code that copies rows without interpreting them uses these to identify the
//! store.

use bytes::Bytes;
use mooseng_types::FormatVersion;

use crate::codec::CodecError;
use crate::codec::v1;
use crate::codec::v1::row::{Base, Number, RowValue};
use crate::key;
use crate::membership::Membership;

/// A property of a store, decoded from one row.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum StoreProperty {
    /// The store has a format that this release reads.
    Format,
    /// The last entry applied to the store.
    AppliedIndex(u64),
    /// The master group as of that entry.
    Membership(Membership),
    /// The cluster's format version as of that entry. A store without this row is at the first format version.
    Level(FormatVersion),
    /// The store's base entry.
    Base {
        /// Its index.
        index: u64,
        /// Its term.
        term: u64,
    },
}

/// Decodes a row that describes the store; `None` for any other row. Fails if the row is invalid or its format is
/// unknown to this release.
pub fn store_property(key: &[u8], value: &[u8]) -> Result<Option<StoreProperty>, CodecError> {
    let Ok(key) = <[u8; 2]>::try_from(key) else { return Ok(None) };
    let found = match key {
        key::FORMAT => match Number::decode(value)? {
            Number(number) if number == u64::from(v1::FORMAT) => StoreProperty::Format,
            Number(other) => return Err(CodecError::Format(u8::try_from(other).unwrap_or(u8::MAX))),
        },
        key::APPLIED => StoreProperty::AppliedIndex(Number::decode(value)?.0),
        key::MEMBERSHIP => StoreProperty::Membership(Membership::decode(value)?),
        key::FORMAT_VERSION => {
            let Number(number) = Number::decode(value)?;
            StoreProperty::Level(
                u16::try_from(number).map(FormatVersion::from_raw).map_err(|_| CodecError::Value("level"))?,
            )
        }
        key::BASE => {
            let Base { index, term } = Base::decode(value)?;
            StoreProperty::Base { index, term }
        }
        _ => return Ok(None),
    };
    Ok(Some(found))
}

/// Returns the row that records this entry as a store's base.
#[must_use]
pub fn base_row(index: u64, term: u64) -> (Bytes, Bytes) {
    (Bytes::from_static(&key::BASE), Base { index, term }.encode().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{MetaStore, StoreView};
    use crate::testing::World;

    #[test]
    fn store_properties_are_decoded() {
        let mut world = World::new();
        let index = world.state.applied_index() + 1;
        world.state.set_membership(index, Membership { epoch: 3, members: Vec::new() });
        world.flush();
        let mut found = Vec::new();
        let view: Box<dyn StoreView> = world.store.view();
        view.scan(b"", &mut |key, value| {
            found.extend(store_property(key, value).unwrap());
            true
        });
        let group = Membership { epoch: 3, members: Vec::new() };
        assert_eq!(
            found,
            [StoreProperty::AppliedIndex(index), StoreProperty::Format, StoreProperty::Membership(group)]
        );
    }

    #[test]
    fn base_round_trips_and_unknown_format_is_rejected() {
        let (key, value) = base_row(300, 7);
        assert_eq!(store_property(&key, &value), Ok(Some(StoreProperty::Base { index: 300, term: 7 })));
        assert_eq!(store_property(&key, b""), Err(CodecError::Truncated));
        assert_eq!(store_property(&key::FORMAT, &Number(2).encode()), Err(CodecError::Format(2)));
        assert_eq!(store_property(b"i", b""), Ok(None));
    }
}
