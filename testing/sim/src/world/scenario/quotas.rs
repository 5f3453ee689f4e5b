//! A scenario for quotas.

use mooseng_protocol::pb;
use mooseng_types::CellId;

use super::Scenario;
use super::driver::Driver;
use super::trees::restart_masters;
use crate::client::Step::{CreateLimited, UseQuota};
use crate::client::quota::{LIMITED, QUOTA_BYTES, QUOTA_INODES};
use crate::world::Shape;

pub(super) const ALL: &[Scenario] =
    &[Scenario::new("quota-through-restarts", Shape::Three, |driver| run(driver, restart_masters))];

const ROUNDS: usize = 3;
const STEPS: usize = 40;

/// The leader changes amid the client's steps, and the masters restart between them.
fn run(driver: &mut Driver<'_>, restart: fn(&mut Driver<'_>)) {
    driver.boot(1);
    driver.run(0, [CreateLimited]);
    driver.world.admin(&pb::SetQuotaRequest {
        account: Some(pb::QuotaAccount { kind: pb::AccountKind::Directory.into(), id: 0 }),
        path: format!("/{LIMITED}").into(),
        hard_inodes: Some(QUOTA_INODES),
        hard_bytes: Some(QUOTA_BYTES),
        ..Default::default()
    });
    driver.sleep(500);
    for _ in 0..ROUNDS {
        driver.start(0, vec![UseQuota; STEPS]);
        driver.sleep(100);
        driver.transfer_leadership();
        driver.join(0);
        restart(driver);
        driver.leader();
        driver.sleep(1000);
    }
    driver.wait_for("refusals", |world| world.oracles[&CellId::ROOT].borrow().trees.refused >= 3);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::scenario::assert_violates;
    use crate::world::scenario::trees::restart_with;

    #[test]
    fn lost_quota_is_detected() {
        assert_violates(Shape::Three, &["quota_holds:"], |driver| {
            run(driver, |it| restart_with(it, |rows| rows.lose(b"Q")))
        });
    }
}
