//! The unauthenticated gRPC facade at `grpc_listen`. It serves a fixed set of methods, as a client that may use any
//! session. Each call goes into the loop as the frame would have. It has no TLS, so it refuses every call while the
//! cluster requires TLS.
//!
//! The authenticated service on the master's own port is [`mooseng_protocol::grpc::Gateway`].

use std::io;
use std::sync::Arc;

use mooseng_protocol::grpc::{ADMIN, Backend, Handler, METADATA, Method, Relay, serve_listener, status_of};
use mooseng_protocol::status::CallError;
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use super::Inbox;
use super::capacity::Capacity;

/// How logs name a caller.
pub(super) const CALLER: &str = "a caller at grpc_listen";
/// The methods that the facade was released with. Anyone on the machine can call them, so the lists never grow, even if
/// the client role gains a request.
const METADATA_METHODS: &str = "OpenSession ResumeSession CloseSession Lookup GetAttr SetAttr Create Link Unlink \
    Rmdir Rename Readdir Readlink SetXattr RemoveXattr GetXattr ListXattr StatFs Open Release Locate GrantWrite \
    CommitWrite WriteInline ReleaseLease Batch ReserveInodes";
const ADMIN_METHODS: &str = "ClusterStatus Check ChunkHealth ListChunks BalanceStatus ListClasses ExplainClass \
    ListSettings GetTopology";

#[derive(Debug)]
struct Facade {
    inbox: Arc<Inbox>,
    relay: Arc<Relay>,
}

impl Backend for Facade {
    fn services(&self) -> Vec<&'static str> {
        vec![ADMIN, METADATA]
    }

    fn check_transport(&self, _: &http::Request<Body>) -> Result<(), Status> {
        self.relay.refuse_plaintext(CALLER).map_err(|error| status_of(&error))
    }

    /// The handler is cancellation safe: an abandoned call is still executed, as on any lost connection.
    fn admit(&self, method: Method, _: &http::Request<Body>) -> Result<Handler, Status> {
        let served = match method.service {
            METADATA => METADATA_METHODS,
            ADMIN => ADMIN_METHODS,
            other => return Err(Status::unimplemented(format!("a master does not serve {other}"))),
        };
        if !served.split(' ').any(|name| name == method.name) {
            return Err(Status::permission_denied(format!(
                "grpc_listen does not serve {}: call the master's own port, with a token from `mooseng grpc token`",
                method.name
            )));
        }
        let inbox = Arc::clone(&self.inbox);
        Ok(Box::new(move |body| {
            Box::pin(async move {
                let (reply, answer) = oneshot::channel();
                inbox.request(method.kind, body, reply)?;
                answer
                    .await
                    .map_err(|_| CallError::Unavailable { message: "the master is stopping".into() })?
            })
        }))
    }
}

/// Serves gRPC on a bound listener until `stop` fires.
pub(crate) fn serve(
    listener: std::net::TcpListener,
    inbox: Arc<Inbox>,
    relay: Arc<Relay>,
    stop: oneshot::Receiver<()>,
) -> io::Result<()> {
    // Anyone on the machine can connect, and must not take the descriptors of the master's own port.
    let connections_max = Capacity::of(mooseng_env::daemon::open_files_limit()).unauthenticated;
    serve_listener(listener, Arc::new(Facade { inbox, relay }), connections_max, stop)
}

/// Binds the facade's address.
pub(crate) fn bind(address: &str) -> std::io::Result<std::net::TcpListener> {
    let address = mooseng_env::config::listen_address(address)?;
    std::net::TcpListener::bind(address)
}
