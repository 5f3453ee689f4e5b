//! `mfsmount` and `mount.moosefs`: translates their options for `mooseng mount`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::fs::{StatVfsMountFlags, statvfs};

use super::call::Call;
use crate::command::mount::start::{self, StartArgs};
use crate::{Target, output};

pub(super) const USAGE: &str =
    "[HOST[:PORT]:[PATH]] [-fns] [-H HOST] [-P PORT] [-S PATH] [-c FILE] [-o OPTION,...] DIR";
const FILE_BYTES_MAX: u64 = 1 << 20;
const CREDENTIALS: &str = "use -o certificate_file=FILE with the certificate of an export";
/// Options that state what always holds.
const SATISFIED: [&str; 3] = ["mfsmkdircopysgid=1", "mfssugidclearmode=ext", "mfstimeout=0"];
/// Options that tune the client of MooseFS or libfuse. Caches are coherent here, and a mount retries until `mfstimeout`.
const TUNING: [&str; 20] = [
    "allowoomkiller",
    "big_writes",
    "max_read",
    "max_write",
    "mfsallowoomkiller",
    "mfscachefiles",
    "mfscachemode",
    "mfsdebug",
    "mfsdonotrememberpassword",
    "mfsfsyncbeforeclose",
    "mfsfsyncmintime",
    "mfsioretries",
    "mfslimitarenas",
    "mfslogretry",
    "mfsmemlock",
    "mfsnice",
    "mfsreadaheadleng",
    "mfsreadaheadtrigger",
    "mfsrlimitnofile",
    "nonempty",
];
/// What `fstab` has in place of a source, if the options name the master.
const NO_SOURCE: [&str; 4] = ["mfsmount", "mfsmount_magic", "moosefs", "none"];

#[derive(Debug, Default, PartialEq, Eq)]
struct Settings {
    host: String,
    port: String,
    subfolder: String,
    point: Option<PathBuf>,
    options: Vec<String>,
    /// About options that are accepted, although the mount behaves otherwise.
    warnings: Vec<String>,
}

impl Settings {
    fn add(&mut self, option: &str) -> Result<()> {
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        let key = key.trim().to_ascii_lowercase();
        let value = value.trim();
        let time = || {
            value
                .parse()
                .ok()
                .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
                .with_context(|| format!("{key} takes seconds"))
        };
        let size = || value.parse::<u32>().with_context(|| format!("{key} takes a number of MiB"));
        match key.as_str() {
            _ if SATISFIED.iter().any(|known| known.eq_ignore_ascii_case(&option.replace(' ', ""))) => {}
            _ if TUNING.contains(&key.as_str()) => {}
            "mfsmaster" => self.host = value.into(),
            "mfsport" => self.port = format!(":{value}"),
            "mfssubfolder" => self.subfolder = value.trim_start_matches('/').into(),
            "mfswritecachesize" => self.options.push(format!("write_buffer_bytes={}MiB", size()?)),
            "mfsreadaheadsize" => self.options.push(format!("read_ahead_bytes={}MiB", size()?)),
            "mfstimeout" => self.options.push(format!("retry_ms={}", time()?.as_millis())),
            // These bound the age of cached data, which is never stale here.
            "mfsattrcacheto"
            | "mfsxattrcacheto"
            | "mfsentrycacheto"
            | "mfsdirentrycacheto"
            | "mfsnegentrycacheto"
            | "mfssymlinkcacheto"
            | "mfsgroupscacheto"
            | "mfsreaddirplusminto" => time().map(drop)?,
            "mfspassword" | "mfspassfile" | "mfsmd5pass" => {
                self.warnings.push(format!("{key} is ignored: this machine's key or certificate gives access; to confine the mount, {CREDENTIALS}"));
            }
            "mfsbind"
            | "mfsproxy"
            | "mfspreflabels"
            | "mfserroronlostchunk"
            | "mfserroronnospace"
            | "mfsnoxattrs"
            | "mfsnoposixlocks"
            | "mfsnobsdlocks" => self.warnings.push(format!("{key} is ignored")),
            "mfsdelayedinit" => self.options.push("_netdev".into()),
            "mfsmeta" | "mfsflattrash" => bail!("MooseNG does not support {key}: use `mooseng trash list`"),
            _ if key.starts_with("mfs") => bail!("MooseNG does not support {option}: remove it"),
            _ => self.options.push(option.trim().into()),
        }
        Ok(())
    }

    /// Reads a file like `mfsmount.cfg`, whose lines are options or the mount point.
    fn add_file(&mut self, path: &Path) -> Result<()> {
        for line in mooseng_env::text::read(path, FILE_BYTES_MAX)?.split(['\r', '\n']).map(str::trim) {
            match line.chars().next() {
                None | Some('#' | ';') => {}
                Some('/') => self.point = Some(line.into()),
                Some(_) => line.split(',').try_for_each(|option| self.add(option))?,
            }
        }
        Ok(())
    }

    fn add_source(&mut self, source: &str) -> Result<()> {
        if NO_SOURCE.iter().any(|name| Path::new(source).ends_with(name) && !source.contains(':')) {
            return Ok(());
        }
        let (address, subfolder) = source
            .split_once(":/")
            .or_else(|| Some((source.strip_suffix(':')?, "")))
            .context("write the source as HOST[:PORT]:[PATH]")?;
        for (setting, given) in [(&mut self.host, address), (&mut self.subfolder, subfolder)] {
            if !given.is_empty() {
                *setting = given.into();
            }
        }
        // A port in the source overrides `mfsport`.
        if address.contains(':') {
            self.port.clear();
        }
        Ok(())
    }
}

pub(super) fn run(call: &Call<'_>) -> Result<ExitCode> {
    if call.has('h') || call.has('V') {
        output::line(&if call.has('h') {
            format!("usage: mfsmount {USAGE}")
        } else {
            format!("MooseNG {}", mooseng_env::version::text())
        });
        return Ok(ExitCode::SUCCESS);
    }
    call.refuse("m", "use `mooseng trash list`")?;
    call.refuse("p", CREDENTIALS)?;
    call.refuse("dBL", "remove it")?;
    let mut options = Vec::from_iter((!call.has('n')).then(|| "allow_other".to_owned()));
    for (letter, value) in &call.options {
        let keys = [
            ('c', "mfscfgfile="),
            ('H', "mfsmaster="),
            ('P', "mfsport="),
            ('S', "mfssubfolder="),
            ('s', "threads=1"),
        ];
        options
            .extend(keys.iter().filter(|(known, _)| known == letter).map(|(_, key)| format!("{key}{value}")));
        if *letter == 'o' {
            options.extend(value.split(',').map(str::to_owned));
        }
    }
    let (source, point) = match &call.operands[..] {
        [] => (None, None),
        [point] => (None, Some(point.as_path())),
        [source, point] => (Some(source.to_string_lossy()), Some(point.as_path())),
        _ => bail!("there are too many operands"),
    };
    let args = StartArgs { foreground: call.has('f'), ..translate(source.as_deref(), point, &options)? };
    if rustix::process::geteuid().is_root() && !args.options.iter().any(|option| option == "allow_other") {
        call.refuse("n", "a mount by root admits all users")?;
    }
    mount_once(call.target, &args)
}

/// Returns the arguments of `mooseng mount` for a source, a mount point and single options of MooseFS.
pub(crate) fn translate(source: Option<&str>, point: Option<&Path>, options: &[String]) -> Result<StartArgs> {
    let mut settings = Settings::default();
    for file in options.iter().filter_map(|option| option.strip_prefix("mfscfgfile=")) {
        settings.add_file(file.as_ref()).with_context(|| file.to_owned())?;
    }
    for option in options.iter().filter(|option| !option.starts_with("mfscfgfile=")) {
        settings.add(option)?;
    }
    if let Some(source) = source {
        settings.add_source(source)?;
    }
    let Settings { host, port, subfolder, point: configured, options, warnings } = settings;
    for warning in &warnings {
        output::note(warning);
    }
    // Without a host, the configuration names the masters, with their ports.
    let masters = host.split(',').filter(|host| !host.is_empty()).map(|host| format!("{host}{port}"));
    Ok(StartArgs {
        source: Some(format!("{}:/{subfolder}", masters.collect::<Vec<_>>().join(","))),
        mount_point: point.map(Path::to_owned).or(configured).context("the mount point is missing")?,
        options,
        foreground: false,
    })
}

/// Mounts, unless the same source is mounted there. `mount -a` and other callers look for MooseFS in the mount table,
/// find none, and call again. A writable mount does not stand in for a read-only one.
pub(crate) fn mount_once(target: &Target, args: &StartArgs) -> Result<ExitCode> {
    let is_same = || {
        let Some((present, _)) = mooseng_client::mount_source(&args.mount_point) else { return false };
        let Some(wanted) = &args.source else { return false };
        let present = present.to_string_lossy();
        // A source that names no masters is compared only by its directory.
        present == **wanted || (wanted.starts_with(":/") && present.ends_with(wanted))
    };
    // The attempt comes first, because it checks the options and replaces a dead mount.
    start::run(target, args).or_else(|error| {
        if error.to_string().contains("is mounted there") && is_same() && !lacks_read_only(args) {
            Ok(ExitCode::SUCCESS)
        } else {
            Err(error)
        }
    })
}

/// Whether the options ask for `ro`, and the mount point may be writable.
fn lacks_read_only(args: &StartArgs) -> bool {
    let is_wanted = args
        .options
        .iter()
        .rfind(|option| matches!(option.as_str(), "ro" | "rw"))
        .is_some_and(|option| option == "ro");
    is_wanted
        && !statvfs(&args.mount_point).is_ok_and(|stats| stats.f_flag.contains(StatVfsMountFlags::RDONLY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_read_as_editors_save_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut settings = Settings::default();
        std::fs::write(&file, "\u{feff}MfsMaster = m1\r\n\r\n# note\r\nro, mfstimeout=1.5\r\n/mnt/a b \r\n")
            .unwrap();
        settings.add_file(file.path()).unwrap();
        assert_eq!(
            settings,
            Settings {
                host: "m1".into(),
                point: Some("/mnt/a b".into()),
                options: vec!["ro".into(), "retry_ms=1500".into()],
                ..Settings::default()
            }
        );
    }

    #[test]
    fn password_is_not_passed_on_or_shown() {
        let mut settings = Settings::default();
        settings.add("mfspassword=secret").unwrap();
        let all = format!("{settings:?}");
        assert!(all.contains("mfspassword is ignored") && !all.contains("secret"), "{all}");
    }

    #[test]
    fn calls_of_fstab_proxmox_and_the_csi_driver_are_translated() {
        let translate = |source, options: &str| {
            let options: Vec<String> = options.split(',').map(str::to_owned).collect();
            let args = translate(source, Some("/mnt".as_ref()), &options).ok()?;
            Some(format!("{} {}", args.source?, args.options.join(",")))
        };
        for (source, options, expected) in [
            (None, "mfsmaster=m,mfsport=7,mfssubfolder=/pve,mfsioretries=99999999", Some("m:7:/pve ")),
            (Some("m:7:/k8s/pv"), "rw,mfsmd5pass=00", Some("m:7:/k8s/pv rw")),
            (Some("m:"), "defaults,mfsdelayedinit,mfssubfolder=a", Some("m:/a defaults,_netdev")),
            (Some("mfsmount"), "mfsmaster=m,mfscachemode=NO,big_writes,suid", Some("m:/ suid")),
            (Some("/usr/bin/mfsmount"), "mfsport=9421,mfsnice=-5", Some(":/ ")),
            (Some("m"), "rw", None),
            (None, "mfsmeta", None),
            (None, "mfssugidclearmode=never", None),
        ] {
            assert_eq!(translate(source, options).as_deref(), expected, "{options}");
        }
    }
}
