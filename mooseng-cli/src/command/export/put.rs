//! `mooseng export create` and `mooseng export change`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use clap::{Args, ValueEnum};
use mooseng_protocol::pb;
use mooseng_types::{Addresses, Export, InodeId, Network, Squash};
use serde::Serialize;

use super::view::{self, View};
use super::{directory, list};
use crate::Target;
use crate::admin::security::Certificate;
use crate::admin::{self, Cells, Masters};
use crate::command::cert::file;
use crate::exit::Exit;
use crate::output;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum SquashMode {
    /// Root on a client is root in the export
    None,
    /// Root acts as the anonymous user and group
    Root,
    /// Every user acts as the anonymous user and group
    All,
}

/// The options that both commands set.
#[derive(Debug, Args)]
struct Options {
    /// Refuse all changes [at creation: writable]
    #[arg(long)]
    read_only: bool,
    /// Who acts as the anonymous user [at creation: root]
    #[arg(long, ignore_case = true)]
    squash: Option<SquashMode>,
    /// The anonymous user [at creation: 65534]
    #[arg(long, value_name = "UID")]
    anon_uid: Option<u32>,
    /// The anonymous group [at creation: 65534]
    #[arg(long, value_name = "GID")]
    anon_gid: Option<u32>,
    /// Admit only clients in these networks, or ranges FROM-TO; may be repeated [at creation: any address]
    #[arg(long, value_name = "CIDR", value_delimiter = ',', value_parser = parse_networks)]
    network: Vec<Networks>,
    /// Check the request, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Debug)]
struct Networks(Vec<Network>);

fn parse_networks(text: &str) -> Result<Networks, String> {
    let networks = Addresses::parse(&text.split_whitespace().collect::<String>())?.networks();
    networks.map(Networks).ok_or_else(|| "an export without networks admits any address".into())
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Export name: letters, digits and - _ .
    name: String,
    /// The directory, on a mount or from the file system root
    path: PathBuf,
    #[command(flatten)]
    options: Options,
    /// Write the credential to this new file, readable only by its owner [default: NAME.pem]
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Export name
    name: String,
    /// Allow changes
    #[arg(long, conflicts_with = "read_only")]
    writable: bool,
    /// Admit clients from any address; --network replaces all networks
    #[arg(long, conflicts_with = "network")]
    any_network: bool,
    #[command(flatten)]
    options: Options,
}

#[derive(Serialize)]
struct Report {
    dry_run: bool,
    export: View,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate: Option<Certificate>,
}

impl Options {
    fn apply(&self, export: &mut Export) -> anyhow::Result<()> {
        export.read_only |= self.read_only;
        export.squash = self.squash.map_or(export.squash, |mode| match mode {
            SquashMode::None => Squash::None,
            SquashMode::Root => Squash::Root,
            SquashMode::All => Squash::All,
        });
        export.anon_uid = self.anon_uid.unwrap_or(export.anon_uid);
        export.anon_gid = self.anon_gid.unwrap_or(export.anon_gid);
        if !self.network.is_empty() {
            export.networks = self.network.iter().flat_map(|network| network.0.iter().copied()).collect();
        }
        export.check().map_err(|error| Exit::Usage.error(error.into()))
    }
}

pub(super) fn create(target: &Target, args: &CreateArgs) -> anyhow::Result<()> {
    let name = &args.name;
    let dry_run = args.options.dry_run;
    // The options are checked before any call to the masters. The real path and root are filled in below.
    let mut export = Export::new(name, b"/", InodeId::ROOT);
    args.options.apply(&mut export)?;
    let masters = admin::masters(target)?;
    let cells = Cells::open(target)?;
    let (exports, _) = list::fetch(&masters)?;
    let taken = exports.into_iter().find(|export| export.name.eq_ignore_ascii_case(name));
    if let Some(Export { name, .. }) = taken {
        anyhow::bail!(
            "export {name} exists: change it, or get another credential with `{}`",
            issue_command(&name)
        );
    }
    let file = args.output.clone().unwrap_or_else(|| format!("{name}.pem").into());
    check_file(&file, "--output")?;
    export.path = admin::from_root(&cells, &args.path)?;
    export.check()?;
    export.root = directory::find(&cells, &export.path, Some(cells.chosen().cell()))?;
    let (export, certificate) = match dry_run {
        true => (send(&masters, &export, true)?, None),
        false => create_with_credential(&masters, &export, &file)
            .map(|(export, certificate)| (export, Some(certificate)))?,
    };
    directory::note_member(&cells, &export);
    if args.options.json {
        let file = Some(output::json_path(&file));
        return output::json(&Report { dry_run, export: (&export).into(), file, certificate });
    }
    let done = if dry_run { "would be created" } else { "created" };
    output::line(&format!("export {name} {done}: {}", view::describe(&export)));
    if !dry_run {
        output::line(&format!(
            "its credential is {}; keep it secret, and copy it to the client",
            output::path(&file)
        ));
        output::line(&format!("mount it with: {}", mount_command(&masters, &file)));
    }
    Ok(())
}

pub(super) fn change(masters: &Masters, args: &ChangeArgs) -> anyhow::Result<()> {
    let name = &args.name;
    let dry_run = args.options.dry_run;
    Export::check_name(name).map_err(|error| Exit::Usage.error(error.into()))?;
    let (exports, _) = list::fetch(masters)?;
    let old = exports.into_iter().find(|export| export.name == *name);
    let old = old.with_context(|| format!("there is no export {name}: see `mooseng export list`"))?;
    let mut export = Export { read_only: old.read_only && !args.writable, ..old.clone() };
    if args.any_network {
        export.networks.clear();
    }
    args.options.apply(&mut export)?;
    let export = send(masters, &export, dry_run)?;
    if args.options.json {
        return output::json(&Report { dry_run, export: (&export).into(), file: None, certificate: None });
    }
    let done = match (export == old, dry_run) {
        (true, _) => "is unchanged",
        (false, true) => "would be changed",
        (false, false) => "changed",
    };
    output::line(&format!("export {name} {done}: {}", view::describe(&export)));
    Ok(())
}

/// Creates or changes an export, and returns it as the leader stores it.
pub(crate) fn send(masters: &Masters, export: &Export, dry_run: bool) -> anyhow::Result<Export> {
    let request = pb::PutExportRequest { export: Some(export.into()), dry_run };
    Ok(Export::try_from(&admin::call_leader(masters, &request)?)?)
}

/// Fails unless a credential can be written to this new file. `flag` is the option that chooses another.
pub(super) fn check_file(path: &Path, flag: &str) -> anyhow::Result<()> {
    let shown = output::path(path);
    ensure!(
        path.symlink_metadata().is_err(),
        "{shown} exists, and is never replaced: remove it, or use {flag}"
    );
    std::fs::File::create_new(path)
        .and_then(|_| std::fs::remove_file(path))
        .with_context(|| format!("write {shown}"))
}

/// Creates an export, and writes its first credential.
pub(super) fn create_with_credential(
    masters: &Masters,
    export: &Export,
    path: &Path,
) -> anyhow::Result<(Export, Certificate)> {
    let export = send(masters, export, false)?;
    let name = export.name.clone();
    let role = "client".into();
    let request = pb::IssueCertificateRequest { name, role, export: export.id.raw(), ..Default::default() };
    match file::issue_to(masters, request, "", path) {
        Ok(certificate) => Ok((export, certificate)),
        Err(error) => Err(Exit::of(&error).error(anyhow!(
            "export {} was created, but has no credential: {error:#}; get one with `{}`",
            export.name,
            issue_command(&export.name)
        ))),
    }
}

pub(super) fn issue_command(export: &str) -> String {
    format!("mooseng cert issue {export} --role client --export {export} --output FILE")
}

/// Returns the command that mounts the export of a credential.
pub(super) fn mount_command(masters: &Masters, file: &Path) -> String {
    let file = output::path(&std::path::absolute(file).unwrap_or_else(|_| file.into()));
    let is_plain = file.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte));
    let file = if is_plain { file } else { format!("'{}'", file.replace('\'', r"'\''")) };
    format!("mooseng mount {}:/ DIR -o certificate_file={file}", masters.addresses.join(","))
}
