//! Metadata backups, for the leader and the command line (`docs/design/backup.md`).
//!
//! - `pages` turns a view of a store into records, and [`archive`] reads them back.
//! - [`nodes`] calls masters and chunkservers. Through it, [`collect`] joins the pages of all cells, and [`stored`]
//!   finds and reads the archives on chunkservers.
//! - `job` does the work that `backup_plan` decides on.

pub mod archive;
pub mod collect;
pub(crate) mod job;
pub mod nodes;
pub(crate) mod pages;
pub mod stored;
#[cfg(test)]
pub(crate) mod tests;
