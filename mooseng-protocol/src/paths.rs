//! Which address a node uses for each server, and what it knows about the network paths to them
//! (`docs/design/network.md`).
//!
//! [`PathTable`], [`NameTable`], [`diagnose`], [`Exchange`] and [`ReportTable`] are pure. [`Paths`] and `lookups` hold them for
//! the threads of a node, and [`crate::transport`] does the I/O.

mod diagnosis;
mod exchange;
mod lookups;
mod names;
mod node;
mod path;
mod problems;
mod report_table;
mod table;

pub use diagnosis::{Diagnosis, diagnose};
pub use exchange::Exchange;
pub(crate) use lookups::look_up;
pub use names::{Lookup, NameTable, Resolver, SLOW_LOOKUP};
pub use node::Paths;
pub(crate) use node::Probe;
pub use path::{AddressKind, Path, Segments};
pub use report_table::{ReportTable, Reporter};
pub use table::{Advice, Choices, PathTable};
