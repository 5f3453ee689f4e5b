//! Rows that describe a store as a whole. Code that copies rows without interpreting them uses these to identify the
//! store.

use bytes::Bytes;
use mooseng_types::Level;

use crate::codec::CodecError;
use crate::codec::v1;
use crate::codec::v1::row::{Base, Number, RowValue};
use crate::key;
use crate::membership::Membership;

/// A property of a store, decoded from one row.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Landmark {
    /// The store has a format that this release reads.
    Format,
    /// The last entry applied to the store.
    AppliedIndex(u64),
    /// The master group as of that entry.
    Membership(Membership),
    /// The cluster's format level as of that entry. A store without this row is at the first level.
    Level(Level),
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
pub fn landmark(key: &[u8], value: &[u8]) -> Result<Option<Landmark>, CodecError> {
    let Ok(key) = <[u8; 2]>::try_from(key) else { return Ok(None) };
    let found = match key {
        key::FORMAT => match Number::decode(value)? {
            Number(number) if number == u64::from(v1::FORMAT) => Landmark::Format,
            Number(other) => return Err(CodecError::Format(u8::try_from(other).unwrap_or(u8::MAX))),
        },
        key::APPLIED => Landmark::AppliedIndex(Number::decode(value)?.0),
        key::MEMBERSHIP => Landmark::Membership(Membership::decode(value)?),
        key::LEVEL => {
            let Number(number) = Number::decode(value)?;
            Landmark::Level(
                u16::try_from(number).map(Level::from_raw).map_err(|_| CodecError::Value("level"))?,
            )
        }
        key::BASE => {
            let Base { index, term } = Base::decode(value)?;
            Landmark::Base { index, term }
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
    fn a_store_is_known_by_its_landmarks() {
        let mut world = World::new();
        let index = world.state.applied_index() + 1;
        world.state.set_membership(index, Membership { epoch: 3, members: Vec::new() });
        world.flush();
        let mut found = Vec::new();
        let view: Box<dyn StoreView> = world.store.view();
        view.scan(b"", &mut |key, value| {
            found.extend(landmark(key, value).unwrap());
            true
        });
        let group = Membership { epoch: 3, members: Vec::new() };
        assert_eq!(found, [Landmark::AppliedIndex(index), Landmark::Format, Landmark::Membership(group)]);
    }

    #[test]
    fn a_base_is_read_back_and_another_format_refused() {
        let (key, value) = base_row(300, 7);
        assert_eq!(landmark(&key, &value), Ok(Some(Landmark::Base { index: 300, term: 7 })));
        assert_eq!(landmark(&key, b""), Err(CodecError::Truncated));
        assert_eq!(landmark(&key::FORMAT, &Number(2).encode()), Err(CodecError::Format(2)));
        assert_eq!(landmark(b"i", b""), Ok(None));
    }
}
