//! A path that stops carrying a master's messages on the open connections, while the client's still arrive.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mooseng_protocol::pb;

use crate::fake::World;
use crate::{client_and_clock, create};

const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// Relays connections to a master. Connections from before the last increment of `generation` lose its messages.
fn start_relay(master: String, generation: Arc<AtomicUsize>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        while let Ok((mut caller, _)) = listener.accept() {
            let mut master = TcpStream::connect(&master).unwrap();
            let mut from_caller = caller.try_clone().unwrap();
            let mut to_master = master.try_clone().unwrap();
            std::thread::spawn(move || {
                drop(std::io::copy(&mut from_caller, &mut to_master));
                drop(to_master.shutdown(Shutdown::Both));
            });
            let generation = Arc::clone(&generation);
            let opened_in = generation.load(Ordering::Relaxed);
            std::thread::spawn(move || {
                let mut buffer = [0; 4096];
                while let Ok(length @ 1..) = master.read(&mut buffer) {
                    if generation.load(Ordering::Relaxed) == opened_in {
                        drop(caller.write_all(&buffer[..length]));
                    }
                }
            });
        }
    });
    address
}

#[test]
fn control_connection_that_delivers_nothing_is_replaced() {
    let world = World::new(1);
    let generation = Arc::new(AtomicUsize::new(0));
    let relay = start_relay(world.master(), Arc::clone(&generation));
    let (client, clock) = client_and_clock(relay);
    create(&client, "file");
    let is_acknowledged = || {
        world.push(&pb::Forget::default());
        std::thread::park_timeout(Duration::from_millis(100));
        world.take_log().contains(&<pb::AcknowledgeForgetRequest as mooseng_protocol::rpc::Rpc>::NAME)
    };
    let begun = Instant::now();
    while !is_acknowledged() {
        assert!(begun.elapsed() < WAIT_LIMIT, "no recall arrives on the intact path");
    }

    generation.fetch_add(1, Ordering::Relaxed);
    // Wait for the acknowledgements that were on their way.
    while is_acknowledged() {}
    let begun = Instant::now();
    while !is_acknowledged() {
        assert!(begun.elapsed() < WAIT_LIMIT, "recalls stay blocked");
        clock.advance(Duration::from_secs(1));
    }
}
