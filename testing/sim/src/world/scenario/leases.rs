//! Scenarios for read leases, delegations and open files.

use mooseng_history::NameOp;

use super::Scenario;
use super::driver::Driver;
use crate::client::Size;
use crate::client::Step::{self, Name, ReadSmallFile, WriteSmallFile};
use crate::world::{Event, Shape};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("unlink-of-cached-name", Shape::One, unlink_of_cached_name),
    Scenario::new("open-list-during-create", Shape::One, open_list_during_create),
    Scenario::new("read-of-dirty-file", Shape::One, |driver| read_of_dirty_files(driver, false)),
    Scenario::new("read-of-dirty-file-after-failover", Shape::Three, |driver| {
        read_of_dirty_files(driver, true);
    }),
];

pub(super) fn boot_with_read_leases(driver: &mut Driver<'_>) {
    driver.world.update_oracles(|oracle, _| oracle.read_leases = true);
    driver.boot(2);
    driver.sleep(500);
}

/// A client caches a name and opens its file locally. Another client unlinks the name, and the first looks it up again.
fn unlink_of_cached_name(driver: &mut Driver<'_>) {
    boot_with_read_leases(driver);
    driver.run(1, [Name(NameOp::Create)]);
    // The leader grants no lease on a directory that has just been contended.
    for _ in 0..3 {
        driver.sleep(4000);
        driver.run(0, [Name(NameOp::Lookup)]);
    }
    driver.start(0, [Step::OpenLocally]);
    driver.sleep(10);
    driver.run(1, [Name(NameOp::Unlink)]);
    driver.run(0, [Name(NameOp::Lookup)]);
}

/// A client sends its list of open files while the reply to an opening create is in flight, and then unlinks that file.
fn open_list_during_create(driver: &mut Driver<'_>) {
    driver.boot(1);
    // The rounds start at different points between two keep-alives; the list must leave after the create is applied.
    for pause in [100, 115, 130, 145] {
        driver.sleep(pause);
        driver.delay(|event| matches!(event, Event::Frame { .. }));
        driver.start(0, [Step::ResendOpenFiles, Step::CreateAndUnlink]);
        driver.sleep(100);
        driver.release();
        driver.join(0);
    }
}

/// A client reads files that another has closed but not written back, optionally under a new leader. Each round uses a
/// new directory; the second has enough files for the last to be created under a delegation.
fn read_of_dirty_files(driver: &mut Driver<'_>, failover: bool) {
    boot_with_read_leases(driver);
    for count in [1, 4] {
        for _ in 0..count {
            driver.run(0, [WriteSmallFile(Size::Inline)]);
        }
        if failover {
            driver.transfer_leadership();
        }
        driver.run(1, [ReadSmallFile]);
        // The writer's write-back decides whether the reader had to see the content.
        driver.sleep(5000);
        driver.run(0, [Step::NewDirectory]);
    }
}
