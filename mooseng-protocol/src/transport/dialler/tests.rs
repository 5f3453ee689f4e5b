//! Tests of connecting to a server with a name or several addresses.

use std::net::{TcpListener, TcpStream};

use rustix::net::{AddressFamily, SocketType, bind, listen, socket};

use super::*;
use crate::schema::ServerAddresses;

const LONG: Duration = Duration::from_secs(3600);

/// Returns a listener whose backlog is full, so that the kernel ignores further attempts as a firewall would.
fn black_hole() -> (TcpListener, Vec<TcpStream>) {
    let fd = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    bind(&fd, &SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    listen(&fd, 0).unwrap();
    let listener = TcpListener::from(fd);
    let address = listener.local_addr().unwrap();
    let waiting = std::iter::from_fn(|| TcpStream::connect_timeout(&address, STAGGER).ok()).collect();
    (listener, waiting)
}

fn address(listener: &TcpListener) -> String {
    listener.local_addr().unwrap().to_string()
}

#[test]
fn address_that_does_not_answer_is_overtaken_and_then_avoided() {
    let (silent, _waiting) = black_hole();
    let working = TcpListener::bind("127.0.0.1:0").unwrap();
    let first = address(&silent);
    let mut dialler = Dialler::anonymous(&first);
    let server =
        ServerAddresses { first: first.clone(), others: vec![address(&working)], ..Default::default() };
    dialler.paths().learn(vec![server]);
    let (_, path) =
        dialler.connect(&mut WaitLimit { timeout: LONG, slice: LONG, keep_waiting: &mut || true }).unwrap();
    assert_eq!(path.address, address(&working));
    assert_eq!(dialler.paths().choose(&first, Role::Master).paths[0], path);
}

#[test]
fn name_is_looked_up_and_an_invalid_one_fails() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut limit = WaitLimit { timeout: LONG, slice: LONG, keep_waiting: &mut || true };
    let name = format!("localhost:{}", listener.local_addr().unwrap().port());
    assert_eq!(
        Dialler::anonymous(&name).connect(&mut limit).unwrap().1.socket,
        listener.local_addr().unwrap()
    );
    let error = Dialler::anonymous("no port").connect(&mut limit).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotFound, "{error}");
}
