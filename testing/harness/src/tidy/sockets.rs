//! Checks that every connection is a `transport::Socket`, and that only its file names operating system sockets. Tests
//! are exempt, since they play the peer.

use super::Finding;
use super::source::{Tree, has_word, is_test_file};

const SOCKET: &str = "mooseng-protocol/src/net/socket.rs";

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let is_exempt =
        |path: &str| ["testing/harness/", "testing/fuzz/"].iter().any(|start| path.starts_with(start));
    for (path, text) in tree.rust().filter(|(path, _)| !is_exempt(path) && !is_test_file(path)) {
        if path == SOCKET {
            continue;
        }
        for (index, line) in text.lines().take_while(|line| *line != "mod tests {").enumerate() {
            let code = line.split_once("//").map_or(line, |(code, _)| code);
            if has_word(code, "TcpStream") {
                findings.push(Finding::at(path, index + 1, "`TcpStream`: hold a `transport::Socket`"));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_stream_is_rejected_in_every_form() {
        for line in [
            "use std::net::{Shutdown, TcpStream};",
            "use mio::net::TcpStream;",
            "let socket = tokio::net::TcpStream::connect(address).await?;",
        ] {
            assert_eq!(check(&Tree::of(&[("mooseng-master/src/server/x.rs", line)])).len(), 1, "{line}");
        }
    }

    #[test]
    fn socket_file_tests_and_comments_pass() {
        let files = [
            (SOCKET, "pub struct Socket(TcpStream);"),
            ("mooseng-client/tests/it/fake.rs", "use std::net::TcpStream;"),
            ("mooseng-client/src/runtime/master/tests.rs", "use std::net::TcpStream;"),
            ("mooseng-client/src/x.rs", "#[cfg(test)]\nmod tests {\n    use std::net::TcpStream;\n}\n"),
            ("mooseng-master/src/server/grpc.rs", "TcpListenerStream::new(listener) // TcpStream"),
        ];
        assert!(check(&Tree::of(&files)).is_empty());
    }
}
