//! Tests of quotas in mirrors.

use mooseng_types::FileKind;
use mooseng_types::quota::Account;

use super::ROOT;
use super::pair::{MIRROR, Pair, assert_clean};
use super::trash::upgrade;
use crate::command::QuotaCommand;
use crate::snapshot::ObjectId;
use crate::tests::quota::hard;

#[test]
fn rounds_carry_quotas_and_ignore_their_limits() {
    let mut pair = Pair::new();
    upgrade(&mut pair.primary);
    upgrade(&mut pair.mirror);
    let directory = pair.primary.make(ROOT, "d", FileKind::Directory);
    pair.round(false);
    pair.primary.make(directory, "f", FileKind::File);
    let mirrored = ObjectId::of(directory).in_cell(MIRROR);
    for quota in [hard(0, 0), hard(5, 5), None] {
        pair.primary.done(QuotaCommand::Set(Account::Directory(directory), quota.clone()));
        pair.primary.done(QuotaCommand::Set(Account::User(1), quota.clone()));
        pair.round(false);
        for account in [Account::Directory(mirrored), Account::User(1)] {
            assert_eq!(pair.mirror.state.tables.quotas.limits.get(&account), quota.as_ref());
        }
        assert_eq!(pair.mirror.state.accounts().usage(mirrored).unwrap().files, 1);
        assert_clean(&pair.mirror);
    }
}
