//! Makes new storage classes usable in all cells. The root cell stores a class, and the other cells then *inherit* it
//! from there.

use std::time::Duration;

use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;

use crate::cluster::Cluster;
use crate::error::Result;
use crate::masters::Masters;

/// How long all cells together may take to inherit a class.
const INHERIT_WAIT: Duration = Duration::from_secs(5);
const INHERIT_POLL: Duration = Duration::from_millis(20);

impl Masters {
    /// Makes a derived class, which is a variant of another such as `2.trash-24h`, available in all cells. Only the
    /// root cell creates such a class at its first use, so this assigns it there to no inodes.
    pub fn derive_class(&self, name: &str, notice: impl Fn(&str)) -> Result<()> {
        self.call_leader(&pb::SetClassRequest { name: name.into(), inodes: Vec::new(), dry_run: false })?;
        self.await_classes(&[name], notice);
        Ok(())
    }

    /// Waits until the cells that answer have inherited these new classes, so that the caller can assign them. `notice`
    /// gets a message for each cell that has not.
    pub fn await_classes(&self, names: &[&str], notice: impl Fn(&str)) {
        // The classes are stored, so a failure here is no error.
        let Ok(cluster) = Cluster::fetch(&self.clone().in_background()) else { return };
        let clock = SystemClock::default();
        // The leaders of these cells have not reported recently, so they are neither probed nor waited for.
        let silent = cluster.silent();
        for cell in cluster.active() {
            let masters = cluster.masters(cell);
            let knows = |name: &&str| {
                let probe = pb::SetClassRequest { name: (*name).into(), inodes: Vec::new(), dry_run: true };
                masters.call_leader(&probe).is_ok()
            };
            while silent.contains(&cell) || !names.iter().all(knows) {
                if silent.contains(&cell) || clock.monotonic() > INHERIT_WAIT {
                    notice(&format!(
                        "{} does not have the change yet; it inherits it later",
                        masters.cell_name()
                    ));
                    break;
                }
                clock.sleep(INHERIT_POLL);
            }
        }
    }
}
