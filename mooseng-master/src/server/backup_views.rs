//! Holds the store views of running backups, and reads their pages on other threads.
//!
//! A *view* is a cell's store frozen at one moment, from which all pages of one backup are read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mio::Token;
use mooseng_protocol::backup::is_id;
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;
use parking_lot::Mutex;
use prost::Message as _;

use super::Server;
use crate::backup::pages::{HEADER_SERVERS_MAX, Pages};
use crate::core::Now;
use crate::service::reply_frame;

/// The most views. A further backup displaces the one that has been idle longest, whose caller has probably ended.
const VIEWS_MAX: usize = 8;
/// The most requests that wait for a flush, and the most that are being read.
const REQUESTS_MAX: usize = 8;
/// A view keeps replaced rows on the disk, so an idle one ends.
const IDLE_MAX: Duration = Duration::from_secs(300);

/// How long a view waits for open tails, whose lengths only the chunkservers know. A tail is closed within 6 s, unless
/// its servers are down. A backup then goes on without its length.
const TAILS_WAIT: Duration = Duration::from_secs(10);

/// The views by backup and cell, each with the time of its last use.
type Views = BTreeMap<(String, CellId), (Arc<Pages>, Duration)>;

#[derive(Default)]
pub(super) struct BackupViews {
    /// Shared with each thread that reads a page.
    views: Arc<Mutex<Views>>,
    /// The requests for first pages.
    waiting: Vec<(PageRequest, Awaited)>,
}

/// What a view must wait for, so that it has everything that was synced before its request.
#[derive(Clone, Copy)]
enum Awaited {
    /// The lengths of the tails that were open at this entry, until this time.
    Tails(u64, Duration),
    /// This entry in the store.
    Entry(u64),
}

pub(super) struct PageRequest {
    pub(super) token: Token,
    pub(super) header: Header,
    pub(super) cell: CellId,
    pub(super) body: pb::ExportMetadataRequest,
}

fn busy() -> CallError {
    CallError::Unavailable { message: "too many backups are running".into() }
}

fn rejected(message: &str) -> CallError {
    CallError::Rejected { message: message.into() }
}

impl Server {
    /// Accepts a request for a page. The reply follows later.
    pub(super) fn export_page(&mut self, now: Now, request: PageRequest) -> Result<(), CallError> {
        if request.body.number > 0 {
            return self.read_page(now, request);
        }
        if !is_id(&request.body.id) || !request.body.from.is_empty() {
            return Err(rejected("the backup's id or its first key is invalid"));
        }
        let index =
            self.core.service.backup_source(&self.core.groups, request.cell, now.mono)?.applied_index();
        if self.backup_views.waiting.len() >= REQUESTS_MAX {
            return Err(busy());
        }
        self.backup_views.waiting.push((request, Awaited::Tails(index, now.mono + TAILS_WAIT)));
        Ok(())
    }

    /// Opens the views whose stores have caught up, and ends those that must.
    pub(super) fn tend_backup_views(&mut self, now: Now) {
        for (request, awaited) in std::mem::take(&mut self.backup_views.waiting) {
            let token = request.token;
            let header = request.header;
            if let Err(error) = self.open_view(now, request, awaited) {
                self.send(token, &reply_frame(header, Err(&error)));
            }
        }
        let has_ended = |_: &_, (_, used): &mut (_, Duration)| now.mono > *used + IDLE_MAX;
        let ended: Vec<_> = self.backup_views.views.lock().extract_if(.., has_ended).collect();
        if !ended.is_empty() {
            // The last user of a replaced store closes it, which blocks, so another thread drops the views. If no
            // thread can be started, they are dropped here.
            drop(self.threads.spawn("backup-page", move || drop(ended)));
        }
    }

    /// Opens the view for a first page and reads that page, or queues the request again if it must still wait.
    fn open_view(&mut self, now: Now, request: PageRequest, awaited: Awaited) -> Result<(), CallError> {
        let cell = request.cell;
        let state = self.core.service.backup_source(&self.core.groups, cell, now.mono)?;
        let index = match awaited {
            Awaited::Tails(index, until)
                if now.mono < until
                    && state.session_table().tails().values().any(|tail| tail.opened <= index) =>
            {
                self.backup_views.waiting.push((request, awaited));
                return Ok(());
            }
            Awaited::Tails(..) => state.applied_index(),
            Awaited::Entry(index) => index,
        };
        if self.core.groups.of(cell)?.storage().durable_index() < index {
            self.core.flush(now.mono);
            self.backup_views.waiting.push((request, Awaited::Entry(index)));
            return Ok(());
        }
        let servers = self.core.service.cluster.registry.iter().take(HEADER_SERVERS_MAX);
        let pages = Pages {
            view: state.store().view().into(),
            cell,
            cluster: self.security.registrar.cluster,
            created: self.core.groups.root().agreed(now).wall,
            servers: servers.map(|(_, server)| server.address.clone()).collect(),
            key: self.backups.key.clone(),
        };
        let mut views = self.backup_views.views.lock();
        // A repeated request keeps the view, because the reply to either may be the one that arrives.
        views.entry((request.body.id.clone(), cell)).or_insert((Arc::new(pages), now.mono));
        if let Some(idlest) = views.iter().min_by_key(|(_, (_, used))| *used).map(|(key, _)| key.clone())
            && views.len() > VIEWS_MAX
        {
            views.remove(&idlest);
        }
        drop(views);
        self.read_page(now, request)
    }

    fn read_page(
        &self,
        now: Now,
        PageRequest { token, header, cell, body }: PageRequest,
    ) -> Result<(), CallError> {
        // Each thread that reads a page holds one reference.
        if Arc::strong_count(&self.backup_views.views) > REQUESTS_MAX {
            return Err(busy());
        }
        let views = Arc::clone(&self.backup_views.views);
        let inbox = Arc::clone(&self.inbox);
        let key = (body.id.clone(), cell);
        // The lookup also renews the view's time of last use.
        let pages = views.lock().get_mut(&key).map(|(pages, used)| {
            *used = now.mono;
            Arc::clone(pages)
        });
        let pages = pages.ok_or_else(|| {
            rejected("the backup has paused for 5 minutes, others have displaced it, or this master has restarted: repeat it")
        })?;
        let read = move || {
            let reply = pages.read(&body).map_err(|error| rejected(&format!("{error:#}")));
            let has_next_page = reply.as_ref().is_ok_and(|reply| !reply.next.is_empty());
            if !has_next_page {
                views.lock().remove(&key);
            }
            inbox.answer(token, header, reply.map(|reply| reply.encode_to_vec()));
        };
        self.threads.spawn("backup-page", read).map_err(|_| busy())
    }
}
