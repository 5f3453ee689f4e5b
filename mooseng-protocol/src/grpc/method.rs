//! The gRPC methods of the schema, each with the kind of its frame. The build script lists them.

use crate::rpc::Rpc;
use crate::{pb, schema};

/// The administration service of a master.
pub const ADMIN: &str = pb::admin_server::SERVICE_NAME;
/// The administration service of a chunkserver.
pub const CHUNKSERVER_ADMIN: &str = pb::chunkserver_admin_server::SERVICE_NAME;
/// The namespace service, which only a master's `grpc_listen` address serves.
pub const METADATA: &str = pb::metadata_server::SERVICE_NAME;

const METHODS: &[Method] = &include!(concat!(env!("OUT_DIR"), "/methods.rs"));

/// A unary method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Method {
    /// The full name of its service, such as `mooseng.v1.Admin`.
    pub service: &'static str,
    /// Its name within the service, such as `ClusterStatus`.
    pub name: &'static str,
    /// The kind of the frame with the same request and reply.
    pub kind: u16,
}

impl Method {
    /// Compiles only if the request has a frame kind, and the same reply over both transports.
    const fn new<Request: Rpc<Reply = Reply>, Reply>(service: &'static str, name: &'static str) -> Self {
        Self { service, name, kind: Request::KIND }
    }

    /// The methods of the two administration services.
    pub fn administrative() -> impl Iterator<Item = Self> {
        METHODS.iter().copied().filter(|method| [ADMIN, CHUNKSERVER_ADMIN].contains(&method.service))
    }

    /// The method with this HTTP path, `/SERVICE/NAME`.
    pub(super) fn at(path: &str) -> Option<Self> {
        let (service, name) = path.strip_prefix('/')?.split_once('/')?;
        METHODS.iter().copied().find(|method| method.service == service && method.name == name)
    }

    pub(super) fn path(self) -> String {
        format!("/{}/{}", self.service, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::principal::Role;
    use crate::rpc;

    #[test]
    fn administration_services_have_exactly_the_requests_of_the_admin_role() {
        for &kind in rpc::KINDS {
            assert_eq!(
                Method::administrative().any(|method| method.kind == kind),
                rpc::senders(kind).contains(&Role::Admin),
                "{}: a request of the admin role needs an `rpc` line in `service Admin` or `service ChunkserverAdmin`",
                rpc::name(kind)
            );
        }
    }

    #[test]
    fn name_of_an_administrative_method_identifies_its_request() {
        // Tokens name a method without its service.
        for method in Method::administrative() {
            assert!(
                Method::administrative()
                    .all(|other| (other.name == method.name) == (other.kind == method.kind))
            );
        }
    }

    #[test]
    fn method_is_found_by_its_exact_path() {
        for method in METHODS {
            assert_eq!(Method::at(&method.path()), Some(*method));
        }
        for path in ["", "/", "/mooseng.v1.Admin", "/mooseng.v1.Admin/Lookup", "mooseng.v1.Admin/Check"] {
            assert_eq!(Method::at(path), None, "{path}");
        }
    }
}
