//! The invariants of the chunkserver registry.

use mooseng_types::invariant;
use mooseng_types::validate::{Validate, Violation};

use super::Registry;
use crate::invariants::sample;

impl Validate for Registry {
    fn validate(&self) -> Result<(), Violation> {
        for (id, counts) in sample(self.copies.reporters()) {
            invariant!(self.servers.contains_key(&id), "the copies of the removed server {id} still count");
            invariant!(counts, "the latest report of server {id} is void");
        }
        for (id, server) in sample(&self.servers) {
            invariant!(
                server.conn.is_none() || server.heard.is_some(),
                "server {id} is connected but was never heard"
            );
            for replica in sample(&server.deleting) {
                invariant!(
                    !server.confirmed.contains(replica),
                    "server {id} deletes {replica:?}, which counts as deleted"
                );
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::assert_violates;

    #[test]
    fn report_of_an_unknown_server_is_detected() {
        let mut registry = Registry::default();
        assert_eq!(registry.validate(), Ok(()));
        registry.copies.begin_report(mooseng_types::ServerId::from_raw(1));
        assert_violates(registry.validate(), "removed server");
    }
}
