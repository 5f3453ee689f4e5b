//! The control plane: heartbeats and reports to the masters, and the commands they send. Uses no sockets, threads or
//! clocks.

pub(crate) mod cell_epochs;
pub(crate) mod command;
pub(crate) mod epoch;
mod full_report;
pub(crate) mod heartbeat;
pub(crate) mod marks;
pub(crate) mod master_list;
pub(crate) mod reconnect;
