//! Writes a file as a logger does: keeps it open, adds to it now and then, never syncs, and closes it at the end.

use mooseng_client::file::{Flush, Syscall};
use mooseng_types::{InodeId, TimeNs};

use super::{Client, Expired};
use crate::invariants::{Recording, accepted_is_stored};

impl Client {
    /// Writes one recording in this many writes, and checks its stored copies.
    pub(super) async fn record(&mut self, writes: u64) -> Result<(), Expired> {
        let (port, process) = (self.call.port.clone(), self.call.process.clone());
        let name = format!("recording{:016x}", port.rng(|rng| rng.below(u64::MAX)));
        let Ok(attr) = self.call.create(self.call.root(), &name, false).await? else {
            self.report_violation(format!("no_lost_name: {name} could not be created"));
            return Ok(());
        };
        let inode = InodeId::from_raw(attr.inode);
        let (lost, lapses) = (process.sessions_lost(), process.memory().lapses);
        let mut errors = process.open(inode).await.map_err(|_| Expired)?;
        let mut accepted = Vec::new();
        for _ in 0..writes {
            let length = usize::try_from(1 + port.rng(|rng| rng.below(3000))).unwrap_or(1);
            let (data, now) = (port.rng(|rng| rng.bytes(length)), port.now());
            process.with(inode, |file| {
                file.write(accepted.len() as u64, &data, TimeNs::from_raw(1));
                file.mark_dirty(accepted.len() as u64, length as u64, now);
            });
            accepted.extend(data);
            port.sleep(port.rng(|rng| rng.ms(10, 600))).await;
        }
        let flush = process.with(inode, |file| Flush::new(file, false, port.now()));
        let flushed = process.run(inode, flush).await;
        let closed = process.with(inode, |file| file.report_error(&mut errors, Syscall::Close)).and(flushed);
        let (has_ended, has_lapsed) = (process.sessions_lost() != lost, process.memory().lapses != lapses);
        process.close(inode);
        let stored = self.call.read_file(attr.inode).await.map(|content| content.copies).unwrap_or_default();
        let may_lose =
            !self.oracle.borrow().losses_are_faults || (has_ended && process.exceeded_reclaim_window());
        self.oracle.borrow_mut().reclaimed += u64::from(has_lapsed && closed.is_ok());
        let reported = closed.err().map(|error| error.to_string());
        if let Some(problem) =
            accepted_is_stored(&Recording { accepted: &accepted, reported, stored: &stored, may_lose })
        {
            self.report_violation(format!("{problem} ({name})"));
        }
        Ok(())
    }
}
