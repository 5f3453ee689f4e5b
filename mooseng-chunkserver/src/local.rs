//! What commands on a chunkserver's own machine use: the socket in its data directory, and checks of its disks.
//!
//! A connection carries one request and its reply, each a protobuf message up to the end of the stream.

mod host_config;

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mooseng_env::mounts::Mounts;
use mooseng_env::{FsDisk, SystemEntropy};
use mooseng_protocol::pb;
use mooseng_types::ClusterId;
use prost::Message;

pub use self::host_config::{FurtherServer, HostConfig, ServerConfig};
use crate::disk_set::not_mounted;
use crate::error::StartError;
use crate::identity::owner::{check_empty, common_server, marked_id};

/// The socket's name in the data directory.
pub(crate) const SOCKET: &str = "admin.sock";
/// Enough for the status of all disks.
const MESSAGE_BYTES_MAX: u64 = 4 << 20;
/// How long a request that changes nothing may take. Every command begins with one.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// What to do with a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
pub enum Action {
    /// Nothing.
    List = 0,
    /// Refuse a directory that cannot be added, regardless of its owner.
    Check = 1,
    /// Take it into full service, even if it has belonged to another server of the cluster.
    Add = 2,
    /// Move its copies away.
    Drain = 3,
    /// Remove it, and list it no longer.
    Retire = 4,
    /// Restart the process, so that it runs the servers that its configuration has now.
    Restart = 5,
}

/// A request.
#[derive(Clone, Message)]
pub struct Request {
    /// What to do.
    #[prost(enumeration = "Action", tag = "1")]
    pub action: i32,
    /// The disk's directory.
    #[prost(string, tag = "2")]
    pub disk: String,
    /// Accept a directory that looks like a bare mount point, or give up the copies of a retired disk.
    #[prost(bool, tag = "3")]
    pub force: bool,
    /// The device and inode numbers of a new directory, because the server may have another mount namespace.
    #[prost(uint64, repeated, tag = "4")]
    pub seen_as: Vec<u64>,
}

/// The server's state after a request.
#[derive(Clone, Message)]
pub struct Reply {
    /// Why the request failed.
    #[prost(string, optional, tag = "1")]
    pub refusal: Option<String>,
    /// The server's number; 0 until it has registered.
    #[prost(uint32, tag = "2")]
    pub server: u32,
    /// Its name.
    #[prost(string, tag = "3")]
    pub name: String,
    /// The id with which it marks its disks.
    #[prost(bytes = "vec", tag = "4")]
    pub uuid: Vec<u8>,
    /// Its disks.
    #[prost(message, repeated, tag = "5")]
    pub disks: Vec<pb::DiskStatus>,
    /// A number that changes with each start of the process; 0 if it cannot restart.
    #[prost(fixed64, tag = "6")]
    pub instance: u64,
    /// Why the process has not followed the last request to restart.
    #[prost(string, tag = "7")]
    pub restart_refusal: String,
}

/// Sends a request to the server with this data directory. The reply takes as long as the scan of an added disk.
pub fn call(data: &Path, request: &Request) -> io::Result<Reply> {
    let stream = at_socket(data, UnixStream::connect)?;
    stream.set_read_timeout(
        matches!(request.action(), Action::List | Action::Check).then_some(QUERY_TIMEOUT),
    )?;
    send(&stream, request)?;
    let reply: Reply = receive(&stream)?;
    // A connection that ends without a reply decodes as an empty message. A real reply always has the id.
    if reply.uuid.is_empty() { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(reply) }
}

/// Checks that each directory is empty or a disk of the same server. Returns the ids of that cluster and server.
pub fn owner_of(roots: &[PathBuf]) -> Result<Option<(ClusterId, ClusterId)>, StartError> {
    let unmarked = roots.iter().filter(|root| marked_id(&FsDisk, root, "server").is_none());
    for root in unmarked {
        check_empty(&FsDisk, root)?;
    }
    let found = common_server(&FsDisk, roots)?;
    Ok(found.and_then(|(root, server)| Some((marked_id(&FsDisk, root, "cluster")?, server))))
}

/// Fails unless the server with this data directory could adopt another server's disk: the disk must belong to its
/// cluster, and no process may use it.
pub fn check_adoptable(data: &Path, root: &Path) -> Result<(), StartError> {
    crate::identity::check_adoptable(&FsDisk, data, root)
}

/// Gives a used disk of the cluster to the further server that will start with this data directory.
pub fn hand_to(data: &Path, root: &Path) -> Result<(), StartError> {
    crate::identity::siblings::hand_to(&FsDisk, &SystemEntropy, data, root)
}

/// Fails if `/etc/fstab` has a file system for this directory that is not mounted.
pub fn check_mounted(root: &Path) -> Result<(), StartError> {
    match Mounts::read().missing(root, None) {
        Some(point) => Err(StartError::named(not_mounted(&point))),
        None => Ok(()),
    }
}

/// Calls `act` with a path of the socket that fits the 107 bytes of an address.
pub(crate) fn at_socket<T>(data: &Path, act: impl FnOnce(String) -> io::Result<T>) -> io::Result<T> {
    let directory = File::open(data)?;
    act(format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd()))
}

pub(crate) fn send(mut stream: &UnixStream, message: &impl Message) -> io::Result<()> {
    stream.write_all(&message.encode_to_vec())?;
    stream.shutdown(Shutdown::Write)
}

pub(crate) fn receive<M: Message + Default>(stream: &UnixStream) -> io::Result<M> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes)?;
    M::decode(&bytes[..]).map_err(io::Error::other)
}
