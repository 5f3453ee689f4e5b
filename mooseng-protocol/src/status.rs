//! Call errors: refusals, and failures classified by whether a retry may succeed.

use mooseng_types::{ChunkCause, FsError, ServerId};

use crate::frame::FrameError;
use crate::limits::MESSAGE_MAX;
use crate::pb;
use crate::role::Role;
use crate::rpc;

/// A failed call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The request was permanently refused.
    #[error(transparent)]
    Refused(#[from] FsError),
    /// Not executed; resend it to the leader.
    #[error("not the leader (which is {})", leader.as_deref().unwrap_or("not known yet"))]
    NotLeader {
        /// The leader's address, if known.
        leader: Option<String>,
    },
    /// Not executed, or outcome unknown; resend the same request.
    #[error("unavailable: {message}")]
    Unavailable {
        /// A human-readable reason.
        message: String,
    },
    /// Permanently rejected: malformed, or from another cluster or version.
    #[error("rejected: {message}")]
    Rejected {
        /// A human-readable reason.
        message: String,
    },
    /// The security policy refuses the caller's credential or transport. Final.
    #[error("access denied: {message}")]
    Denied {
        /// The reason, as a metric label.
        reason: String,
        /// What to do about it.
        message: String,
    },
    /// The sender's role may not send this request. Final.
    #[error("a {role} must not send {} ({kind:#x})", rpc::name(*kind))]
    Forbidden {
        /// The authenticated role.
        role: Role,
        /// The request's number.
        kind: u16,
    },
    /// A chunkserver failed the request.
    #[error("{}{cause}: {message}", server.map(|server| format!("{server}: ")).unwrap_or_default())]
    Chunk {
        /// The failing server of the chain; `None` for the one that was called.
        server: Option<ServerId>,
        /// The cause.
        cause: ChunkCause,
        /// Human-readable details.
        message: String,
    },
    /// The connection failed; it is not known whether the request was done. Send the same request again elsewhere.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

/// A connection error. The connection is unusable afterwards.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// The socket failed.
    #[error("{action} {peer}")]
    Io {
        /// What was being done: "connect to", "send to", "receive from".
        action: &'static str,
        /// The other side's address.
        peer: String,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The peer closed the connection.
    #[error("{peer} closed the connection")]
    Closed {
        /// The other side's address.
        peer: String,
    },
    /// No reply within the deadline.
    #[error("no reply from {peer} within {deadline_ms} ms")]
    TimedOut {
        /// The other side's address.
        peer: String,
        /// The deadline.
        deadline_ms: u64,
    },
    /// The peer sent an invalid frame.
    #[error("receive from {peer}")]
    Frame {
        /// The other side's address.
        peer: String,
        /// The framing error.
        source: FrameError,
    },
    /// The message does not fit in a frame; nothing was sent.
    #[error("the message to {peer} exceeds the frame size limit")]
    TooLong {
        /// The other side's address.
        peer: String,
        /// The exceeded limit.
        source: FrameError,
    },
    /// The peer sent a frame that does not belong here, or a body that does not decode.
    #[error("unexpected {what} from {peer}")]
    Unexpected {
        /// The other side's address.
        peer: String,
        /// A description of what was received.
        what: String,
    },
}

impl CallError {
    /// Whether the same request may succeed when it is sent again, here or elsewhere.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Refused(_) | Self::Rejected { .. } | Self::Forbidden { .. } | Self::Chunk { .. } => false,
            Self::Denied { .. } | Self::Transport(TransportError::TooLong { .. }) => false,
            Self::NotLeader { .. } | Self::Unavailable { .. } | Self::Transport(_) => true,
        }
    }

    /// Converts to an error reply. A local transport error is reported as unavailable. The text is truncated, because
    /// it may quote another peer's input.
    #[must_use]
    pub fn to_reply(&self) -> pb::ErrorReply {
        let mut reply = pb::ErrorReply { message: self.to_string(), ..Default::default() };
        match self {
            Self::Refused(error) => {
                reply.set_failure(pb::Failure::Refusal);
                reply.refusal = error.code();
            }
            Self::NotLeader { leader } => {
                reply.set_failure(pb::Failure::NotLeader);
                reply.leader_address = leader.clone().unwrap_or_default();
            }
            Self::Unavailable { message } => {
                reply.set_failure(pb::Failure::Unavailable);
                reply.message.clone_from(message);
            }
            Self::Transport(_) => reply.set_failure(pb::Failure::Unavailable),
            Self::Chunk { server, cause, message } => {
                reply.set_failure(pb::Failure::Chunk);
                let server = server.map_or(0, ServerId::raw);
                reply.chunk = Some(pb::ChunkFault { server, cause: cause.code() });
                reply.message.clone_from(message);
            }
            Self::Forbidden { role, kind } => {
                reply.set_failure(pb::Failure::Forbidden);
                let role = pb::Role::from(*role).into();
                reply.forbidden = Some(pb::Forbidden { role, kind: (*kind).into() });
            }
            Self::Denied { reason, message } => {
                reply.set_failure(pb::Failure::Rejected);
                reply.denied.clone_from(reason);
                reply.message.clone_from(message);
            }
            Self::Rejected { message } => {
                reply.set_failure(pb::Failure::Rejected);
                reply.message.clone_from(message);
            }
        }
        for text in [&mut reply.message, &mut reply.leader_address, &mut reply.denied] {
            text.truncate(text.floor_char_boundary(MESSAGE_MAX));
        }
        reply
    }

    /// Converts from an error reply. An unknown failure from a later release becomes unavailable.
    #[must_use]
    pub fn from_reply(reply: pb::ErrorReply) -> Self {
        match reply.failure() {
            pb::Failure::Refusal => Self::Refused(FsError::from_code(reply.refusal)),
            pb::Failure::NotLeader => {
                let leader = if reply.leader_address.is_empty() { None } else { Some(reply.leader_address) };
                Self::NotLeader { leader }
            }
            pb::Failure::Rejected if !reply.denied.is_empty() => {
                Self::Denied { reason: reply.denied, message: reply.message }
            }
            pb::Failure::Rejected => Self::Rejected { message: reply.message },
            pb::Failure::Forbidden => {
                let details = reply.forbidden.unwrap_or_default();
                match (Role::from_wire(details.role()), u16::try_from(details.kind)) {
                    (Some(role), Ok(kind)) => Self::Forbidden { role, kind },
                    _ => Self::Rejected { message: reply.message },
                }
            }
            pb::Failure::Chunk => {
                let fault = reply.chunk.unwrap_or_default();
                let server = (fault.server != 0).then(|| ServerId::from_raw(fault.server));
                Self::Chunk { server, cause: ChunkCause::from_code(fault.cause), message: reply.message }
            }
            pb::Failure::Unavailable | pb::Failure::Unknown => Self::Unavailable { message: reply.message },
        }
    }

    /// Converts to the status that a gRPC caller receives.
    #[must_use]
    pub fn to_grpc(&self) -> tonic::Status {
        use tonic::Code;
        let code = match self {
            Self::Refused(FsError::NotFound) => Code::NotFound,
            Self::Refused(FsError::Exists) => Code::AlreadyExists,
            Self::Refused(FsError::NotPermitted | FsError::AccessDenied) | Self::Forbidden { .. } => {
                Code::PermissionDenied
            }
            Self::Refused(FsError::NoSpace | FsError::QuotaExceeded) => Code::ResourceExhausted,
            Self::Refused(FsError::Invalid) | Self::Rejected { .. } => Code::InvalidArgument,
            Self::Denied { .. } => Code::Unauthenticated,
            Self::Refused(_) => Code::FailedPrecondition,
            Self::NotLeader { .. } | Self::Unavailable { .. } | Self::Transport(_) | Self::Chunk { .. } => {
                Code::Unavailable
            }
        };
        let mut status = tonic::Status::new(code, self.to_string());
        if let Self::NotLeader { leader: Some(leader) } = self
            && let Ok(value) = leader.parse()
        {
            status.metadata_mut().insert("mooseng-leader", value);
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_text_is_truncated() {
        let message = "ü".repeat(8 << 20);
        let reply = CallError::Rejected { message }.to_reply();
        assert_eq!(reply.message.len(), MESSAGE_MAX);
        let far = CallError::NotLeader { leader: Some("a".repeat(8 << 20)) }.to_reply();
        assert!(far.leader_address.len() <= MESSAGE_MAX && far.message.len() <= MESSAGE_MAX);
    }

    #[test]
    fn error_round_trips() {
        let errors = [
            CallError::Refused(FsError::NotEmpty),
            CallError::NotLeader { leader: Some("127.0.0.1:9421".into()) },
            CallError::NotLeader { leader: None },
            CallError::Unavailable { message: "busy".into() },
            CallError::Rejected { message: "another cluster".into() },
            CallError::Denied { reason: "revoked".into(), message: "join again".into() },
            CallError::Forbidden { role: Role::Client, kind: 0x0504 },
            CallError::Chunk { server: None, cause: ChunkCause::Full, message: "c5".into() },
            CallError::Chunk {
                server: Some(ServerId::from_raw(7)),
                cause: ChunkCause::Interrupted,
                message: "c5".into(),
            },
        ];
        for error in errors {
            let back = CallError::from_reply(error.to_reply());
            assert_eq!(back.to_string(), error.to_string());
            assert_eq!(back.is_retryable(), error.is_retryable());
        }
    }
}
