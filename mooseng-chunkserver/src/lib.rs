//! The MooseNG chunkserver: chunk store, write chain, zero-copy reads.
//!
//! In reading order, first the logic, which uses no sockets, threads or clocks: [`Request`] (`request.rs`, request
//! semantics), [`Completion`] and [`blame`] (`completion.rs`, results of chained requests), `store.rs` (on-disk state),
//! [`Talk`] (`talk.rs`, reports to the masters), `order.rs` (their commands), `fetch.rs` (fetching a copy),
//! `erasure.rs`, `erasure_storage.rs` and `patch.rs` (shards and patches), `pace.rs` (repair throttle), `placement.rs`
//! (disk choice), `keeper.rs` (scrubber), `admin.rs` and `disk_admin.rs` (admin requests). [`ChunkEngine`] combines
//! these for the simulator. Then the runtime: [`Config`], [`run`] (`start.rs`, the program), [`ChunkServer`]
//! (`server.rs`, assembly), `connection.rs`, `outbox.rs`, `write_chain.rs` (downstream servers), `master_link.rs`,
//! `orders.rs`, `fetcher.rs` and `housekeeping.rs`.

mod admin;
mod client_times;
mod completion;
mod config;
mod connection;
mod connections;
mod copy_events;
mod delivery;
mod descriptors;
mod disk_admin;
mod engine;
mod epoch;
mod erasure;
mod erasure_storage;
mod fetch;
mod fetch_queue;
mod fetcher;
mod holdings;
mod housekeeping;
mod identity;
mod io_pool;
mod keeper;
mod lend;
mod master_link;
mod mmap;
mod order;
mod orders;
mod outbox;
mod pace;
mod patch;
mod placement;
mod request;
mod scrub;
mod scrub_file;
mod server;
mod start;
mod store;
mod talk;
mod token_bucket;
mod write_chain;
mod zero_copy;

pub use completion::{Completion, blame, fault};
pub use config::Config;
pub use delivery::{Deliveries, Delivery};
pub use engine::{BytesRead, ChunkEngine, Now};
pub use fetch::{Fetch, FetchError};
pub use request::{Request, Tokens};
pub use server::ChunkServer;
pub use start::{StartError, run};
pub use store::StoreError;
/// Public only for this decoder's fuzz target.
#[doc(hidden)]
pub use store::sidecar;
pub use talk::{Say, Talk, Teller};
