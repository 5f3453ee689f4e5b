//! A TCP proxy in front of one server, which looks for a marker in the traffic and can flip bits in it.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, Result};

/// Occurs in the names and the content that the suite writes.
pub(super) const MARKER: &str = "private-words-7f3a";
/// Bits are flipped only in reads of this size, so that they hit data rather than a handshake.
const FLIP_MIN: usize = 8 << 10;

/// What a proxy has forwarded, in both directions.
#[derive(Default)]
pub(super) struct Traffic {
    pub(super) bytes: AtomicU64,
    /// The reads that contained [`MARKER`].
    pub(super) markers: AtomicU64,
    /// The number of bits still to flip on the way to the server.
    pub(super) flips: AtomicU64,
    stopping: AtomicBool,
}

/// A listening proxy. Its connections end with their peers.
pub(super) struct Proxy {
    pub(super) traffic: Arc<Traffic>,
    address: SocketAddr,
    thread: Option<JoinHandle<()>>,
}

impl Proxy {
    pub(super) fn start(address: SocketAddr, server: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind(address).with_context(|| format!("listen on {address}"))?;
        let traffic = Arc::<Traffic>::default();
        let shared = Arc::clone(&traffic);
        let thread = thread::spawn(move || {
            for caller in listener.incoming().flatten().take_while(|_| !shared.stopping.load(SeqCst)) {
                let Ok(server) = TcpStream::connect(server) else { continue };
                let ends = Arc::new([caller, server]);
                for from in 0..2 {
                    let (ends, traffic) = (Arc::clone(&ends), Arc::clone(&shared));
                    thread::spawn(move || forward(&ends[from], &ends[1 - from], &traffic, from == 0));
                }
            }
        });
        Ok(Self { traffic, address, thread: Some(thread) })
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.traffic.stopping.store(true, SeqCst);
        // A connection wakes the listening thread.
        if let (Ok(_), Some(thread)) = (TcpStream::connect(self.address), self.thread.take()) {
            thread.join().ok();
        }
    }
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, traffic: &Traffic, is_to_server: bool) {
    to.set_nodelay(true).ok();
    // The end of the previous read is kept, so that a marker across two reads is found.
    let (mut buffer, mut seen) = (vec![0; 64 << 10], Vec::new());
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        let bytes = &mut buffer[..length];
        seen.drain(..seen.len().saturating_sub(MARKER.len() - 1));
        seen.extend_from_slice(bytes);
        if seen.windows(MARKER.len()).any(|window| window == MARKER.as_bytes()) {
            traffic.markers.fetch_add(1, SeqCst);
        }
        traffic.bytes.fetch_add(length as u64, SeqCst);
        // Only one thread takes each flip.
        let left = traffic.flips.load(SeqCst);
        if is_to_server
            && length >= FLIP_MIN
            && left > 0
            && traffic.flips.compare_exchange(left, left - 1, SeqCst, SeqCst).is_ok()
        {
            bytes[length / 2] ^= 1;
        }
        if to.write_all(bytes).is_err() {
            break;
        }
    }
    for end in [from, to] {
        end.shutdown(Shutdown::Both).ok();
    }
}
