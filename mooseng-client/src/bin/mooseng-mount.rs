//! Mounts a MooseNG file system.

use std::process::ExitCode;

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    mooseng_env::version::set_commit(mooseng_commit::hash!());
    mooseng_client::run_supervised(std::env::args_os())
}
