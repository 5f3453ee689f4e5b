//! The router of a gRPC server: passes the schema's methods to a backend, and serves health and reflection itself.

use std::convert::Infallible;
use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, UnaryService};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_reflection::server::Builder;

use super::codec::{RawCodec, status_of};
use super::method::Method;
use crate::DESCRIPTORS;
use crate::frame::BODY_MAX;
use crate::handshake::OPENING_MAX;
use crate::status::CallError;

/// The services that every server lists beside its own.
const STANDARD_SERVICES: [&str; 3] = [
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// Executes one admitted call: takes the encoded request, and returns the encoded reply.
pub type Handler =
    Box<dyn FnOnce(Bytes) -> Pin<Box<dyn Future<Output = Result<Bytes, CallError>> + Send>> + Send>;

/// Decides which calls a server executes, and how.
pub trait Backend: Debug + Send + Sync {
    /// The services that reflection lists and health reports on.
    fn services(&self) -> Vec<&'static str>;

    /// Fails if the connection of a request may not carry any call, not even to health or reflection.
    fn check_transport(&self, request: &http::Request<Body>) -> Result<(), Status>;

    /// Admits or refuses a call by its headers, before its message is read.
    fn admit(&self, method: Method, request: &http::Request<Body>) -> Result<Handler, Status>;
}

/// The HTTP service of a gRPC server.
#[derive(Clone, Debug)]
pub struct Router {
    backend: Arc<dyn Backend>,
    standard: Routes,
}

impl Router {
    /// Creates the router for a backend.
    pub async fn new(backend: Arc<dyn Backend>) -> std::io::Result<Self> {
        let services = backend.services();
        let (reporter, health) = tonic_health::server::health_reporter();
        for service in &services {
            reporter.set_service_status(service, ServingStatus::Serving).await;
        }
        let reflection = || {
            let builder = Builder::configure()
                .include_reflection_service(false)
                .register_encoded_file_descriptor_set(DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
                .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
                .register_encoded_file_descriptor_set(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET);
            services
                .iter()
                .chain(&STANDARD_SERVICES)
                .fold(builder, |builder, name| builder.with_service_name(*name))
        };
        let current = reflection().build_v1().map_err(std::io::Error::other)?;
        // Many clients know only the earlier version.
        let earlier = reflection().build_v1alpha().map_err(std::io::Error::other)?;
        // The callers of these services are not authenticated, so their messages have the small limit of a handshake.
        let standard = Routes::new(health.max_decoding_message_size(OPENING_MAX))
            .add_service(current.max_decoding_message_size(OPENING_MAX))
            .add_service(earlier.max_decoding_message_size(OPENING_MAX));
        Ok(Self { backend, standard: standard.prepare() })
    }
}

impl Service<http::Request<Body>> for Router {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.standard, context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if let Err(status) = self.backend.check_transport(&request) {
            return Box::pin(std::future::ready(Ok(status.into_http())));
        }
        let Some(method) = Method::at(request.uri().path()) else {
            return Box::pin(Service::call(&mut self.standard, request));
        };
        let admitted = self.backend.admit(method, &request);
        Box::pin(async move {
            let mut grpc = Grpc::new(RawCodec).max_decoding_message_size(BODY_MAX);
            Ok(match admitted {
                Ok(handler) => grpc.unary(Call(Some(handler)), request).await,
                Err(status) => status.into_http(),
            })
        })
    }
}

/// An admitted call, whose handler runs once.
struct Call(Option<Handler>);

impl UnaryService<Bytes> for Call {
    type Response = Bytes;
    type Future = BoxFuture<Response<Bytes>, Status>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let reply = self.0.take().map(|handler| handler(request.into_inner()));
        Box::pin(async move {
            let reply = reply.ok_or_else(|| Status::internal("a unary call has one request"))?;
            reply.await.map(Response::new).map_err(|error| status_of(&error))
        })
    }
}
