//! `mfsmount`: translates its options for `mooseng mount`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::call::Call;
use crate::command::mount::start::{self, StartArgs};
use crate::output;

pub(super) const USAGE: &str =
    "[HOST[:PORT]:[PATH]] [-fns] [-H HOST] [-P PORT] [-S PATH] [-c FILE] [-o OPTION,...] DIR";
const FILE_BYTES_MAX: u64 = 1 << 20;
const CREDENTIALS: &str = "use -o certificate_file=FILE with the certificate of an export";
/// Options that state what always holds.
const SATISFIED: [&str; 7] = [
    "nonempty",
    "mfsdonotrememberpassword",
    "mfsallowoomkiller",
    "mfscachemode=auto",
    "mfsmkdircopysgid=1",
    "mfssugidclearmode=ext",
    "mfstimeout=0",
];

#[derive(Debug, Default, PartialEq, Eq)]
struct Settings {
    host: String,
    port: String,
    subfolder: String,
    point: Option<PathBuf>,
    options: Vec<String>,
}

impl Settings {
    fn add(&mut self, option: &str) -> Result<()> {
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        let (key, value) = (key.trim().to_ascii_lowercase(), value.trim());
        let time = || {
            value
                .parse()
                .ok()
                .and_then(|it| Duration::try_from_secs_f64(it).ok())
                .with_context(|| format!("{key} takes seconds"))
        };
        let size = || value.parse::<u32>().with_context(|| format!("{key} takes a number of MiB"));
        match key.as_str() {
            _ if SATISFIED.iter().any(|it| it.eq_ignore_ascii_case(&option.replace(' ', ""))) => {}
            "mfsmaster" => self.host = value.into(),
            "mfsport" => self.port = format!(":{value}"),
            "mfssubfolder" => self.subfolder = value.trim_start_matches('/').into(),
            "mfswritecachesize" => self.options.push(format!("write_buffer_bytes={}MiB", size()?)),
            "mfsreadaheadsize" => self.options.push(format!("read_ahead_bytes={}MiB", size()?)),
            "mfstimeout" => self.options.push(format!("retry_ms={}", time()?.as_millis())),
            // These bound the age of cached data, which is never stale here.
            "mfsattrcacheto" | "mfsxattrcacheto" | "mfsentrycacheto" | "mfsdirentrycacheto"
            | "mfsnegentrycacheto" | "mfssymlinkcacheto" | "mfsgroupscacheto" => time().map(drop)?,
            "mfspassword" | "mfspassfile" | "mfsmd5pass" => {
                bail!("MooseNG does not support {key}: {CREDENTIALS}")
            }
            "mfsdelayedinit" => bail!("MooseNG does not support {key}: use _netdev, or mount_timeout=TIME"),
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
        let (address, subfolder) = source
            .split_once(":/")
            .or_else(|| Some((source.strip_suffix(':')?, "")))
            .context("write the source as HOST[:PORT]:[PATH]")?;
        (self.host, self.subfolder) = (address.into(), subfolder.into());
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
    call.refuse("m", "use `mooseng trash`")?;
    call.refuse("p", CREDENTIALS)?;
    call.refuse("dBL", "remove it")?;
    let (mut settings, mut options) = (Settings::default(), Vec::new());
    for (letter, value) in &call.options {
        let keys = [
            ('c', "mfscfgfile="),
            ('H', "mfsmaster="),
            ('P', "mfsport="),
            ('S', "mfssubfolder="),
            ('s', "threads=1"),
        ];
        options.extend(keys.iter().filter(|it| it.0 == *letter).map(|(_, key)| format!("{key}{value}")));
        options.extend(value.split(',').filter(|_| *letter == 'o').map(str::to_owned));
    }
    for file in options.iter().filter_map(|it| it.strip_prefix("mfscfgfile=")) {
        settings.add_file(file.as_ref()).with_context(|| file.to_owned())?;
    }
    options.iter().filter(|it| !it.starts_with("mfscfgfile=")).try_for_each(|option| settings.add(option))?;
    match &call.operands[..] {
        [] | [_] => {}
        [source, _] => settings.add_source(&source.to_string_lossy())?,
        _ => bail!("there are too many operands"),
    }
    let Settings { host, port, subfolder, point, mut options } = settings;
    ensure!(port.is_empty() || !host.is_empty(), "a port needs -H");
    match (call.has('n'), rustix::process::geteuid().is_root()) {
        (false, _) => options.insert(0, "allow_other".into()),
        (true, true) if !options.iter().any(|it| it == "allow_other") => {
            call.refuse("n", "a mount by root admits all users")?
        }
        (true, _) => {}
    }
    let masters: Vec<String> = host.split(',').map(|host| format!("{host}{port}")).collect();
    let mount_point = call.operands.last().cloned().or(point).context("the mount point is missing")?;
    start::run(
        call.target,
        &StartArgs {
            source: Some(format!("{}:/{subfolder}", masters.join(","))),
            mount_point,
            options,
            foreground: call.has('f'),
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_read_as_editors_save_it() {
        let (file, mut settings) = (tempfile::NamedTempFile::new().unwrap(), Settings::default());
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
        let refusal = settings.add("mfspassword=secret").unwrap_err().to_string();
        assert!(refusal.contains("mfspassword") && !refusal.contains("secret"));
    }
}
