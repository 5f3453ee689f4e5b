//! The advice for a certificate that must be replaced. It depends on how the holder got the certificate.

use std::path::Path;

use super::Subject;
use crate::role::Role;

/// The advice of a node that does not know where the certificate came from.
#[doc(hidden)]
pub const REPLACE: &str = "get a new certificate: renew those of a joined machine with `mooseng join --renew TOKEN`; for \
    admin.pem or any other, run `mooseng cert issue NAME --role ROLE --output FILE --force` where a valid admin credential \
    is, with --export for the client of an export, and copy the file";

/// Returns the advice for the expired certificate of a client or an administrator in the file at `path`.
#[doc(hidden)]
#[must_use]
pub fn expiry_remedy(path: &Path, subject: &Subject) -> String {
    // Without the export, the new certificate would open the whole file system.
    let export = if subject.export == 0 { "" } else { " --export EXPORT" };
    if subject.role == Role::Client && is_from_join(path) {
        // Without --role, a server would need a token for its other roles.
        return format!(
            "get a token on a master with `mooseng cluster token --role client{export}`, and run \
             `mooseng join --renew TOKEN --role client` here as root"
        );
    }
    let role = subject.role;
    format!(
        "have an administrator with a valid credential replace the file: \
         `mooseng cert issue NAME --role {role}{export} --output FILE --force`"
    )
}

/// Whether this is the file that `join` writes beside the configuration of the machine's mounts.
fn is_from_join(path: &Path) -> bool {
    path.ends_with("client.pem") && path.with_file_name("mount.toml").exists()
}
