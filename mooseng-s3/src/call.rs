//! What an operation works with.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode, Uri};
use mooseng_client::FileSystem;
use mooseng_client::filesystem::Cancellation;
use mooseng_env::metrics::Source;
use mooseng_env::{Entropy as _, SystemEntropy};
use mooseng_types::InodeId;
use mooseng_types::metrics::Samples;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use s3s::{S3Result, s3_error};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::access_log::AccessLog;
use crate::body::{Pieces, Trailers};
use crate::config::Config;
use crate::connections::{CONNECTIONS_MAX, Connections};
use crate::error::{Result, if_found, require};
use crate::hosts::Domains;
use crate::keys::{Key, Keys};
use crate::memory::Pool;
use crate::metrics::Metrics;
use crate::sorted::Directories;

/// The most operations at once. Each has a thread, and one that has sent a change outlasts its connection, so the limit
/// on connections does not bound them.
pub(crate) const OPERATIONS_MAX: usize = 1024;
const LABELS_MAX: usize = 8192;

/// The state that all requests share.
pub(crate) struct Shared {
    pub(crate) keys: Keys,
    pub(crate) domains: Domains,
    /// The advertised scheme and address.
    pub(crate) url: String,
    pub(crate) directories: Directories,
    pub(crate) metrics: Metrics,
    /// The encoded labels of files (see `label`), by inode, change time and content version.
    pub(crate) labels: Cache<(InodeId, i64, u64), Bytes>,
    /// Has one permit, a *turn*, for each of the `OPERATIONS_MAX` operations.
    pub(crate) turns: Arc<Semaphore>,
    pub(crate) connections: Connections,
    /// Downloads have their own pool, because a stalled one keeps its memory.
    pub(crate) download_memory: Pool,
    pub(crate) xml_memory: Pool,
    pub(crate) access_log: Option<AccessLog>,
    next_request: AtomicU64,
}

/// What has become known about a request.
pub(crate) struct Progress {
    pub(crate) id: String,
    pub(crate) peer: IpAddr,
    /// The key that has signed it.
    pub(crate) key: OnceLock<Arc<Key>>,
    pub(crate) operation: OnceLock<&'static str>,
    /// The object's key, if a form names it.
    pub(crate) form_key: OnceLock<String>,
    /// The status of the outcome, if `keep_alive` has begun the response with status 200 before it was known.
    pub(crate) late_status: OnceLock<StatusCode>,
}

impl Progress {
    pub(crate) fn new(id: String, peer: IpAddr) -> Self {
        Self {
            id,
            peer,
            key: OnceLock::new(),
            operation: OnceLock::new(),
            form_key: OnceLock::new(),
            late_status: OnceLock::new(),
        }
    }
}

/// A request whose signature has been verified.
pub(crate) struct Authenticated {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Pieces,
    pub(crate) trailers: Trailers,
    pub(crate) progress: Arc<Progress>,
    key: Arc<Key>,
}

impl Authenticated {
    /// Creates the request with an empty body, and records its key in `progress`.
    pub(crate) fn new(head: &Parts, key: Arc<Key>, progress: &Arc<Progress>) -> Self {
        progress.key.set(Arc::clone(&key)).ok();
        let Parts { method, uri, headers, .. } = head.clone();
        Self {
            method,
            uri,
            headers,
            body: stream::empty().boxed(),
            trailers: Trailers::default(),
            progress: Arc::clone(progress),
            key,
        }
    }
}

/// The original request, which travels through `s3s` as an extension. The operation takes it out, once.
#[derive(Clone)]
pub(crate) struct Original(Arc<Mutex<Option<Authenticated>>>);

impl Original {
    pub(crate) fn new(request: Authenticated) -> Self {
        Self(Arc::new(Mutex::new(Some(request))))
    }

    pub(crate) fn take(&self) -> Option<Authenticated> {
        self.0.lock().take()
    }
}

/// One operation in progress, on its own thread.
pub(crate) struct Call {
    pub(crate) shared: Arc<Shared>,
    /// The key's view of its export. It follows no symbolic link at the end of a path, and gets only single names.
    pub(crate) fs: FileSystem,
    pub(crate) uid: u32,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Option<Pieces>,
    pub(crate) trailers: Trailers,
    /// The headers of the response.
    pub(crate) reply: HeaderMap,
    /// The operation's permit from `Shared::turns`. A download keeps it while it sends.
    pub(crate) turn: Arc<OwnedSemaphorePermit>,
    /// Its target exists only while the client waits for the response.
    client: Weak<CancelOnDrop>,
}

/// Exists while the client waits for the response. Dropping it cancels the operation's calls to the file system, which
/// frees a thread that an unreachable cell would otherwise keep.
#[derive(Default)]
pub(crate) struct CancelOnDrop(pub(crate) Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Shared {
    pub(crate) fn new(keys: Keys, config: &Config, access_log: Option<AccessLog>) -> Self {
        let memory = config.memory();
        Self {
            keys,
            domains: config.all_domains(),
            url: config.url(),
            directories: Directories::new(memory.sorted_names()),
            metrics: Metrics::default(),
            labels: Cache::new(LABELS_MAX),
            turns: Arc::new(Semaphore::new(OPERATIONS_MAX)),
            connections: Connections::new(CONNECTIONS_MAX),
            download_memory: Pool::new(memory.bodies() / 2),
            xml_memory: Pool::new(memory.bodies() / 2),
            access_log,
            next_request: SystemEntropy.next_u64().into(),
        }
    }

    pub(crate) fn next_request_id(&self) -> String {
        format!("{:016X}", self.next_request.fetch_add(1, Ordering::Relaxed))
    }

    /// Runs a request on a thread, if its export allows it. Also returns the headers of the response.
    pub(crate) async fn run<O: Send + 'static>(
        self: &Arc<Self>,
        name: &'static str,
        request: Authenticated,
        operation: impl FnOnce(&mut Call) -> Result<O> + Send + 'static,
    ) -> S3Result<(O, HeaderMap)> {
        let Authenticated { method, uri, headers, body, trailers, progress, key } = request;
        progress.operation.set(name).ok();
        require!(
            key.export.allows(progress.peer),
            AccessDenied,
            "The key's export does not allow this address."
        );
        require!(method.is_safe() || !key.export.read_only, AccessDenied, "The key's export is read-only.");
        let turn = Arc::clone(&self.turns).try_acquire_owned().map_err(|_| s3_error!(SlowDown))?.into();
        let shared = Arc::clone(self);
        // If the client disconnects, this future is dropped, and `waiting` with it.
        let waiting = Arc::new(CancelOnDrop::default());
        let begun = Instant::now();
        let client = Arc::downgrade(&waiting);
        let cancellation = waiting.0.clone();
        let work = move || -> Result<_> {
            let fs = key.fs.with_export(&key.export, key.uid, key.gid)?.paced_for(key.export.id);
            let uid = key.export.squash_uid(key.uid);
            let body = Some(body);
            let reply = HeaderMap::new();
            let mut call = Call { shared, fs, uid, uri, headers, body, trailers, reply, turn, client };
            call.check_host()?;
            Ok((operation(&mut call)?, call.reply))
        };
        let result = tokio::task::spawn_blocking(move || cancellation.run(work))
            .await
            .map_err(|_| s3_error!(InternalError))?;
        self.metrics.record_duration(name, begun.elapsed());
        Ok(result?)
    }
}

impl Source for Shared {
    fn collect(&self, samples: &mut Samples) {
        self.metrics.collect(
            OPERATIONS_MAX - self.turns.available_permits(),
            self.connections.count(),
            samples,
        );
    }

    fn readiness(&self) -> std::result::Result<(), &'static str> {
        if self.keys.table.borrow().is_fresh() {
            self.connections.readiness()
        } else {
            Err("the masters do not answer")
        }
    }
}

impl Call {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.headers.get(name)?.as_bytes()).ok()
    }

    /// Adds a header to the response, if it is a valid one.
    pub(crate) fn reply(&mut self, name: &str, value: &[u8]) {
        self.reply.extend(HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value).ok()));
    }

    /// Fails if the client has given up. It may since have made later changes, which this call must not undo.
    pub(crate) fn check_awaited(&self) -> Result<()> {
        require!(self.client.strong_count() > 0, RequestTimeout);
        Ok(())
    }

    /// Fails if the request may be meant for another bucket. With a host outside the gateway's `domains`, the bucket is
    /// taken from the path. But the client may have put it in the host, if that begins with a bucket's name.
    fn check_host(&self) -> Result<()> {
        let host = self.header("host").unwrap_or_default();
        for bucket in self.shared.domains.possible_buckets(host) {
            require!(
                !if_found(self.fs.metadata(&bucket))?.is_some_and(|metadata| metadata.is_dir()),
                InvalidRequest,
                "The host may stand for the bucket {bucket}: add the gateway's own name to `domains` in its s3.toml."
            );
        }
        Ok(())
    }

    /// Returns the view of the file system whose root is this bucket.
    pub(crate) fn bucket(&self, name: &str) -> Result<FileSystem> {
        require!(s3s::path::check_bucket_name(name), InvalidBucketName);
        Ok(if_found(self.fs.with_root(name))?
            .ok_or_else(|| s3_error!(NoSuchBucket, "The bucket does not exist."))?)
    }
}
