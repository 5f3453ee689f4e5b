//! A name server for the hosts of a [`Network`](super::Network), which can fail for each of them.
//!
//! The hosts share the machine's `resolv.conf`. Each therefore gets the addresses in that file on its own loopback
//! interface, where this server answers. No query leaves its namespace.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;

use super::Namespace;

const PORT: u16 = 53;
/// How often a thread checks whether the server has stopped.
const STOP_POLL: Duration = Duration::from_millis(200);
/// The numbers of RFC 1035 and RFC 3596.
const HEADER_BYTES: usize = 12;
const TYPE_A: u16 = 1;
const TYPE_AAAA: u16 = 28;
const CLASS_INTERNET: u16 = 1;
const AUTHORITATIVE_RESPONSE: u16 = 0x8580;
const SERVER_FAILURE: u16 = 2;
const NO_SUCH_NAME: u16 = 3;
const POINTER_TO_QUESTION: u16 = 0xc000 | HEADER_BYTES as u16;

/// What a host gets from the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NameService {
    Working,
    /// No query has an answer.
    Silent,
    /// Each query has an error at once.
    Failing,
}

#[derive(Default)]
struct State {
    records: BTreeMap<String, IpAddr>,
    services: BTreeMap<String, NameService>,
    has_stopped: bool,
}

#[derive(Default)]
pub(crate) struct NameServer {
    state: Arc<Mutex<State>>,
    threads: Vec<JoinHandle<()>>,
}

impl NameServer {
    /// Returns why programs on this machine would not ask such a server.
    pub(crate) fn obstacle() -> Option<&'static str> {
        let switch = fs::read_to_string("/etc/nsswitch.conf").unwrap_or_default();
        let sources = switch.lines().find_map(|line| line.strip_prefix("hosts:")).unwrap_or("dns");
        if sources.contains("resolve") || Path::new("/var/run/nscd/socket").exists() {
            return Some("a daemon looks up this machine's host names");
        }
        if !sources.split_whitespace().any(|source| source == "dns") {
            return Some("this machine does not use DNS");
        }
        None
    }

    /// Begins to answer a host.
    pub(crate) fn serve(&mut self, host: &str, namespace: &Namespace) -> Result<()> {
        self.set_service(host, NameService::Working);
        for address in configured_servers() {
            if !address.is_loopback() {
                namespace.run(&format!("ip address add {address} dev lo"))?;
            }
            let socket = namespace.within(|| Ok(UdpSocket::bind((address, PORT))?))?;
            socket.set_read_timeout(Some(STOP_POLL))?;
            let state = Arc::clone(&self.state);
            let host = host.to_owned();
            self.threads.push(std::thread::spawn(move || answer_queries(&socket, &host, &state)));
        }
        Ok(())
    }

    pub(crate) fn publish(&self, name: &str, address: IpAddr) {
        self.state.lock().records.insert(name.to_owned(), address);
    }

    pub(crate) fn set_service(&self, host: &str, service: NameService) {
        self.state.lock().services.insert(host.to_owned(), service);
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        self.state.lock().has_stopped = true;
        for thread in self.threads.drain(..) {
            thread.join().ok();
        }
    }
}

/// Returns the addresses to which the C library sends its queries.
fn configured_servers() -> Vec<IpAddr> {
    let text = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let words = text.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    let mut servers: Vec<IpAddr> = words.filter_map(|word| word.parse().ok()).collect();
    servers.sort_unstable();
    servers.dedup();
    if servers.is_empty() {
        servers.push(Ipv4Addr::LOCALHOST.into());
    }
    servers
}

fn answer_queries(socket: &UdpSocket, host: &str, state: &Mutex<State>) {
    let mut query = [0; 512];
    while !state.lock().has_stopped {
        let Ok((length, client)) = socket.recv_from(&mut query) else { continue };
        let state = state.lock();
        if let Some(response) = respond(&query[..length], state.services[host], &state.records) {
            socket.send_to(&response, client).ok();
        }
    }
}

/// Returns the response to a query with one question, unless there is none.
fn respond(query: &[u8], service: NameService, records: &BTreeMap<String, IpAddr>) -> Option<Vec<u8>> {
    let mut labels = Vec::new();
    let mut at = HEADER_BYTES;
    while *query.get(at)? != 0 {
        let end = at + 1 + usize::from(query[at]);
        labels.push(String::from_utf8_lossy(query.get(at + 1..end)?).to_lowercase());
        at = end;
    }
    // The name's last zero precedes the type and the class.
    let question = query.get(HEADER_BYTES..at + 5)?;
    let kind = u16::from_be_bytes([query[at + 1], query[at + 2]]);
    let mut code = 0;
    let mut data = Vec::new();
    match (service, records.get(&labels.join("."))) {
        (NameService::Silent, _) => return None,
        (NameService::Failing, _) => code = SERVER_FAILURE,
        (NameService::Working, None) => code = NO_SUCH_NAME,
        (NameService::Working, Some(IpAddr::V4(address))) if kind == TYPE_A => data.extend(address.octets()),
        (NameService::Working, Some(IpAddr::V6(address))) if kind == TYPE_AAAA => {
            data.extend(address.octets())
        }
        (NameService::Working, Some(_)) => {}
    }
    let answers = u16::from(!data.is_empty());
    let mut response = query[..2].to_vec();
    response.extend([AUTHORITATIVE_RESPONSE | code, 1, answers, 0, 0].map(u16::to_be_bytes).as_flattened());
    response.extend(question);
    if answers == 1 {
        // The two zeros are the time to live.
        let fields = [POINTER_TO_QUESTION, kind, CLASS_INTERNET, 0, 0, data.len() as u16];
        response.extend(fields.map(u16::to_be_bytes).as_flattened());
        response.extend(data);
    }
    Some(response)
}
