//! `mooseng`: runs a whole cluster on one machine, each of its daemons, and administers any cluster.

mod accounts;
mod admin;
mod author;
mod command;
mod exit;
mod help;
mod interrupt;
mod layout;
mod local_cluster;
mod machine;
mod mfs;
mod monitor;
mod mount_tools;
mod output;
mod overview;
mod programs;
mod rtt;
#[cfg(test)]
mod suggestions;
mod top;
mod units;
mod up;
mod web;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{ArgMatches, Args, CommandFactory as _, FromArgMatches, Parser, Subcommand};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Run and administer MooseNG, a distributed POSIX file system
#[derive(Debug, Parser)]
#[command(name = "mooseng", version = mooseng_env::version::text(), propagate_version = true)]
struct Cli {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    command: Command,
}

/// A command line, with the cluster in the working directory selected if it has no other.
#[derive(Debug)]
struct Invocation(Cli);

impl FromArgMatches for Invocation {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut cli = Cli::from_arg_matches(matches)?;
        if cli.command.takes_local_cluster() {
            local_cluster::select(&mut cli.target, &local_cluster::path_arguments(matches));
        }
        Ok(Self(cli))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

/// Selects the cluster.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Target {
    /// Data directory of a cluster run by `mooseng up` [default: ./mooseng-data, on a machine without another cluster]
    #[arg(long, global = true, env = "MOOSENG_DATA", value_name = "DIR")]
    data: Option<PathBuf>,
    /// Comma-separated master addresses
    #[arg(long, global = true, env = "MOOSENG_MASTER", value_delimiter = ',', value_name = "ADDR")]
    master: Vec<String>,
    /// Read the administrator's key from this file [default: DIR/admin.key, or /etc/mooseng/admin.key]
    #[arg(long, global = true, env = "MOOSENG_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Authenticate with the certificate in this file, and renew it when due [default: /etc/mooseng/admin.pem]
    #[arg(long, global = true, env = "MOOSENG_CERT_FILE", value_name = "FILE")]
    cert_file: Option<PathBuf>,
    /// Call masters and chunkservers with this protocol
    #[arg(long, global = true, env = "MOOSENG_TRANSPORT", value_enum, ignore_case = true, default_value_t)]
    transport: admin::Transport,
    /// Act only on the cell with this number, or at this path on a mount or from the file system root
    #[arg(id = "selected_cell", long = "cell", global = true, value_name = "PATH|ID")]
    cell: Option<PathBuf>,
    /// Why the cluster in the working directory was not selected.
    #[arg(skip)]
    local_cluster_ignored: Option<String>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show whether the data is safe, what is running and what to do next; exit as `health` does
    Status(command::status::StatusArgs),
    /// Watch throughput, latency, servers, repair and clients
    Top(top::TopArgs),
    /// Serve a read-only view of the cluster to browsers
    Web(web::WebArgs),
    /// Create a cluster in a directory, start it and mount it
    Up(up::UpArgs),
    /// Create a cluster, admit machines, manage the masters, and restart the daemons
    #[command(subcommand)]
    Cluster(command::cluster::ClusterCommand),
    /// Add this machine to a cluster, with a token
    Join(command::join::JoinArgs),
    /// Change this host's address, point it at other masters, or retire a host
    #[command(subcommand)]
    Host(command::host::HostCommand),
    /// Stretch the cluster over regions, show their state, and fail over
    #[command(subcommand)]
    Region(command::region::RegionCommand),
    /// Give directories their own masters, so that they stay fast and available in their region
    #[command(subcommand)]
    Cell(command::cell::CellCommand),
    /// Keep read-only copies of a cell in other regions, and promote them
    #[command(subcommand)]
    Mirror(command::mirror::MirrorCommand),
    /// List and resolve the conflicts of shared directories
    #[command(subcommand)]
    Conflict(command::conflict::ConflictCommand),
    /// Cut and restore the links between the regions of `mooseng up --regions`
    #[command(subcommand)]
    Link(command::link::LinkCommand),
    /// Report problems and their remedies; exit with 4 for warnings, 5 for errors
    Health(command::health::HealthArgs),
    /// Find faults of the network: names, firewalls, packet sizes, speed and clocks
    #[command(subcommand)]
    Network(command::network::NetworkCommand),
    /// Show what has happened to the cluster, or follow it
    Events(command::events::EventsArgs),
    /// Show who has created, removed or renamed something or changed its permissions, or follow that
    Changes(command::changes::ChangesArgs),
    /// Print the calls of a mount with their latency, until interrupted
    Trace(command::trace::TraceArgs),
    /// Confine clients to directories, each with its own credential
    #[command(subcommand)]
    Export(command::export::ExportCommand),
    /// Manage the access keys of the S3 gateways
    #[command(subcommand)]
    S3(command::s3::S3Command),
    /// Print the Secret of the driver for Kubernetes
    #[command(subcommand)]
    Csi(command::csi::CsiCommand),
    /// List the mounted clients, or evict one
    #[command(subcommand)]
    Session(command::session::SessionCommand),
    /// List the file locks of all mounts, or break those of a file
    #[command(subcommand)]
    Lock(command::lock::LockCommand),
    /// Inspect chunks and their copies
    #[command(subcommand)]
    Chunk(command::chunk::ChunkCommand),
    /// List, drain and maintain chunkservers
    #[command(subcommand)]
    Server(command::server::ServerCommand),
    /// List, drain, remove and enable chunkserver disks
    #[command(subcommand)]
    Disk(command::disk::DiskCommand),
    /// Back up the metadata, list and verify the backups, and restore one after the loss of all masters
    #[command(subcommand)]
    Backup(command::backup::BackupCommand),
    /// Move copies from fuller to emptier chunkservers
    #[command(subcommand)]
    Balance(command::balance::BalanceCommand),
    /// Control the background verification of all copies
    #[command(subcommand)]
    Scrub(command::scrub::ScrubCommand),
    /// Show and change cluster-wide settings at run time
    #[command(subcommand)]
    Config(command::config::ConfigCommand),
    /// Manage storage classes, which set the number and placement of copies
    #[command(subcommand)]
    Class(command::class::ClassCommand),
    /// Inspect, check and repair files, and set their storage class
    #[command(subcommand)]
    File(command::file::FileCommand),
    /// Show what takes the space: the size of trees at once, and their largest entries
    Du(command::du::DuArgs),
    /// Measure throughput, small files, metadata and sync latency in a directory, in under a minute
    Bench(command::bench::BenchArgs),
    /// Limit the files and bytes of directories, users and groups
    #[command(subcommand)]
    Quota(command::quota::QuotaCommand),
    /// Limit the bandwidth and the request rate of clients and exports
    #[command(subcommand)]
    Limit(command::limit::LimitCommand),
    /// Take, compare, restore and schedule read-only snapshots of directories
    #[command(subcommand)]
    Snapshot(command::snapshot::SnapshotCommand),
    /// Make a writable copy of a file, directory or snapshot that shares its data
    Clone(command::clone::CloneArgs),
    /// Remove a tree like `rm -r`, without a request for each file
    Remove(command::remove::RemoveArgs),
    /// Copy a tree into the cluster, from MooseFS or any other file system; repeat it to copy the changes
    Import(command::import::ImportArgs),
    /// List, restore and purge deleted files and directories
    #[command(subcommand)]
    Trash(command::trash::TrashCommand),
    /// Mount a cluster or one of its directories, and return when it is ready
    Mount(command::mount::start::StartArgs),
    /// Wait until everything written through a mount is durable; the kernel does not pass sync(1) to FUSE
    Sync(command::mount::SyncArgs),
    /// Make everything written through a mount durable, and unmount it
    Umount(command::mount::MountArgs),
    /// Move live mounts to the installed program, without disturbing their applications
    UpgradeMount(command::mount::upgrade::UpgradeArgs),
    /// Check the consistency of the metadata
    Fsck(command::fsck::FsckArgs),
    /// Collect information for a bug report
    #[command(subcommand)]
    Debug(command::debug::DebugCommand),
    /// Show and change whether traffic is encrypted
    #[command(subcommand)]
    Tls(command::tls::TlsCommand),
    /// List, issue and revoke certificates, and replace the certificate authority
    #[command(subcommand)]
    Cert(command::cert::CertCommand),
    /// Derive a client or administrator key from the cluster key, or revoke a shared key
    Key(command::key::KeyArgs),
    /// Issue tokens for programs that call the cluster over gRPC
    #[command(subcommand)]
    Grpc(command::grpc::GrpcCommand),
    /// Print the completion script for a shell
    Completions(command::manual::CompletionsArgs),
    /// Write the manual pages to a directory
    Man(command::manual::ManArgs),
    /// Run one daemon in the foreground
    #[command(subcommand)]
    Daemon(Daemon),
}

impl Command {
    /// Whether it may use the cluster in the working directory. The others set a machine up, have a source of their own
    /// for the masters, or need no cluster.
    fn takes_local_cluster(&self) -> bool {
        match self {
            Self::Up(_)
            | Self::Join(_)
            | Self::Daemon(_)
            | Self::Bench(_)
            | Self::Trace(_)
            | Self::Umount(_)
            | Self::UpgradeMount(_)
            | Self::Completions(_)
            | Self::Man(_) => false,
            Self::Host(command) => matches!(command, command::host::HostCommand::Retire(_)),
            Self::Backup(command) => command.needs_cluster(),
            Self::Import(args) => !args.names_cluster(),
            Self::Mount(args) => !args.names_cluster(),
            _ => true,
        }
    }

    /// Whether `--cell` limits it. The others act on the whole cluster, or find the cell from their arguments.
    fn takes_cell(&self) -> bool {
        use command::balance::BalanceCommand;
        use command::chunk::ChunkCommand;
        use command::cluster::ClusterCommand as Cluster;
        matches!(
            self,
            Self::Fsck(_)
                | Self::Trash(_)
                | Self::Quota(_)
                | Self::Snapshot(_)
                | Self::Lock(_)
                | Self::Session(_)
                | Self::Events(_)
                | Self::Changes(_)
                | Self::Export(command::export::ExportCommand::Create(_))
                | Self::Balance(BalanceCommand::Status(_))
                | Self::Chunk(ChunkCommand::List(_) | ChunkCommand::Matrix(_))
                | Self::Cluster(
                    Cluster::Status(_)
                        | Cluster::AddMaster(_)
                        | Cluster::RemoveMaster(_)
                        | Cluster::TransferLeader(_)
                        | Cluster::Recover(_)
                )
        )
    }
}

/// The daemons, as `mooseng-master`, `mooseng-chunkserver` and `mooseng-mount` run them.
#[derive(Debug, Subcommand)]
#[command(disable_version_flag = true)]
enum Daemon {
    /// Run a master
    Master(DaemonArgs),
    /// Run a chunkserver
    Chunkserver(DaemonArgs),
    /// Run a mount
    Mount(DaemonArgs),
    /// Run an S3 gateway
    S3(command::s3::GatewayArgs),
    /// Run the driver that provides volumes to Kubernetes
    Csi(command::csi::DriverArgs),
}

#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
struct DaemonArgs {
    /// Arguments passed to the daemon
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    rest: Vec<OsString>,
}

fn main() -> ExitCode {
    mooseng_env::version::set_commit(mooseng_commit::hash!());
    let args: Vec<OsString> = std::env::args_os().collect();
    if let Some(program) = programs::named(&args) {
        return (program.run)(args);
    }
    if let Some(tool) = mfs::named(&args) {
        return tool.run(args);
    }
    match exit::parse(help::lay_out(Cli::command()), args) {
        Ok(Invocation(cli)) => run(cli),
        Err(code) => code,
    }
}

fn run(cli: Cli) -> ExitCode {
    let done = match cli.command {
        _ if cli.target.cell.is_some() && !cli.command.takes_cell() => {
            Err(exit::Exit::Usage.error(anyhow::anyhow!("--cell does not apply to this command: omit it")))
        }
        Command::Daemon(daemon) => return run_daemon(daemon),
        Command::Up(args) => up::run(&cli.target, &args),
        Command::Status(args) => command::status::run(&cli.target, &args),
        Command::Top(args) => top::run(&cli.target, &args),
        Command::Web(args) => web::run(&cli.target, &args),
        Command::Cluster(command) => command::cluster::run(&cli.target, &command),
        Command::Region(command) => command::region::run(&cli.target, &command),
        Command::Mirror(command) => command::mirror::run(&cli.target, &command),
        Command::Conflict(command) => command::conflict::run(&cli.target, &command),
        Command::Cell(command) => command::cell::run(&cli.target, &command),
        Command::Link(command) => command::link::run(&cli.target, &command),
        Command::Health(args) => command::health::run(&cli.target, &args),
        Command::Network(command) => command::network::run(&cli.target, &command),
        Command::Events(args) => command::events::run(&cli.target, &args),
        Command::Changes(args) => command::changes::run(&cli.target, &args),
        Command::Trace(args) => command::trace::run(&args),
        Command::Lock(command) => command::lock::run(&cli.target, &command),
        Command::Session(command) => command::session::run(&cli.target, &command),
        Command::Chunk(command) => command::chunk::run(&cli.target, &command),
        Command::Server(command) => command::server::run(&cli.target, &command),
        Command::Disk(command) => command::disk::run(&cli.target, &command),
        Command::Backup(command) => command::backup::run(&cli.target, &command),
        Command::Balance(command) => command::balance::run(&cli.target, &command),
        Command::Scrub(command) => command::scrub::run(&cli.target, &command),
        Command::Config(command) => command::config::run(&cli.target, &command),
        Command::Class(command) => command::class::run(&cli.target, &command),
        Command::Export(command) => command::export::run(&cli.target, &command),
        Command::File(command) => command::file::run(&cli.target, &command),
        Command::S3(command) => command::s3::run(&cli.target, &command),
        Command::Csi(command) => command::csi::run(&cli.target, &command),
        Command::Bench(args) => command::bench::run(&args),
        Command::Du(args) => command::du::run(&cli.target, &args),
        Command::Limit(command) => command::limit::run(&cli.target, &command),
        Command::Quota(command) => command::quota::run(&cli.target, &command),
        Command::Snapshot(command) => command::snapshot::run(&cli.target, &command),
        Command::Import(args) => command::import::run(&cli.target, &args),
        Command::Clone(args) => command::clone::run(&cli.target, &args),
        Command::Remove(args) => command::remove::run(&cli.target, &args),
        Command::Trash(command) => command::trash::run(&cli.target, &command),
        Command::Completions(args) => command::manual::completions(&args, Cli::command()),
        Command::Man(args) => command::manual::man(&args, Cli::command(), programs::commands()),
        Command::Mount(args) => command::mount::start::run(&cli.target, &args),
        Command::Sync(args) => command::mount::sync(&cli.target, &args),
        Command::UpgradeMount(args) => command::mount::upgrade::run(&args),
        Command::Umount(args) => command::mount::umount(&args),
        Command::Host(command) => command::host::run(&cli.target, &command),
        Command::Join(args) => command::join::run(&cli.target, &args),
        Command::Debug(command) => command::debug::run(&cli.target, &command),
        Command::Fsck(args) => command::fsck::run(&cli.target, &args),
        Command::Grpc(command) => command::grpc::run(&cli.target, &command),
        Command::Tls(command) => command::tls::run(&cli.target, &command),
        Command::Cert(command) => command::cert::run(&cli.target, &command),
        Command::Key(args) => command::key::run(&cli.target, &args),
    };
    exit::finish(done)
}

fn run_daemon(daemon: Daemon) -> ExitCode {
    let with_name = |name: &str, args: DaemonArgs| std::iter::once(OsString::from(name)).chain(args.rest);
    match daemon {
        Daemon::Master(args) => mooseng_master::run(with_name("mooseng-master", args)),
        Daemon::Chunkserver(args) => mooseng_chunkserver::run(with_name("mooseng-chunkserver", args)),
        Daemon::S3(args) => exit::finish(command::s3::serve(&args)),
        Daemon::Csi(args) => exit::finish(command::csi::serve(&args)),
        Daemon::Mount(args) => mooseng_client::run_supervised(with_name("mooseng-mount", args)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definitions_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn command_with_its_own_source_of_masters_ignores_the_local_cluster() {
        let takes = |line: &str| Cli::parse_from(line.split(' ')).command.takes_local_cluster();
        for line in ["status", "mount dir -o ro", "import a /b", "backup verify", "host retire a"] {
            assert!(takes(&format!("mooseng {line}")), "{line}");
        }
        for line in [
            "mount dir -o ro,config=file",
            "mount :/a dir -o masters=a",
            "import a /b --config file",
            "backup verify file",
            "backup restore file",
            "host set-masters a",
            "join token --role client",
        ] {
            assert!(!takes(&format!("mooseng {line}")), "{line}");
        }
    }

    #[test]
    fn daemon_has_help_and_passes_the_flag_on() {
        let error = Cli::try_parse_from(["mooseng", "daemon", "--help"]).unwrap_err();
        assert_eq!(error.kind(), clap::error::ErrorKind::DisplayHelp);
        let parsed = Cli::try_parse_from(["mooseng", "daemon", "master", "--help"]).unwrap().command;
        assert!(matches!(parsed, Command::Daemon(Daemon::Master(args)) if args.rest == ["--help"]));
    }

    #[test]
    fn released_command_name_is_a_hidden_alias() {
        for name in ["remove", "forget"] {
            let parsed = Cli::try_parse_from(["mooseng", "server", name, "1"]).unwrap().command;
            assert!(matches!(parsed, Command::Server(command::server::ServerCommand::Remove(_))));
        }
        let help = Cli::try_parse_from(["mooseng", "server", "--help"]).unwrap_err().to_string();
        assert!(help.contains("remove") && !help.contains("forget"), "{help}");
    }
}
