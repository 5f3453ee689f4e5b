//! Negotiates the kernel's capabilities and limits when the file system is mounted.

use fuser::{InitFlags, KernelConfig, Version};

use super::caches::{notify, probe};
use crate::common::config::ClientOptions;

/// The largest write and read of one request.
pub(crate) const REQUEST_MAX: u32 = 1 << 20;
/// Background requests (read-ahead, write-back, direct I/O) that may be in progress. Hundreds of stalled readers must
/// leave room for those of healthy files.
pub(crate) const BACKGROUND_MAX: u16 = 512;
/// With this many of them in progress the kernel skips optional read-ahead and write-back.
const CONGESTION_THRESHOLD: u16 = 48;
/// Capabilities requested from the kernel, each if available.
const CAPABILITIES: [InitFlags; 12] = [
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    // File handles outlive the kernel's cache, and the mount.
    InitFlags::FUSE_EXPORT_SUPPORT,
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_ASYNC_DIO,
    // Allows mapping handles that bypass the page cache.
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    InitFlags::FUSE_CACHE_SYMLINKS,
    InitFlags::FUSE_HAS_SYNCFS,
    // The kernel then asks less often for `security.capability`, and we clear set-user-ID and set-group-ID.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
];

/// What the kernel and the mount have agreed on.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Features {
    /// Whether handles that bypass the page cache can be mapped.
    pub(crate) direct_maps: bool,
    /// Whether we clear set-user-ID and set-group-ID on changes, instead of the kernel.
    pub(crate) drops_privileges: bool,
    /// Whether kernel leases are on: the kernel caches under read leases and is invalidated when they end.
    pub(crate) kernel_leases: bool,
    /// Whether the kernel caches writes. Only it then knows a file's size, so no handle bypasses the page cache.
    pub(crate) writes_back: bool,
    /// Whether ACLs are supported. The kernel then leaves the umask to us, and checks them if it checks anything.
    pub(crate) checks_acls: bool,
    /// Whether the kernel checks permissions.
    pub(crate) kernel_checks: bool,
    /// Whether handled signals end waiting calls.
    pub(crate) intr: bool,
    /// Whether the kernel can pass unanswered requests to another process.
    resends: bool,
    /// Whether the mount can raise the kernel's length of a file.
    pub(crate) raises_length: bool,
    /// Whether the kernel passes `sync(2)` and `syncfs(2)` on.
    pub(crate) passes_syncfs: bool,
}

impl Features {
    pub(crate) fn negotiate(options: &ClientOptions, kernel_checks: bool, config: &mut KernelConfig) -> Self {
        let mut features = Self {
            kernel_checks,
            intr: options.intr,
            resends: config.capabilities().contains(InitFlags::FUSE_HAS_RESEND),
            raises_length: probe::raises_length(),
            ..Self::default()
        };
        for capability in CAPABILITIES {
            // An older kernel may lack the capability.
            let granted = config.add_capabilities(capability).is_ok();
            features.direct_maps |= granted && capability == InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
            features.drops_privileges |= granted && capability == InitFlags::FUSE_HANDLE_KILLPRIV_V2;
            features.passes_syncfs |= granted && capability == InitFlags::FUSE_HAS_SYNCFS;
        }
        // With this flag, `SETXATTR` says when to clear the set-group-ID bit. The mount decides that itself, and an
        // earlier release could not take over a connection that has the flag.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
        // The write-back cache needs `direct_maps`: only a handle that bypasses the cache can refuse a write beyond a
        // quota, and programs must be able to map such a handle.
        features.writes_back = options.config.exclusive
            && features.direct_maps
            && config.add_capabilities(InitFlags::FUSE_WRITEBACK_CACHE).is_ok();
        // `FUSE_POSIX_ACL` implies `default_permissions`, so it is requested only if the kernel is to check
        // permissions.
        let acl_checks = if kernel_checks { InitFlags::FUSE_POSIX_ACL } else { InitFlags::empty() };
        features.checks_acls =
            options.acl && config.add_capabilities(acl_checks | InitFlags::FUSE_DONT_MASK).is_ok();
        let Version(major, minor) = config.kernel_abi();
        features.kernel_leases = (major, minor) >= notify::EXPIRES_SINCE && options.config.kernel_leases;
        config.set_max_write(REQUEST_MAX).ok();
        if let Err(most) = config.set_max_readahead(REQUEST_MAX) {
            config.set_max_readahead(most).ok();
        }
        config.set_max_background(BACKGROUND_MAX).ok();
        config.set_congestion_threshold(CONGESTION_THRESHOLD).ok();
        features
    }

    /// Returns each feature that depends on the kernel, by its name in docs/platforms.md, and whether it is on.
    pub(crate) fn list(self) -> [(&'static str, bool); 6] {
        [
            ("kernel_leases", self.kernel_leases),
            ("direct_mmap", self.direct_maps),
            ("resend", self.resends),
            ("raise_length", self.raises_length),
            ("syncfs", self.passes_syncfs),
            ("write_back_cache", self.writes_back),
        ]
    }
}
