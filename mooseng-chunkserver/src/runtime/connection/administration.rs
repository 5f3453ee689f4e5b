//! Serves administrators' requests, and records those that change something in the audit log.

use std::sync::Arc;

use mooseng_protocol::status::CallError;

use super::Connection;
use crate::runtime::audit;
use crate::runtime::outbox::{InFlight, Reply};
use crate::scheduler::Owner;
use crate::service::admin::{Admin, AdminReply};
use crate::service::disk_admin::{DiskAdmin, DiskReply};

impl Connection {
    pub(super) fn administer(&self, in_flight: InFlight, admin: Admin) -> Result<(), CallError> {
        let service = Arc::clone(&self.service);
        let outbox = Arc::clone(&self.outbox);
        let disk = admin.disk(&service.store)?;
        let action =
            admin.describe().map(|what| audit::action(&service.greeting.name, &self.principal, &what));
        let job = move || match admin.execute(&service.store, &service.scrubbers, service.now()) {
            Ok(AdminReply::Done) => {
                service.audit.record(action);
                outbox.reply(in_flight, Reply::Done);
            }
            Ok(AdminReply::Measured(total)) => outbox.reply(in_flight, Reply::Measured(total)),
            Ok(AdminReply::List(list)) => outbox.reply(in_flight, Reply::Quarantine(list)),
            Err(error) => outbox.refuse(in_flight, &error),
        };
        self.run_on_disk(disk, Owner::Server, job)
    }

    /// Runs on this thread, because a removal waits for the jobs on the disk's threads.
    pub(super) fn administer_disk(&self, in_flight: InFlight, admin: &DiskAdmin) -> Result<(), CallError> {
        let service = &self.service;
        let reply = match admin.execute(service.disk_changes())? {
            DiskReply::Done => Reply::Done,
            DiskReply::List(mut list) => {
                list.rpc_metrics = Some((&service.rpc_metrics.snapshot()).into());
                list.repair = Some(service.counters.repair());
                Reply::Disks(list)
            }
        };
        let action = |what: String| audit::action(&service.greeting.name, &self.principal, &what);
        service.audit.record(admin.describe().map(action));
        self.outbox.reply(in_flight, reply);
        Ok(())
    }
}
