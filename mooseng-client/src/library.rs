//! The file system without FUSE. Each module uses only those before it: `operations` serves one cell, `namespace` has a
//! client for each cell, `posix` adds the rules that programs and the mount share, and `filesystem` is the front end for programs.

pub mod filesystem;
pub(crate) mod namespace;
pub(crate) mod operations;
pub(crate) mod posix;
