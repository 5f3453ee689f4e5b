//! The light load of the synthetic clients: mostly lookups of random files, and now and then a create.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{FileKind, FsError};

use crate::fleet::Fleet;
use crate::image::{DIRECTORY_FILES, Tree};
use crate::session::Session;
use crate::wait;
use crate::writer::{create_request, file_name};

/// The time between a client's calls. Each comes with a keep-alive, which is due after a third of the session timeout.
const INTERVAL: Duration = Duration::from_secs(3);
/// One call in this many creates an empty file.
const CREATE_EVERY: u64 = 10;
/// A call that has no reply after this time counts as failed.
const CALL_LIMIT: Duration = Duration::from_secs(60);
/// New clients per interval. Each needs a certificate and four handshakes, and their arrival is not under test.
const ARRIVALS: u16 = 150;

/// Starts `count` clients, with their calls spread over the interval.
pub(crate) fn start_all(fleet: &Arc<Fleet>, tree: &Arc<Tree>, count: u16) -> anyhow::Result<()> {
    for index in 0..count {
        let tree = Arc::clone(tree);
        fleet.spawn("client", move |fleet| {
            let wave = INTERVAL * u32::from(index % count.div_ceil(ARRIVALS));
            wait::pause(wave + INTERVAL * u32::from(index) / u32::from(count));
            run(fleet, &tree, index.into());
        })?;
    }
    Ok(())
}

fn run(fleet: &Fleet, tree: &Tree, index: u64) {
    let (mut session, mut has_started) = (Session::new(fleet, &format!("client-{index}")), false);
    for round in 0..u64::MAX {
        let start = Instant::now();
        match call(&mut session, tree, index, round) {
            Ok(()) if has_started => fleet.record_latency(start.elapsed()),
            Ok(()) => {
                has_started = true;
                fleet.counters.clients_started.add(1);
            }
            Err(error) => {
                if fleet.counters.failed_calls.get() == 0 && !wait::is_interrupted() {
                    eprintln!("the first call that failed, of client-{index}: {error}");
                }
                fleet.counters.failed_calls.add(1);
            }
        }
        // Whole intervals keep the clients apart after a stall that they all waited out.
        session.idle(start + INTERVAL * (start.elapsed().div_duration_f64(INTERVAL) as u32 + 1));
    }
}

fn call(session: &mut Session<'_>, tree: &Tree, index: u64, round: u64) -> Result<(), CallError> {
    let deadline = Instant::now() + CALL_LIMIT;
    let is_contended = session.fleet.is_contended.load(Relaxed);
    if is_contended || (index + round).is_multiple_of(CREATE_EVERY) {
        let name = format!("client-{index}-{round}");
        if is_contended {
            // The client gets a read lease on the directory, which the other clients' changes must then invalidate.
            match look_up(session, deadline, tree.shared, &name) {
                Ok(()) | Err(CallError::Refused(FsError::NotFound)) => {}
                Err(error) => return Err(error),
            }
        }
        let request = create_request(tree.shared, &name, FileKind::File);
        return session.call(deadline, |meta| pb::CreateRequest { meta, ..request.clone() }).map(drop);
    }
    // Fibonacci hashing spreads the lookups over all files, the same way in every run.
    let file = ((index << 20 | round).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24) % tree.files;
    look_up(session, deadline, tree.directories[(file / DIRECTORY_FILES) as usize], &file_name(file))
}

fn look_up(session: &mut Session<'_>, deadline: Instant, parent: u64, name: &str) -> Result<(), CallError> {
    let request = |meta: Option<pb::RequestMeta>| pb::LookupRequest {
        parent,
        name: name.as_bytes().to_vec().into(),
        session: meta.map_or(0, |meta| meta.session),
        content: false,
    };
    session.call(deadline, request).map(drop)
}
