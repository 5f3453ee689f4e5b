//! Loads the state of the totals and quotas.

use super::{FormatError, needed, stored};
use crate::codec::CodecError;
use crate::codec::v1::row::Number;
use crate::key::usage as key;
use crate::overlay::Overlay;
use crate::quota::Quotas;
use crate::usage::Accounting;

pub(super) fn load_accounting(rows: &Overlay) -> Result<Accounting, FormatError> {
    Ok(Accounting {
        backfill: stored(rows, key::BACKFILL)?.unwrap_or_default(),
        has_carries: !rows.collect(key::CARRIES, &[], 1, |_, _| ()).is_empty(),
        ..Accounting::default()
    })
}

pub(super) fn load_quotas(rows: &Overlay) -> Result<Quotas, FormatError> {
    let keys = |table: &[u8]| rows.collect(table, &[], usize::MAX, |key, _| key.to_vec());
    let mut quotas = Quotas::default();
    quotas.generation = stored(rows, key::GENERATION)?.map_or(0, |Number(generation)| generation);
    for key in keys(key::QUOTAS) {
        let damaged = || FormatError::Damaged {
            key: key.escape_ascii().to_string(),
            source: CodecError::Value("account"),
        };
        quotas.limits.insert(key::account_in_quota(&key).ok_or_else(damaged)?, needed(rows, &key)?);
    }
    for key in keys(key::CREDITS) {
        quotas.set_credit(key::account_in(&key), key::session_in_credit(&key), needed(rows, &key)?);
    }
    Ok(quotas)
}
