//! The cells of a run: those of its shape, and those that a scenario creates.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use mooseng_master::core::Group;
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_types::CellId;
use mooseng_types::format_version::SUPPORTED;

use super::deliver::framed;
use super::{Event, World};
use crate::config::CLUSTER;
use crate::master::Master;
use crate::oracle::Oracle;

/// How long an administrator's connection stays open.
const ADMIN_PATIENCE: Duration = Duration::from_secs(1);

impl World {
    /// Returns the cells whose final state is checked, the root cell first.
    pub(super) fn cells(&self) -> Vec<CellId> {
        self.oracles.keys().copied().collect()
    }

    /// Returns the masters that must have a cell's rows: its members if it is in the map, and otherwise all.
    pub(super) fn hosts(&self, cell: CellId) -> impl Iterator<Item = &Master> {
        let is_mapped = self.state_of(CellId::ROOT).is_some_and(|root| root.cell_map().cell(cell).is_some());
        let members = self.state_of(cell).filter(|_| is_mapped).map(|state| state.membership());
        self.masters.values().filter(move |it| members.is_none_or(|all| all.by_number(it.number).is_some()))
    }

    /// Returns the cell in which a client works.
    pub(super) fn cell_of(&self, client: usize) -> CellId {
        self.client_cells.get(&client).copied().unwrap_or_else(|| self.shape.cell_of(client))
    }

    /// Starts a client in a cell that was created at run time.
    pub(super) fn start_client_in(&mut self, client: usize, cell: CellId) {
        self.oracles.entry(cell).or_insert_with(|| Rc::new(RefCell::new(Oracle::new())));
        self.client_cells.insert(client, cell);
        self.start_client(client);
    }

    /// Ends the clients of a cell that is about to be removed, and expects nothing more of its files.
    pub(super) fn abandon_cell(&mut self, cell: CellId) {
        if self.has_violation() {
            return;
        }
        let clients: Vec<_> =
            self.client_cells.keys().copied().filter(|it| self.cell_of(*it) == cell).collect();
        clients.into_iter().for_each(|client| self.end_client(client));
        self.oracles.remove(&cell);
    }

    /// Kills a client for good.
    pub(super) fn end_client(&mut self, client: usize) {
        if let Some(task) = self.clients.remove(&client) {
            self.end_task(task);
        }
        self.queue.retain(|_, event| !matches!(event, Event::StartClient { number } if *number == client));
    }

    /// Returns a master that leads a cell.
    pub(super) fn leader_of(&self, cell: CellId) -> Option<u64> {
        let leads = |master: &&Master| {
            master.running.as_ref().and_then(|it| it.core.groups().get(cell)).is_some_and(Group::leads)
        };
        self.masters.values().find(leads).map(|master| master.number)
    }

    /// Delivers an administrator's request to a cell's leader, on a new connection. The reply is dropped.
    pub(super) fn admin_in<R: Rpc>(&mut self, cell: CellId, request: &R) {
        let Some(master) = self.leader_of(cell) else { return };
        self.next_conn += 1;
        let (conn, header) = (self.next_conn, Header { kind: R::KIND, ..Header::default() });
        let hello = pb::Hello::new(pb::Role::Admin, "mooseng", Some(CLUSTER), SUPPORTED);
        let hello = pb::Hello { cell: cell.raw().into(), ..hello };
        let from = Principal::internal(Role::Admin, "mooseng");
        self.with_core(master, |core, now| {
            if core.welcome(framed(conn), &hello).is_ok() {
                core.request(now, &from, framed(conn), header, request.encode_to_vec().into());
            }
        });
        let incarnation = self.masters.get(&master).map_or(0, |master| master.incarnation);
        self.after(ADMIN_PATIENCE, Event::Closed { conn, master, incarnation });
    }
}
