//! Connects to the cluster, and keeps its access keys up to date.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use mooseng_client::FileSystem;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::{pb, s3, schema};
use mooseng_types::{Export, InodeId};
use parking_lot::Mutex;
use s3s::auth::SecretKey;
use s3s::{S3Result, s3_error};
use tokio::sync::watch;

use crate::config::Config;

const POLL_EVERY: Duration = Duration::from_secs(2);
/// The shortest time between two fetches, however many requests with unknown keys arrive.
const PAUSE: Duration = Duration::from_millis(50);
/// The age up to which a request uses the table without waiting for a newer one.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// How long a request waits for a newer table, if the present one has its key.
const KNOWN_WAIT: Duration = Duration::from_millis(500);
/// The same, if the present table lacks its key.
const UNKNOWN_WAIT: Duration = Duration::from_secs(20);

pub(crate) struct Key {
    /// The access key.
    pub(crate) name: String,
    secret: SecretKey,
    /// The whole file system.
    pub(crate) fs: FileSystem,
    pub(crate) export: Arc<Export>,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl Key {
    pub(crate) fn secret(&self) -> &str {
        self.secret.expose()
    }
}

/// The keys and exports in the masters' last reply.
#[derive(Default)]
pub(crate) struct Table {
    pub(crate) fs: Option<FileSystem>,
    pub(crate) keys: HashMap<String, Arc<Key>>,
    pub(crate) exports: Vec<Arc<Export>>,
    /// When the request for this table was sent; `None` until a fetch has succeeded.
    asked: Option<Instant>,
    /// The error of the last fetch, if it failed.
    failure: Option<String>,
}

impl Table {
    pub(crate) fn is_fresh(&self) -> bool {
        self.asked.is_some_and(|asked| asked.elapsed() < FRESH_FOR)
    }

    fn fetch(fs: &FileSystem, config: &Config, url: String) -> anyhow::Result<Self> {
        let asked = Some(Instant::now());
        let gateway_key = config.gateway_key()?;
        let reply = fs.ask_leader(schema::ServeS3Request { url, gateway_key }).context(
            "cannot read the S3 keys, which needs a gateway's credentials for the whole file system",
        )?;
        let mut exports = reply
            .exports
            .iter()
            .map(|export| Ok(Arc::new(export.try_into()?)))
            .collect::<anyhow::Result<Vec<_>>>()?;
        let whole =
            Export { squash: mooseng_types::Squash::None, ..Export::new(s3::WHOLE, b"/", InodeId::ROOT) };
        exports.push(Arc::new(whole));
        let key = |key: pb::S3Key| {
            let export = Arc::clone(exports.iter().find(|export| export.name == key.export)?);
            let name = s3::access_key(key.id);
            let secret = key.secret.into();
            Some((
                name.clone(),
                Arc::new(Key { name, secret, fs: fs.clone(), export, uid: key.uid, gid: key.gid }),
            ))
        };
        Ok(Self {
            fs: Some(fs.clone()),
            keys: reply.keys.into_iter().filter_map(key).collect(),
            exports,
            asked,
            failure: None,
        })
    }
}

/// Checks that a gateway with this configuration could serve.
pub fn probe(config: &Config) -> anyhow::Result<()> {
    Table::fetch(&config.connect()?.with_timeout(UNKNOWN_WAIT), config, String::new()).map(drop)
}

#[derive(Clone)]
pub(crate) struct Keys {
    pub(crate) table: watch::Receiver<Table>,
    wake: SyncSender<()>,
    /// The `asked` of the last table that a request has waited to see replaced. While that table is still the present
    /// one, the masters are not answering.
    overdue: Arc<Mutex<Option<Instant>>>,
}

impl Keys {
    /// Starts a thread that connects at the first [`Self::refresh`], and ends when the last clone is dropped.
    pub(crate) fn start(config: Config) -> std::io::Result<Self> {
        let (wake, woken) = sync_channel(1);
        let (sender, table) = watch::channel(Table::default());
        std::thread::Builder::new().name("s3-keys".into()).spawn(move || poll(&config, &woken, &sender))?;
        Ok(Self { table, wake, overdue: Arc::default() })
    }

    /// Makes the thread fetch the table soon.
    pub(crate) fn refresh(&self) {
        // If the channel is full, a wake-up is pending already.
        self.wake.try_send(()).ok();
    }
}

/// Fetches the table every `POLL_EVERY`, and whenever it is woken.
fn poll(config: &Config, woken: &Receiver<()>, table: &watch::Sender<Table>) {
    let mut connected = None;
    // This waits for the first `refresh`. It fails if all `Keys` are dropped before that.
    let is_wanted = woken.recv().is_ok();
    while is_wanted && !table.is_closed() {
        // The first successful connection is put back into `connected`, and serves all later fetches.
        let fs =
            connected.take().map_or_else(|| config.connect().context("cannot connect to the cluster"), Ok);
        match fs.and_then(|fs| Table::fetch(connected.insert(fs), config, config.url())) {
            Ok(new) => drop(table.send_replace(new)),
            Err(error) => table.send_modify(|table| {
                let failure = Some(format!("{error:#}"));
                if table.failure != failure {
                    tracing::warn!("{error:#}; trying again");
                    table.failure = failure;
                }
            }),
        }
        SystemClock::default().sleep(PAUSE);
        woken.recv_timeout(POLL_EVERY).ok();
    }
}

impl Keys {
    /// Returns all keys. The first call connects to the cluster.
    pub(crate) async fn all(&self) -> Vec<Arc<Key>> {
        let is_loaded = self.table.borrow().asked.is_some();
        if !is_loaded {
            self.refresh();
            tokio::time::timeout(UNKNOWN_WAIT, self.table.clone().wait_for(|table| table.asked.is_some()))
                .await
                .ok();
        }
        self.table.borrow().keys.values().cloned().collect()
    }

    /// Returns a key. If the table lacks it or is old, it first waits for a table that was requested after this call
    /// began. Only such a table shows that a key is unknown, because the key may have just been created.
    pub(crate) async fn find(&self, access_key: &str) -> S3Result<Arc<Key>> {
        let arrived = Some(Instant::now());
        let is_known = self.table.borrow().keys.contains_key(access_key);
        let asked = self.table.borrow().asked;
        // During an outage, only the first requests wait. Later ones use the old keys.
        let is_usable = self.table.borrow().is_fresh() || *self.overdue.lock() == asked;
        if !is_known || !is_usable {
            self.refresh();
            let wait = if is_known { KNOWN_WAIT } else { UNKNOWN_WAIT };
            tokio::time::timeout(wait, self.table.clone().wait_for(|table| table.asked >= arrived))
                .await
                .ok();
            *self.overdue.lock() = asked;
        }
        let table = self.table.borrow();
        match table.keys.get(access_key) {
            Some(key) => Ok(Arc::clone(key)),
            None if table.asked >= arrived => {
                Err(s3_error!(InvalidAccessKeyId, "The access key is unknown or revoked."))
            }
            None => Err(s3_error!(
                ServiceUnavailable,
                "{}",
                table.failure.as_deref().unwrap_or("The masters do not answer.")
            )),
        }
    }
}
