//! fuser's reply types as one type, so that a table can hold the reply of any request without allocating.

use fuser::{
    Errno, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyOpen, ReplyStatfs, ReplyXattr,
};

use super::failed_writes::WatchedReply;

/// Converts to and from [`AnyReply`].
pub(crate) trait Reply: Sized + 'static {
    fn into_any(self) -> AnyReply;
    fn from_any(any: AnyReply) -> Option<Self>;
    fn from_any_mut(any: &mut AnyReply) -> Option<&mut Self>;
}

/// The reply of a request that was answered before its handler ran.
#[derive(Debug)]
pub(crate) struct Sent;

impl Sent {
    fn error(self, _: Errno) {}
}

macro_rules! replies {
    ($($variant:ident($reply:ty)),* $(,)?) => {
        /// The reply of any request.
        #[derive(Debug)]
        pub(crate) enum AnyReply {
            $($variant($reply)),*
        }

        impl AnyReply {
            pub(crate) fn error(self, error: Errno) {
                match self {
                    $(Self::$variant(reply) => reply.error(error)),*
                }
            }
        }

        $(impl Reply for $reply {
            fn into_any(self) -> AnyReply {
                AnyReply::$variant(self)
            }

            fn from_any(any: AnyReply) -> Option<Self> {
                if let AnyReply::$variant(reply) = any { Some(reply) } else { None }
            }

            fn from_any_mut(any: &mut AnyReply) -> Option<&mut Self> {
                if let AnyReply::$variant(reply) = any { Some(reply) } else { None }
            }
        })*
    };
}

replies!(
    Attr(ReplyAttr),
    Create(ReplyCreate),
    Data(ReplyData),
    Directory(ReplyDirectory),
    DirectoryPlus(ReplyDirectoryPlus),
    Empty(ReplyEmpty),
    Entry(ReplyEntry),
    Ioctl(ReplyIoctl),
    Lock(fuser::ReplyLock),
    Lseek(fuser::ReplyLseek),
    Open(ReplyOpen),
    Sent(Sent),
    Statfs(ReplyStatfs),
    Statx(fuser::ReplyStatx),
    Write(WatchedReply),
    Copy(fuser::ReplyCopyFileRange),
    Xattr(ReplyXattr),
);
