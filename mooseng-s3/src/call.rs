//! What an operation works with.

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Uri};
use mooseng_client::FileSystem;
use mooseng_client::filesystem::Cancellation;
use mooseng_env::metrics::Source;
use mooseng_types::InodeId;
use mooseng_types::metrics::Samples;
use quick_cache::sync::Cache;
use s3s::{S3Request, S3Response, S3Result, TrailingHeaders, s3_error};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{Result, if_found, require};
use crate::hosts::Domains;
use crate::keys::Keys;
use crate::metrics::Metrics;
use crate::sorted::Directories;

/// Each has a thread. One that has sent a change outlasts its connection.
pub(crate) const OPERATIONS_MAX: usize = 1024;
const LABELS_MAX: usize = 8192;

pub(crate) struct Shared {
    pub(crate) keys: Keys,
    pub(crate) domains: Domains,
    pub(crate) directories: Directories,
    pub(crate) metrics: Metrics,
    /// The attributes of files, by inode, change time and content version.
    pub(crate) labels: Cache<(InodeId, i64, u64), Bytes>,
    pub(crate) turns: Arc<Semaphore>,
}

pub(crate) struct Call {
    pub(crate) shared: Arc<Shared>,
    /// The key's view of its export. It follows no symbolic link at the end of a path, and gets only single names.
    pub(crate) fs: FileSystem,
    pub(crate) uid: u32,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) trailers: Option<TrailingHeaders>,
    pub(crate) reply: HeaderMap,
    pub(crate) turn: Arc<OwnedSemaphorePermit>,
    client: Weak<Waiting>,
}

/// Lasts while the client waits. Its end frees the thread, which an unreachable cell would otherwise keep.
#[derive(Default)]
struct Waiting(Cancellation);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Shared {
    pub(crate) fn new(keys: Keys, domains: Domains) -> Self {
        Self {
            keys,
            domains,
            directories: Directories::new(),
            metrics: Metrics::default(),
            labels: Cache::new(LABELS_MAX),
            turns: Arc::new(Semaphore::new(OPERATIONS_MAX)),
        }
    }

    /// Runs an authenticated request on a thread, if its export allows it.
    pub(crate) async fn run<I: Send + 'static, O: Send + 'static>(
        self: &Arc<Self>,
        name: &'static str,
        request: S3Request<I>,
        operation: fn(&mut Call, I) -> Result<O>,
    ) -> S3Result<S3Response<O>> {
        let S3Request {
            input,
            method,
            uri,
            headers,
            extensions,
            credentials,
            trailing_headers: trailers,
            ..
        } = request;
        let found = credentials.and_then(|credentials| {
            let table = self.keys.table.borrow();
            table.fs.clone().zip(table.keys.get(&credentials.access_key).cloned())
        });
        let (fs, key) = found.ok_or_else(|| s3_error!(AccessDenied))?;
        require!(
            extensions.get::<IpAddr>().is_some_and(|address| key.export.allows(*address)),
            AccessDenied,
            "The key's export does not allow this address."
        );
        require!(method.is_safe() || !key.export.read_only, AccessDenied, "The key's export is read-only.");
        let turn = Arc::clone(&self.turns).try_acquire_owned().map_err(|_| s3_error!(SlowDown))?.into();
        let (shared, waiting, begun) = (Arc::clone(self), Arc::new(Waiting::default()), Instant::now());
        let (client, cancellation) = (Arc::downgrade(&waiting), waiting.0.clone());
        let work = move || -> Result<_> {
            let (fs, uid) = (fs.with_export(&key.export, key.uid, key.gid)?, key.export.squash_uid(key.uid));
            let mut call =
                Call { shared, fs, uid, uri, headers, trailers, reply: HeaderMap::new(), turn, client };
            call.check_host()?;
            Ok(S3Response::with_headers(operation(&mut call, input)?, call.reply))
        };
        let result = tokio::task::spawn_blocking(move || cancellation.run(work))
            .await
            .map_err(|_| s3_error!(InternalError))?;
        self.metrics.ran(name, begun.elapsed());
        Ok(result?)
    }
}

impl Source for Shared {
    fn collect(&self, samples: &mut Samples) {
        self.metrics.collect(OPERATIONS_MAX - self.turns.available_permits(), samples);
    }

    fn readiness(&self) -> std::result::Result<(), &'static str> {
        if self.keys.table.borrow().is_fresh() { Ok(()) } else { Err("the masters do not answer") }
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

    /// Fails if the host may name a bucket, although the path was taken to name it.
    fn check_host(&self) -> Result<()> {
        let host = self.header("host").unwrap_or_default();
        for bucket in self.shared.domains.possible_buckets(host) {
            require!(
                !if_found(self.fs.metadata(&bucket))?.is_some_and(|it| it.is_dir()),
                InvalidRequest,
                "The host may stand for the bucket {bucket}: add the gateway's own name to `domains` in its s3.toml."
            );
        }
        Ok(())
    }

    pub(crate) fn bucket(&self, name: &str) -> Result<FileSystem> {
        require!(s3s::path::check_bucket_name(name), InvalidBucketName);
        Ok(if_found(self.fs.with_root(name))?
            .ok_or_else(|| s3_error!(NoSuchBucket, "The bucket does not exist."))?)
    }
}
