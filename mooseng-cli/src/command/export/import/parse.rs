//! Reads the lines of `mfsexports.cfg`: `ADDRESS DIRECTORY OPTIONS`, or `DEFAULTS OPTIONS`.
//!
//! A mistyped password can end up in any field, so no message quotes a line that mentions one.

use std::collections::BTreeMap;

use mooseng_types::Addresses;
use mooseng_types::export::{EXPORT_NETWORKS_TOTAL_MAX, EXPORT_PATH_MAX};
use serde::Serialize;

use super::ERRORS_MAX;
use crate::accounts::Accounts;

/// The most lines besides comments. Each takes at least one network.
const LINES_MAX: usize = EXPORT_NETWORKS_TOTAL_MAX;
/// Maximum length of a line without its comment, in bytes.
const LINE_BYTES_MAX: usize = 4096;
/// The most characters that a message quotes.
const QUOTED_MAX: usize = 60;
/// As whom MooseFS treats root by default.
const MAPROOT_DEFAULT: (u32, u32) = (999, 999);

const MORE: &str = "so the export allows more than this line";
const CLASSES: &str = "an export does not restrict storage classes";
const RETENTION: &str = "an export does not restrict the trash retention";
const ADMIN: &str = "administration needs an administrator's key or certificate";
/// The options without an equivalent: name, reason, and whether they restrict clients. Some are from older releases of
/// MooseFS, or from LizardFS.
const UNSUPPORTED: &[(&str, &str, bool)] = &[
    ("admin", ADMIN, false),
    ("canchangequota", ADMIN, false),
    ("allcanchangequota", ADMIN, false),
    ("nonrootmeta", "use `mooseng trash list`", false),
    ("ignoregid", "group permissions are always checked", false),
    ("nomasterpermcheck", "the masters check permissions under squash", false),
    (
        "disable",
        "an export cannot forbid single operations; consider `mooseng export change NAME --read-only`",
        true,
    ),
    ("umask", "an export has no umask; consider a default ACL", true),
    ("minversion", "an export does not check client versions", true),
    ("sclassgroups", CLASSES, true),
    ("mingoal", CLASSES, true),
    ("maxgoal", CLASSES, true),
    ("mintrashretention", RETENTION, true),
    ("maxtrashretention", RETENTION, true),
    ("mintrashtime", RETENTION, true),
    ("maxtrashtime", RETENTION, true),
];

/// An error or a warning about a line.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Diagnostic {
    /// Counted from 1.
    pub(super) line: usize,
    pub(super) message: String,
}

/// The options of a line, including the defaults.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) is_writable: bool,
    pub(super) all_directories: bool,
    /// The uid and gid as which root acts.
    pub(super) maproot: (u32, u32),
    /// The uid and gid as which all other users act.
    pub(super) mapall: Option<(u32, u32)>,
    /// A number that stands for the line's password, which is not imported. Equal passwords have equal numbers.
    pub(super) password: Option<usize>,
    /// Whether each row of [`UNSUPPORTED`] is set.
    unsupported: [bool; UNSUPPORTED.len()],
}

impl Options {
    const DEFAULT: Self = Self {
        is_writable: false,
        all_directories: false,
        maproot: MAPROOT_DEFAULT,
        mapall: None,
        password: None,
        unsupported: [false; UNSUPPORTED.len()],
    };

    pub(super) fn is_admin(&self) -> bool {
        // The first row of `UNSUPPORTED` is `admin`.
        self.unsupported[0]
    }
}

/// A line that exports a directory.
pub(super) struct Line {
    pub(super) number: usize,
    pub(super) addresses: Addresses,
    /// Absolute, without `.`, `..` or empty components.
    pub(super) path: String,
    pub(super) options: Options,
}

/// Returns the lines and the warnings, or the first errors.
pub(super) fn parse(
    text: &str,
    accounts: &mut dyn Accounts,
) -> Result<(Vec<Line>, Vec<Diagnostic>), Vec<Diagnostic>> {
    let mut parser = Parser { accounts, passwords: BTreeMap::new(), is_secret: false, warnings: Vec::new() };
    let mut defaults = Options::DEFAULT;
    let mut lines = Vec::new();
    let mut warnings = Vec::new();
    let mut errors = Vec::new();
    let content = (1..).zip(text.lines().map(without_comment)).filter(|(_, line)| !line.trim().is_empty());
    if let Some((line, _)) = content.clone().nth(LINES_MAX) {
        let message = format!("more than {LINES_MAX} lines: combine addresses into networks");
        return Err(vec![Diagnostic { line, message }]);
    }
    for (number, text) in content {
        match parser.line(number, text, &mut defaults) {
            Ok(line) => lines.extend(line),
            Err(message) => errors.push(Diagnostic { line: number, message }),
        }
        warnings.extend(parser.warnings.drain(..).map(|message| Diagnostic { line: number, message }));
        if errors.len() == ERRORS_MAX {
            break;
        }
    }
    if errors.is_empty() { Ok((lines, warnings)) } else { Err(errors) }
}

/// A comment starts with a `#` at the start of a word. Passwords and directories may contain one.
fn without_comment(line: &str) -> &str {
    let starts_word = |at: &usize| line[..*at].chars().next_back().is_none_or(char::is_whitespace);
    &line[..line.match_indices('#').map(|(at, _)| at).find(starts_word).unwrap_or(line.len())]
}

struct Parser<'a> {
    accounts: &'a mut dyn Accounts,
    passwords: BTreeMap<String, usize>,
    /// Whether the current line may contain a password.
    is_secret: bool,
    /// Those of the current line.
    warnings: Vec<String>,
}

impl Parser<'_> {
    /// Parses a line. Returns `None` for one that exports nothing: `DEFAULTS`, or a line for the meta file system.
    fn line(&mut self, number: usize, text: &str, defaults: &mut Options) -> Result<Option<Line>, String> {
        if text.len() > LINE_BYTES_MAX {
            return Err(format!("the line is longer than {LINE_BYTES_MAX} bytes"));
        }
        self.is_secret = mentions_password(text);
        let words: Vec<&str> = text.split_whitespace().collect();
        if words[0].eq_ignore_ascii_case("defaults") {
            // A `/` may stand between `DEFAULTS` and the options.
            let rest = &words[if words.get(1).is_some_and(|word| *word == "/") { 2 } else { 1 }..];
            // The options are parsed twice, to learn whether earlier defaults still matter. The second pass would
            // repeat the warnings of the first, so its own are dropped.
            let alone = self.options(rest, Options::DEFAULT)?;
            let warned = self.warnings.len();
            *defaults = self.options(rest, defaults.clone())?;
            self.warnings.truncate(warned);
            if *defaults != alone {
                self.warnings.push(
                    "the options of earlier DEFAULTS lines still apply, unless this one overrides them"
                        .into(),
                );
            }
            return Ok(None);
        }
        let (addresses, rest) = split_addresses(&words);
        let addresses = Addresses::parse(&addresses).map_err(|problem| {
            let problem =
                if self.is_secret || addresses.len() > 2 * QUOTED_MAX { "invalid address" } else { &problem };
            format!("{problem}; a line starts with *, an IP address, NETWORK/BITS, NETWORK/MASK or FROM-TO")
        })?;
        let (directory, rest) = rest.split_first().ok_or("the directory is missing after the address")?;
        let options = self.options(rest, defaults.clone())?;
        if *directory == "." {
            self.warnings =
                vec!["not imported: there is no meta file system; use `mooseng trash list`".into()];
            return Ok(None);
        }
        let path = self.path(directory)?;
        if options.password.is_some() {
            self.warnings.push("the password is not imported: the export's credential replaces it".into());
        }
        for ((name, reason, restricts), _) in
            UNSUPPORTED.iter().zip(options.unsupported).filter(|(_, is_set)| *is_set)
        {
            let effect = if *restricts { format!(", {MORE}") } else { String::new() };
            self.warnings.push(format!("option {name} is not honoured{effect}: {reason}"));
        }
        Ok(Some(Line { number, addresses, path, options }))
    }

    fn path(&self, word: &str) -> Result<String, String> {
        let names: Vec<&str> = word.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
        let path = format!("/{}", names.join("/"));
        let is_option = |word: &str| word.contains(['=', ',']) || is_flag(word);
        if !word.starts_with('/') && is_option(word) {
            Err("the directory is missing before the options".into())
        } else if mentions_password(word) && word.contains(['=', ',', ';', ':']) {
            Err("a space is missing between the directory and the options".into())
        } else if names.contains(&"..") {
            Err(format!("the directory {} contains ..", self.quote(word)))
        } else if path.len() > EXPORT_PATH_MAX {
            Err(format!("the directory has more than {EXPORT_PATH_MAX} bytes"))
        } else {
            Ok(path)
        }
    }

    fn options(&mut self, words: &[&str], mut options: Options) -> Result<Options, String> {
        for (position, item) in (1..).zip(items(words)) {
            let (name, value) =
                item.split_once('=').map_or((&*item, None), |(name, value)| (name, Some(value)));
            let name = name.to_ascii_lowercase();
            match (name.as_str(), value) {
                ("ro" | "readonly", None) => options.is_writable = false,
                ("rw" | "readwrite", None) => options.is_writable = true,
                ("alldirs", None) => options.all_directories = true,
                // A session may always return from another address of the export's networks.
                ("dynamicip", None) => {}
                ("maproot", _) => options.maproot = self.identity(&name, value.unwrap_or_default())?,
                ("mapall", _) => options.mapall = Some(self.identity(&name, value.unwrap_or_default())?),
                ("password" | "md5pass", Some(value)) => {
                    let next = self.passwords.len();
                    options.password = Some(*self.passwords.entry(value.into()).or_insert(next));
                }
                _ => match UNSUPPORTED.iter().position(|(known, ..)| *known == name) {
                    Some(row) => options.unsupported[row] = true,
                    None => {
                        let name = self.quote(&name);
                        return Err(format!(
                            "option {position}, {name}, is unknown or malformed: correct or remove it"
                        ));
                    }
                },
            }
        }
        Ok(options)
    }

    /// Reads `USER[:GROUP]`. Without a group, the user's primary group applies.
    fn identity(&mut self, option: &str, value: &str) -> Result<(u32, u32), String> {
        let (user, group) = value.split_once(':').map_or((value, None), |(user, group)| (user, Some(group)));
        if user.is_empty() || group == Some("") {
            return Err(format!("write {option}=USER or {option}=USER:GROUP"));
        }
        let unknown = |kind: &str, name: String| {
            format!("{option}: this machine has no {kind} {name}: write {option}=UID:GID")
        };
        // A number needs no lookup if the group is given, or if it is root's, whose primary group is 0.
        let (uid, primary) = match (user.parse::<u32>(), group) {
            (Ok(uid), Some(_)) | (Ok(uid @ 0), None) => (uid, 0),
            _ => self.accounts.user(user).ok_or_else(|| unknown("user", self.quote(user)))?,
        };
        let gid = match group.map(|name| (name, name.parse::<u32>())) {
            None => primary,
            Some((_, Ok(gid))) => gid,
            Some((name, Err(_))) => {
                self.accounts.group(name).ok_or_else(|| unknown("group", self.quote(name)))?
            }
        };
        if uid == u32::MAX || gid == u32::MAX {
            return Err(format!("{option}: {} is not a valid id", u32::MAX));
        }
        // A value other than plain `UID:GID` was looked up in this machine's accounts.
        if uid != 0 && value != format!("{uid}:{gid}") {
            self.warnings
                .push(format!("{option} is {uid}:{gid} on this machine; MooseFS looked it up on its master"));
        }
        Ok((uid, gid))
    }

    fn quote(&self, text: &str) -> String {
        match self.is_secret {
            true => "(not shown, because the line may have a password)".into(),
            false => format!("{:?}", text.chars().take(QUOTED_MAX).collect::<String>()),
        }
    }
}

/// Whether a text may name a password option. It matches fragments, so that it also finds misspelt names.
fn mentions_password(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    ["pas", "pwd", "sswor", "md5"].iter().any(|part| text.contains(part))
}

fn is_flag(word: &str) -> bool {
    ["ro", "rw", "readonly", "readwrite", "alldirs"].iter().any(|flag| flag.eq_ignore_ascii_case(word))
}

/// Returns the addresses without the spaces around `-` and `/`, and the remaining words.
fn split_addresses<'a>(words: &'a [&'a str]) -> (String, &'a [&'a str]) {
    const DASHES: [char; 3] = ['-', '\u{2013}', '\u{2014}'];
    let is_number = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_digit())
            && word.bytes().all(|b| b.is_ascii_digit() || b == b'.')
    };
    let mut addresses = words[0].to_owned();
    let mut rest = &words[1..];
    loop {
        // A `/` starts the directory, unless a prefix length and then a directory follow it.
        let continues = match rest {
            [] => false,
            [word, ..]
                if addresses.ends_with(DASHES) || addresses.ends_with('/') || word.starts_with(DASHES) =>
            {
                true
            }
            ["/", next, ..] => is_number(next),
            [word, next, ..] => word.strip_prefix('/').is_some_and(is_number) && next.starts_with(['/', '.']),
            [_] => false,
        };
        if !continues {
            return (addresses.replace(DASHES, "-"), rest);
        }
        addresses.push_str(rest[0]);
        rest = &rest[1..];
    }
}

/// Splits the options at commas and spaces. Spaces around `=` and `:` are dropped, and so is an attached comment.
fn items(words: &[&str]) -> Vec<String> {
    let mut items: Vec<String> = Vec::new();
    for word in words {
        for (position, item) in word.split(',').enumerate().filter(|(_, item)| !item.is_empty()) {
            let continues = |last: &&mut String| {
                let follows_space = position == 0;
                let is_value_of_last = last.ends_with(['=', ':']) && !is_flag(item);
                follows_space && (item.starts_with(['=', ':']) || is_value_of_last)
            };
            match items.last_mut().filter(continues) {
                Some(last) => last.push_str(item),
                None => items.push(item.into()),
            }
            let last = items.len() - 1;
            // A `#` starts a comment, which ends the options, unless it is part of a password.
            if let Some(at) = items[last].find('#').filter(|at| !mentions_password(&items[last][..*at])) {
                items[last].truncate(at);
                items.retain(|item| !item.is_empty());
                return items;
            }
        }
    }
    items
}
