//! The two transports of administrative calls. Both use the same addresses, and give the same replies and errors.

use std::time::Duration;

use mooseng_protocol::grpc::{Client, ClientError};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::Update;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::CellId;

/// The time for each step of opening a connection, after which a server counts as unreachable.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How calls travel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Transport {
    /// The protocol of the daemons, in which both sides prove their key.
    #[default]
    Frames,
    /// gRPC, with a short-lived token for each call.
    Grpc,
    /// Frames, for a request with a secret: it is not sent unless the connection is encrypted.
    EncryptedFrames,
}

impl Transport {
    /// Sends one request over a connection of its own.
    pub(crate) fn call<R: Rpc>(
        self,
        caller: &Caller,
        address: &str,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        // On a path that loses large packets, a leader keeps serving mounts, and must be able to tell its administrator
        // about the problem. This call ends too soon to diagnose the path, so it always uses small TCP segments.
        let cautious = caller.with_small_segments();
        let connect = || FrameStream::connect(address, &cautious, CONNECT_TIMEOUT);
        if self != Self::Grpc {
            let (mut stream, _) = connect()?;
            if self == Self::EncryptedFrames && !stream.socket().is_encrypted() {
                let message = format!(
                    "the connection to {address} is not encrypted, so the key was not sent: run `mooseng tls set optional` first"
                );
                return Err(CallError::Rejected { message });
            }
            return stream.call(request, &[], timeout);
        }
        learn_authorities(caller, address)?;
        let call = || {
            Client::from(caller).with_cell(bound_cell(caller)).call(
                address,
                request,
                CONNECT_TIMEOUT,
                timeout,
            )
        };
        let mut result = call();
        if matches!(result, Err(ClientError::NotGrpc)) {
            // An old daemon without gRPC closes the connection, but so does one that is stopping. Connecting with
            // frames fails if the daemon has stopped, and the second call succeeds if it has restarted meanwhile.
            connect()?;
            result = call();
        }
        result.map_err(|error| match error {
            ClientError::Call(error) => error,
            ClientError::NotGrpc => CallError::Rejected {
                message: format!(
                    "{address} does not serve gRPC, or has too many gRPC connections: upgrade it, or use --transport frames"
                ),
            },
        })
    }
}

/// Returns the cell that a caller names in its handshake.
pub(crate) fn bound_cell(caller: &Caller) -> CellId {
    u16::try_from(caller.hello.cell).map_or(CellId::ROOT, CellId::from_raw)
}

/// Fetches the security policy, which names the trusted CAs, over frames if the caller has none. gRPC has no handshake
/// in which a server proves a key, so without the policy the caller could send its token to a server that has no
/// certificate of the cluster.
fn learn_authorities(caller: &Caller, address: &str) -> Result<(), CallError> {
    let node = caller.endpoint().map(|endpoint| endpoint.node());
    let Some(node) = node.filter(|node| node.policy().is_none()) else { return Ok(()) };
    let rejected = |problem: String| CallError::Rejected {
        message: format!("verify the server before a gRPC call: {problem}"),
    };
    let root = caller.with_hello(pb::Hello { cell: 0, ..caller.hello.clone() });
    let (_, reply) = FrameStream::connect(address, &root, CONNECT_TIMEOUT).map_err(|error| match error {
        CallError::Rejected { message } => rejected(message),
        other => other,
    })?;
    // A policy whose TLS mode is `off` is not adopted, because it would make the caller prefer plaintext.
    let policy = reply.policy.filter(|policy| policy.mode() != pb::TlsMode::Off);
    node.adopt(Update { policy, ..Update::default() }).map(drop).map_err(|error| rejected(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use mooseng_protocol::principal::{Keyring, Role};
    use mooseng_protocol::tls::{self, Authority};
    use mooseng_protocol::transport::{ALPN_FRAMES, Socket};
    use mooseng_types::ClusterId;

    use super::*;
    use crate::Credentials;

    /// Calls a server that has the cluster key `key` and no certificate. Returns the error, and the protocols of the
    /// TLS handshakes that the caller completed.
    fn call_uncertified(key: u8, connections: usize) -> (String, Vec<Vec<u8>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let authority = Authority::generate(ClusterId::from_bytes([1; 16]), tls::now()).unwrap();
        let mode = pb::TlsMode::Required.into();
        let authorities = vec![authority.certificate().clone()];
        let policy = Some(pb::SecurityPolicy { mode, authorities, ..Default::default() });
        let server = std::thread::spawn(move || {
            let serve = |_| {
                let mut stream = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap();
                let reply = pb::HelloReply { policy: policy.clone(), ..Default::default() };
                drop(stream.welcome(&Keyring::derive(&[key; 32]), [2; 32], |_| Ok(reply)));
                stream.socket().tls().map(|session| session.alpn.clone())
            };
            (0..connections).filter_map(serve).collect()
        });
        let caller = Credentials::key(Role::Admin, Keyring::derive(&[7; 32]).of(Role::Admin).clone()).0;
        let result = Transport::Grpc.call(&caller, &address, &pb::GetSecurityRequest {}, CONNECT_TIMEOUT);
        (result.unwrap_err().to_string(), server.join().unwrap())
    }

    #[test]
    fn grpc_token_goes_only_to_a_verified_server() {
        for (key, connections, problem) in [(8, 1, "before a gRPC call"), (7, 2, "is not trusted")] {
            let (error, protocols) = call_uncertified(key, connections);
            assert_eq!(protocols, [ALPN_FRAMES]);
            assert!(error.contains(problem), "{error}");
        }
    }
}
