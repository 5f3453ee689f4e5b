//! Delays all traffic inside a network namespace. Many kernels lack `netem`, so the packets take a detour through a TUN
//! device, to which a thread returns them.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::LIMIT;
use crate::shell;

const DEVICE: &str = "delay";
const PACKETS_MAX: usize = 4096;

/// Gives the calling thread's namespace, whose programs use `address`, this round-trip time until the process ends.
pub(super) fn start(address: &str, rtt: Duration) -> Result<()> {
    let device = open_device()?;
    for (key, value) in [("accept_local", "1"), ("route_localnet", "1"), ("rp_filter", "0")] {
        for scope in ["all", DEVICE] {
            fs::write(format!("/proc/sys/net/ipv4/conf/{scope}/{key}"), value)?;
        }
    }
    thread::spawn(move || reflect(&device, rtt / 2));
    for words in [
        &format!("link set {DEVICE} mtu 65000 txqueuelen {PACKETS_MAX} up"),
        &format!("route add default dev {DEVICE} src {address} table 100"),
        "rule add preference 1 iif lo table 100",
        "rule add preference 2 table local",
        "rule delete preference 0",
    ] {
        shell::stdout_within(Command::new("ip").args(words.split(' ')), LIMIT)?;
    }
    let (listener, mut shortest) = (TcpListener::bind((address, 0))?, Duration::MAX);
    for _ in 0..20 {
        let begun = Instant::now();
        TcpStream::connect_timeout(&listener.local_addr()?, LIMIT)?;
        shortest = shortest.min(begun.elapsed());
    }
    ensure!(shortest >= rtt, "the traffic of {address} is not delayed");
    println!("a round trip to {address} takes {shortest:.2?}");
    Ok(())
}

#[expect(unsafe_code, reason = "only an ioctl creates a TUN device")]
fn open_device() -> io::Result<File> {
    let device = File::options().read(true).write(true).open("/dev/net/tun")?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&((libc::IFF_TUN | libc::IFF_NO_PI) as i16).to_ne_bytes());
    // SAFETY: the call accesses one `ifreq`, and `request` has that size.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(device) }
}

fn reflect(mut device: &File, delay: Duration) -> Result<()> {
    // A wire does not wait for a processor.
    rustix::process::nice(-20)?;
    let (mut queue, mut buffer) = (VecDeque::<(Instant, Vec<u8>)>::new(), vec![0; 1 << 16]);
    loop {
        while let Some((_, packet)) = queue.pop_front_if(|(due, _)| *due <= Instant::now()) {
            device.write_all(&packet)?;
        }
        let wait = queue.front().map_or(LIMIT, |(due, _)| due.saturating_duration_since(Instant::now()));
        if poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&Timespec::try_from(wait)?))
            .is_ok_and(|ready| ready > 0)
        {
            let length = device.read(&mut buffer)?;
            queue.extend(
                (queue.len() < PACKETS_MAX).then(|| (Instant::now() + delay, buffer[..length].to_vec())),
            );
        }
    }
}
