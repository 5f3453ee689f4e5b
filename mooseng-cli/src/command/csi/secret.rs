//! `mooseng csi secret`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::tls::IdentityFile;
use mooseng_types::{Export, FormatVersion, Squash};

use crate::admin::{self, Cells, Masters};
use crate::command::cert::file::issue_in_memory;
use crate::command::export::{directory, list, put};
use crate::exit::Exit;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct SecretArgs {
    /// The directory of the volumes, on a mount or from the file system root
    path: PathBuf,
    /// The name of its export, which is created unless it exists
    #[arg(long, value_name = "NAME", default_value = "kubernetes")]
    export: String,
    /// The name of the Secret
    #[arg(long, default_value = "mooseng-csi", value_parser = super::object_name)]
    name: String,
}

pub(super) fn print(target: &Target, args: &SecretArgs) -> Result<()> {
    Export::check_name(&args.export).map_err(|error| Exit::Usage.error(error.into()))?;
    let masters = admin::masters(target)?;
    let status = admin::call_leader(&masters, &pb::ClusterStatusRequest {})?;
    let needed = FormatVersion::INTEGRITY;
    ensure!(
        status.level >= needed.raw().into(),
        "volumes need format version {needed}: mooseng cluster upgrade"
    );
    let export = export(&masters, &Cells::open(target)?, args)?;
    let client = issue(&masters, &export, Role::Client, "nodes")?;
    let admin = issue(&masters, &export, Role::Admin, "controller")?;
    let addresses: Vec<String> = status.masters.into_iter().map(|master| master.address).collect();
    mooseng_csi::manifest(&args.name, &addresses, &client, &admin).lines().for_each(output::line);
    let is_local = |address: &String| {
        address.parse::<std::net::SocketAddr>().is_ok_and(|socket| socket.ip().is_loopback())
    };
    if addresses.iter().any(is_local) {
        output::note(
            "the masters have loopback addresses, which pods cannot reach: see install.md in the manual",
        );
    }
    Ok(())
}

/// Returns the export of the directory, and creates it if it is missing.
fn export(masters: &Masters, cells: &Cells, args: &SecretArgs) -> Result<Export> {
    let name = &args.export;
    let path = admin::from_root(cells, &args.path)?;
    let is_shared = cells.junction_at(&path).is_some_and(|junction| junction.primary == 0);
    ensure!(!is_shared, "a shared directory has neither quotas nor snapshots: choose another directory");
    let root = directory::find(cells, &path, None)?;
    let (exports, _) = list::fetch(masters)?;
    let Some(old) = exports.into_iter().find(|export| export.name.eq_ignore_ascii_case(name)) else {
        return put::send(masters, &Export { squash: Squash::None, ..Export::new(name, &path, root) }, false);
    };
    // An export below a junction refers to its root in the junction's first cell, whose number is the junction's id.
    // `root` may come from another cell of that junction, so only the inodes' numbers within their cells are compared.
    let first_cell = cells.junction_at(&path).map_or(0, |junction| junction.id);
    ensure!(
        u32::from(old.cell.raw()) == first_cell && old.root.count() == root.count(),
        "export {name} has another directory: choose another name with --export"
    );
    ensure!(
        old.squash == Squash::None && !old.read_only,
        "the driver needs root's rights in its export: run `mooseng export change {name} --squash none --writable`"
    );
    Ok(old)
}

fn issue(masters: &Masters, export: &Export, role: Role, holder: &str) -> Result<IdentityFile> {
    let name = format!("{}-{holder}", export.name);
    let role = role.name().into();
    let request = pb::IssueCertificateRequest { name, role, export: export.id.raw(), ..Default::default() };
    Ok(issue_in_memory(masters, request, "")?.0)
}
