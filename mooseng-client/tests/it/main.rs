//! Tests of the client against in-process masters and chunkservers, with fault injection.

#![expect(
    clippy::unwrap_used,
    reason = "tests; the exemption of clippy.toml does not reach functions beside them"
)]

mod allocations;
mod blocked;
mod calls;
mod cells;
mod closed;
mod compat;
mod failure;
mod fake;
mod files;
mod filesystem;
mod mount;
mod refused;
mod stalls;
mod trace;

use std::sync::Arc;

use fake::World;
use mooseng_client::{Caller, Client, ClientConfig, NewNode, OpenFile};
use mooseng_env::SystemEntropy;
use mooseng_env::stoppable_clock::StoppableClock;
use mooseng_types::{Attr, FileKind, FileName, InodeId};

/// Returns a configuration with short-circuit reads off.
fn config(masters: Vec<String>) -> ClientConfig {
    ClientConfig { masters, retry_ms: 30_000, local_reads: false, ..ClientConfig::default() }
}

fn client(world: &Arc<World>) -> Arc<Client> {
    let client = Client::connect(config(vec![world.master()]), fake::key()).unwrap();
    world.take_log();
    client
}

fn client_and_clock(master: String) -> (Arc<Client>, Arc<StoppableClock>) {
    let clock = Arc::<StoppableClock>::default();
    let client = Client::connect_with(
        config(vec![master]),
        fake::key(),
        Arc::clone(&clock) as _,
        Arc::new(SystemEntropy),
    );
    (client.unwrap(), clock)
}

fn name(text: &str) -> FileName {
    FileName::parse(text.as_bytes()).unwrap()
}

fn file_node() -> NewNode {
    NewNode { kind: FileKind::File, mode: 0o644, rdev: 0, target: Vec::new(), caller: Caller::default() }
}

fn create(client: &Arc<Client>, text: &str) -> (Attr, Arc<OpenFile>) {
    client.create(InodeId::ROOT, &name(text), &file_node(), true).unwrap()
}

/// Returns bytes that vary by position.
fn pattern(length: usize, salt: usize) -> Vec<u8> {
    (0..length).map(|i| ((i * 31) ^ (i >> 8) ^ salt) as u8).collect()
}

fn read_all(client: &Arc<Client>, inode: InodeId) -> Vec<u8> {
    let file = client.open(inode).unwrap();
    let mut all = Vec::new();
    loop {
        let part = client.read(&file, all.len() as u64, 1 << 20).unwrap();
        if part.is_empty() {
            break;
        }
        all.extend_from_slice(&part);
    }
    client.release(&file);
    all
}
