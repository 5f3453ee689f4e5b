//! The two transports of administrative calls. Both use the same addresses, and give the same replies and errors.

use std::time::Duration;

use clap::ValueEnum;
use mooseng_protocol::grpc::{Client, ClientError};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;

/// The time for each step of opening a connection, after which a server counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How calls travel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub(crate) enum Transport {
    /// The protocol of the daemons, in which both sides prove their key
    #[default]
    Frames,
    /// gRPC, with a short-lived token for each call
    Grpc,
}

impl Transport {
    /// Sends one request over a connection of its own.
    pub(super) fn call<R: Rpc>(
        self,
        caller: &Caller,
        address: &str,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        let connect = || FrameStream::connect(address, caller, CONNECT_TIMEOUT);
        if self == Self::Frames {
            return connect()?.0.call(request, &[], timeout);
        }
        let call = || Client::from(caller).call(address, request, CONNECT_TIMEOUT, timeout);
        let mut result = call();
        if matches!(result, Err(ClientError::NotGrpc)) {
            // A daemon that is stopping also closes connections. The handshake of frames tells it from an old one, and
            // another attempt from one that has restarted meanwhile.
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
