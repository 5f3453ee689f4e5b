//! Disks and their labels as typed on a command line, and their division among the servers of a host.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use mooseng_chunkserver::local::{FurtherServer, HostConfig};

use super::usage;
use crate::output;
use mooseng_env::machine::Medium;

/// A disk, with the labels that were given for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LabelledDisk {
    pub(crate) labels: Vec<String>,
    pub(crate) path: PathBuf,
}

/// Checks labels as the chunkserver will, and returns their canonical form. Errors begin with `option`.
pub(crate) fn labels(option: &str, given: &[String]) -> anyhow::Result<Vec<String>> {
    let text = format!("labels = {}", toml::Value::from(given.to_vec()));
    let config =
        mooseng_chunkserver::Config::parse(&text).map_err(|error| usage(&format!("{option}: {error}")))?;
    if config.labels.is_empty() && !given.is_empty() {
        return Err(usage(&format!("{option} is empty: give a capital letter or a word, such as A or ssd")));
    }
    let mut seen = BTreeSet::new();
    Ok(config.labels.into_iter().filter(|label| seen.insert(label.clone())).collect())
}

/// Whether two lists have the same labels, in any order.
pub(crate) fn are_equal(one: &[String], other: &[String]) -> bool {
    BTreeSet::from_iter(one) == BTreeSet::from_iter(other)
}

impl LabelledDisk {
    /// Reads `DIR` or `LABELS=DIR`, and adds the labels of `--label`.
    pub(crate) fn parse(typed: &Path, common: &[String]) -> anyhow::Result<Self> {
        let common = labels("--label", common)?;
        let bytes = typed.as_os_str().as_bytes();
        let equals = bytes.iter().position(|byte| *byte == b'=').filter(|at| !bytes[..*at].contains(&b'/'));
        // The name of a directory may have an equals sign, so a path that exists is not split.
        let equals = match equals {
            Some(equals) if !typed.exists() => equals,
            _ => return Ok(Self { labels: common, path: typed.to_owned() }),
        };
        let path = PathBuf::from(OsStr::from_bytes(bytes[equals + 1..].trim_ascii_start()));
        if path.as_os_str().is_empty() {
            return Err(usage(&format!(
                "{} names no directory: write it as ssd=/mnt/disk",
                output::path(typed)
            )));
        }
        let option = format!("the label of {}", output::path(&path));
        let own = labels(&option, &[String::from_utf8_lossy(&bytes[..equals]).into_owned()])?;
        Ok(Self { labels: labels(&option, &[own, common].concat())?, path })
    }
}

/// Gives the disks with the same labels one server. The first has the port offset 0.
pub(super) fn divide(mut disks: Vec<LabelledDisk>) -> anyhow::Result<Vec<FurtherServer>> {
    for disk in &mut disks {
        disk.path = std::path::absolute(&disk.path)?;
    }
    let mut paths: Vec<&Path> = disks.iter().map(|disk| disk.path.as_path()).collect();
    paths.sort();
    // After sorting, a directory is directly followed by one that equals it or lies inside it, if there is any.
    if paths.windows(2).any(|pair| pair[1].starts_with(pair[0])) {
        return Err(usage("each --disk must be a separate directory"));
    }
    let mut servers: Vec<FurtherServer> = Vec::new();
    for LabelledDisk { labels, path } in disks {
        if let Some(server) = servers.iter_mut().find(|server| are_equal(&server.labels, &labels)) {
            server.disks.push(path);
            server.disks.sort();
        } else {
            let port_offset = HostConfig::default_port_offset(servers.len());
            servers.push(FurtherServer { labels, port_offset, disks: vec![path] });
        }
    }
    Ok(servers)
}

/// Returns what the kernel suggests for the labels of a server's disks, if that differs from what they have.
pub(crate) fn suggestion(labels: &[String], disks: &[(&Path, Medium)]) -> Option<String> {
    let named = Medium::named_by(labels);
    let is_mixed = disks.windows(2).any(|pair| pair[0].1 != pair[1].1);
    // Other labels, such as A or nvme, may well stand for a medium, so they get a suggestion only if the media differ.
    if named.is_none() && !labels.is_empty() && !is_mixed {
        return None;
    }
    let differing = disks.iter().filter(|(_, medium)| Some(*medium) != named);
    let words: Vec<String> =
        differing.map(|(path, medium)| format!("{}={}", medium.label(), output::path(path))).collect();
    if words.is_empty() {
        return None;
    }
    let outcome = match named {
        Some(medium) => format!("the label stays {}", medium.label()),
        None => "no such label is applied unless you give it".to_owned(),
    };
    Some(format!("the kernel suggests {}; {outcome} (mixed-hosts.md in the manual)", words.join(" ")))
}

/// Prints the [`suggestion`] for these disks.
pub(crate) fn suggest(labels: &[String], disks: &[PathBuf]) {
    let known: Vec<_> = disks.iter().filter_map(|disk| Some((disk.as_path(), Medium::of(disk)?))).collect();
    if let Some(text) = suggestion(labels, &known) {
        output::note(&text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    fn words(given: &[&str]) -> Vec<String> {
        given.iter().map(|word| (*word).to_owned()).collect()
    }

    fn servers(typed: &[&str], common: &[&str]) -> anyhow::Result<Vec<String>> {
        let disks = typed.iter().map(|typed| LabelledDisk::parse(Path::new(typed), &words(common)));
        let servers = divide(disks.collect::<anyhow::Result<_>>()?)?;
        let show = |server: &FurtherServer| {
            format!("{} {} {:?}", server.port_offset, server.labels.join(","), server.disks)
        };
        Ok(servers.iter().map(show).collect())
    }

    #[test]
    fn labels_are_taken_as_in_the_configuration() {
        let parse = |given: &[&str]| labels("--label", &words(given));
        assert_eq!(parse(&["SSD, A", "NVMe"]).unwrap(), ["ssd", "A", "nvme"]);
        assert!(parse(&[]).unwrap().is_empty());
        for (wrong, cause) in [("AB", "ambiguous"), ("a\"]\nrack = 1", "not a valid label"), (",", "empty")] {
            let error = parse(&[wrong]).unwrap_err();
            assert!(Exit::of(&error) == Exit::Usage && error.to_string().contains(cause), "{error}");
        }
    }

    #[test]
    fn disks_with_the_same_labels_share_a_server() {
        assert_eq!(servers(&["/b", "/a=1"], &["A"]).unwrap(), [r#"0 A ["/a=1", "/b"]"#]);
        assert_eq!(
            servers(&["hdd=/b", "SSD = /c", "A,hdd=/a"], &["A"]).unwrap(),
            [r#"0 hdd,A ["/a", "/b"]"#, r#"100 ssd,A ["/c"]"#]
        );
        for (typed, cause) in [
            (&["ssd=/a", "hdd=/a/b"][..], "separate directory"),
            (&["ssd="], "names no directory"),
            (&["=/a"], "the label of /a is empty"),
            (&["s?d=/a"], "not a valid label"),
        ] {
            let error = servers(typed, &[]).unwrap_err();
            assert!(Exit::of(&error) == Exit::Usage && error.to_string().contains(cause), "{error}");
        }
    }

    #[test]
    fn kernel_is_quoted_where_labels_lack_or_differ() {
        let ssd = (Path::new("/a"), Medium::Ssd);
        let hdd = (Path::new("/b"), Medium::Hdd);
        let suggested = |labels: &[&str], disks: &[(&Path, Medium)]| {
            let text = suggestion(&words(labels), disks)?;
            Some(text.strip_prefix("the kernel suggests ")?.split(';').next()?.to_owned())
        };
        assert_eq!(suggested(&[], &[ssd, hdd]).unwrap(), "ssd=/a hdd=/b");
        assert_eq!(suggested(&["A"], &[ssd, hdd]).unwrap(), "ssd=/a hdd=/b");
        assert_eq!(suggested(&["hdd"], &[ssd, hdd]).unwrap(), "ssd=/a");
        assert_eq!(suggested(&["ssd"], &[ssd]), None);
        assert_eq!(suggested(&["nvme"], &[ssd]), None);
        assert_eq!(suggested(&[], &[]), None);
    }
}
