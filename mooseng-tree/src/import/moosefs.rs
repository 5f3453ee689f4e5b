//! Asks the tools of MooseFS 3 or 4 for what its mount does not show.

mod listing;
mod parse;

use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use rayon::prelude::*;

pub(super) use self::listing::Class;
pub(super) use self::parse::{Chunk, Quota};

/// The tools that report an object's [`Values`].
const GETTERS: [&str; 3] = ["mfsgetsclass", "mfsgettrashtime", "mfsgeteattr"];
/// The names per run of a tool.
const NAMES_MAX: usize = 128;
/// A larger file gets a run of its own, which bounds the output.
const BYTES_MAX: u64 = 8 << 30;
/// The largest tree that is examined with one request, during which the MooseFS master serves no other client.
const TREE_MAX: u64 = 100_000;

/// The class, the trash time and the extra attributes, as the tools print them. `None` is a value that is not known.
pub(super) type Values = [Option<String>; 3];

/// An object to describe.
pub(super) struct Subject<'a> {
    pub(super) name: &'a OsStr,
    pub(super) stat: &'a Metadata,
    /// The values that are known without asking, because the whole tree of its directory has them.
    pub(super) known: Values,
    pub(super) needs_chunks: bool,
}

#[derive(Debug, Default)]
pub(super) struct Description {
    own: Values,
    /// What all objects in a directory's tree have in common.
    pub(super) uniform: Values,
    pub(super) quota: Option<Quota>,
    pub(super) chunks: Option<Vec<Chunk>>,
}

impl Description {
    /// Returns the class, and the trash time in seconds.
    pub(super) fn class(&self) -> Option<(&str, u32)> {
        let [Some(class), Some(time), _] = &self.own else { return None };
        Some((
            class.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')).unwrap_or(class),
            time.parse().ok()?,
        ))
    }

    pub(super) fn flags(&self) -> impl Iterator<Item = &str> {
        let [_, _, flags] = &self.own;
        flags.iter().flat_map(|list| list.split(',')).filter(|flag| *flag != "-")
    }
}

/// The directory of the tools.
#[derive(Debug)]
pub(super) struct MooseFs(PathBuf);

impl MooseFs {
    /// Whether a canonical path is on a MooseFS mount. The root of one has the hidden file `.masterinfo`, with a
    /// reserved inode number of the form `0x7fffXXXX`.
    pub(super) fn holds(path: &Path) -> bool {
        crate::mount::mount_point(path).is_some_and(|root| {
            root.join(".masterinfo").symlink_metadata().is_ok_and(|stat| stat.ino() >> 16 == 0x7fff)
        })
    }

    /// Finds the directory of `mfsscadmin` in `PATH`. Other tools would not identify it, because this program stands in
    /// for some of them.
    pub(super) fn find_tools() -> Result<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let found = std::env::split_paths(&path)
            .find(|directory| directory.is_absolute() && directory.join("mfsscadmin").exists());
        found.map(Self).context("the source is MooseFS, but mfsscadmin is not in PATH: install its client tools, or pass --posix-only")
    }

    fn run(&self, directory: &Path, words: &[&str], names: &[&OsStr]) -> Result<Vec<u8>> {
        let mut command = Command::new(self.0.join(words[0]));
        command.args(&words[1..]).args(names.iter().map(|name| Path::new(".").join(name)));
        // The tool gets a process group of its own, so that Ctrl-C reaches only the import, which then ends in order.
        let output = command
            .current_dir(directory)
            .env_remove("MFSHRFORMAT")
            .process_group(0)
            .output()
            .with_context(|| format!("run {}", words[0]))?;
        ensure!(
            output.status.success(),
            "{}: {:.500}",
            words[0],
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim()
        );
        Ok(output.stdout)
    }

    /// Returns a tool's answer about each name.
    fn ask(&self, directory: &Path, words: &[&str], names: &[&OsStr]) -> Vec<Result<String>> {
        let output = self.run(directory, words, names);
        match output.and_then(|output| {
            parse::answers(&output, names)
                .with_context(|| format!("the output of {} is not that of MooseFS 3 or 4", words[0]))
        }) {
            Ok(answers) => answers.into_iter().map(Ok).collect(),
            Err(error) if names.len() == 1 => vec![Err(error)],
            // One bad name fails the whole run, so bisection finds it.
            Err(_) => names
                .chunks(names.len().div_ceil(2))
                .flat_map(|half| self.ask(directory, words, half))
                .collect(),
        }
    }

    pub(super) fn classes(&self, directory: &Path) -> Result<Vec<Class>> {
        let listed = self.run(directory, &["mfsscadmin", "list", "-l"], &[]);
        listing::classes(&String::from_utf8_lossy(
            &listed.context("the tools in PATH must be those of the mount")?,
        ))
    }

    /// Whether MooseFS gives new files settings by their names. Version 3 lacks the tool.
    pub(super) fn has_patterns(&self, directory: &Path) -> bool {
        self.run(directory, &["mfslistpattern"], &[]).is_ok_and(|output| output.starts_with(b"pattern: "))
    }

    /// Returns the number of objects in a tree.
    pub(super) fn objects(&self, directory: &Path) -> Option<u64> {
        Some(parse::quota(&self.ask(directory, &["mfsgetquota"], &[".".as_ref()]).pop()?.ok()?)?.objects())
    }

    /// Describes entries of a directory. Only files and directories have anything to describe.
    pub(super) fn describe(&self, directory: &Path, subjects: &[Subject<'_>]) -> Vec<Result<Description>> {
        // Each group is one survey: up to `NAMES_MAX` neighbours, or a single file above `BYTES_MAX`.
        let groups: Vec<_> = subjects
            .chunk_by(|one, other| one.stat.len() <= BYTES_MAX && other.stat.len() <= BYTES_MAX)
            .flat_map(|group| group.chunks(NAMES_MAX))
            .collect();
        groups
            .into_par_iter()
            .flat_map_iter(|subjects| Survey::new(self, directory, subjects).run())
            .collect()
    }
}

/// Descriptions that are being filled in, one tool at a time.
struct Survey<'a> {
    moosefs: &'a MooseFs,
    directory: &'a Path,
    subjects: &'a [Subject<'a>],
    found: Vec<Result<Description>>,
}

impl<'a> Survey<'a> {
    fn new(moosefs: &'a MooseFs, directory: &'a Path, subjects: &'a [Subject<'a>]) -> Self {
        let begin = |subject: &Subject<'_>| {
            let known = |applies: bool| if applies { subject.known.clone() } else { Values::default() };
            Ok(Description {
                own: known(subject.stat.is_dir() || subject.stat.is_file()),
                uniform: known(subject.stat.is_dir()),
                ..Default::default()
            })
        };
        Self { moosefs, directory, subjects, found: subjects.iter().map(begin).collect() }
    }

    /// Runs a tool on the subjects that are wanted and have not failed, and passes each answer to `take`.
    fn ask(
        &mut self,
        words: &[&str],
        is_wanted: impl Fn(&Subject<'_>, &Description) -> bool,
        take: impl Fn(&Subject<'_>, &mut Description, &str) -> Result<()>,
    ) {
        let wanted: Vec<_> = self
            .subjects
            .iter()
            .zip(&mut self.found)
            .filter(|(subject, found)| {
                found.as_ref().is_ok_and(|description| is_wanted(subject, description))
            })
            .collect();
        let names: Vec<&OsStr> = wanted.iter().map(|(subject, _)| subject.name).collect();
        if names.is_empty() {
            return;
        }
        for ((subject, found), answer) in
            wanted.into_iter().zip(self.moosefs.ask(self.directory, words, &names))
        {
            if let Ok(description) = found
                && let Err(error) = answer.and_then(|text| take(subject, description, &text))
            {
                *found = Err(error);
            }
        }
    }

    fn run(mut self) -> Vec<Result<Description>> {
        self.ask(
            &["mfsgetquota"],
            |subject, _| subject.stat.is_dir(),
            |_, found, text| {
                parse::quota(text)
                    .map(|limits| found.quota = Some(limits))
                    .context("the output of mfsgetquota is not that of MooseFS 3 or 4")
            },
        );
        // For a small tree, one recursive run may show that all its objects have the same value. Whatever is still
        // unknown after that is asked for the object alone. Only directories have a count of objects.
        let objects = |found: &Description| found.quota.as_ref().map_or(u64::MAX, Quota::objects);
        for (at, tool) in GETTERS.into_iter().enumerate() {
            self.ask(
                &[tool, "-r"],
                |_, found| found.own[at].is_none() && objects(found) <= TREE_MAX,
                |_, found, text| {
                    found.own[at] = parse::uniform(text, objects(found));
                    found.uniform[at].clone_from(&found.own[at]);
                    Ok(())
                },
            );
            self.ask(
                &[tool],
                |subject, found| found.own[at].is_none() && (subject.stat.is_dir() || subject.stat.is_file()),
                |_, found, text| {
                    found.own[at] = Some(text.trim().into());
                    Ok(())
                },
            );
        }
        self.ask(
            &["mfsfileinfo"],
            |subject, _| subject.needs_chunks,
            |subject, found, text| {
                parse::chunks(text, subject.stat.len()).map(|chunks| found.chunks = Some(chunks))
            },
        );
        self.found
    }
}
