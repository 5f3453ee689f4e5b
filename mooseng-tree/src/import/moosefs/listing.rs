//! Parses `mfsscadmin list -l`, which has a line for each class in MooseFS 3, and a paragraph in MooseFS 4.

use anyhow::{Context as _, Result};
use mooseng_protocol::pb;
use mooseng_types::{StorageClass, time};

/// The fast mode of MooseFS archives in the master's next maintenance loop, after tens of minutes.
const FAST_DELAY_S: u32 = 3600;

#[derive(Debug)]
pub(in crate::import) struct Class {
    /// With its name in MooseFS, which may be invalid here.
    pub(in crate::import) definition: pb::StorageClass,
    /// What the definition lacks, as phrases that a message continues with "the class NAME", as in "the export group of
    /// the class gold".
    pub(in crate::import) omissions: Vec<&'static str>,
}

/// The `KEY: VALUE` pairs of a class.
struct Fields<'a>(Vec<&'a str>);

impl<'a> Fields<'a> {
    fn get(&self, key: &str) -> Option<&'a str> {
        self.0.iter().find_map(|pair| pair.strip_prefix(key)?.strip_prefix(": "))
    }

    /// Returns an empty goal for a state without its own.
    fn goal(&self, key: &str) -> String {
        let labels = self.get(key).filter(|labels| !labels.starts_with("not defined")).unwrap_or_default();
        // MooseFS 3 prints `[A+B] , [*]`, and MooseFS 4 `A|B,~C/[RACK]`.
        let plain = if labels.starts_with('[') { labels.replace(['[', ']', ' '], "") } else { labels.into() };
        plain.replace('|', "+").replace('~', "!")
    }

    fn seconds(&self, key: &str, absent_s: u32) -> Option<u32> {
        let Some(text) = self.get(key) else { return Some(absent_s) };
        Some(time::parse(text).ok()?.as_secs().try_into().unwrap_or(u32::MAX))
    }

    fn class(&self, name: &str, description: &str) -> Option<Class> {
        let keep = self.goal("keep_labels");
        // A goal that equals `keep` is left empty, as for a state without its own.
        let [create, archive] = ["create_labels", "arch_labels"]
            .map(|key| Some(self.goal(key)).filter(|goal| *goal != keep).unwrap_or_default());
        // The letters say when a file is archived: `C` counts from its ctime, `A` from its atime, and `M` from its mtime. `P`
        // counts for each chunk, and `F` archives at once.
        let mode = self.get("arch_mode").unwrap_or("C");
        let priority: u32 = self.get("priority").unwrap_or("0").parse().ok()?;
        let omissions = [
            (self.get("admin_only")? == "YES", "that only administrators may assign"),
            (self.get("export_group").is_some_and(|group| group != "0"), "the export group of"),
            (priority > u8::MAX.into(), "the priority above 255 of"),
            (
                !archive.is_empty() && mode.contains(['A', 'M', 'P']),
                "archiving by another time than ctime in",
            ),
        ];
        let delay_s = if mode.contains('F') { FAST_DELAY_S } else { StorageClass::ARCHIVE_DELAY_S };
        let definition = pb::StorageClass {
            name: name.into(),
            keep,
            create,
            archive,
            trash: self.goal("trash_labels"),
            archive_delay_s: self.seconds("arch_delay", delay_s)?,
            archive_length_min_bytes: self.get("arch_min_size").unwrap_or("0").parse().ok()?,
            trash_retention_s: 0,
            trash_retention_min_s: self.seconds("min_trashretention", 0)?,
            strictness: self.get("labels_mode").or_else(|| self.get("mode"))?.to_lowercase(),
            priority: priority.min(u8::MAX.into()),
            description: description.into(),
        };
        let omissions = omissions.into_iter().filter_map(|(applies, what)| applies.then_some(what)).collect();
        Some(Class { definition, omissions })
    }
}

/// Parses a class of MooseFS 3. Its name precedes the last ` : ` before the fields, which begin with `admin_only`.
fn line(text: &str) -> Option<Class> {
    let (head, fields) = text.split_at(text.rfind(" ; admin_only: ")?);
    Fields(fields.split(" ; ").collect()).class(head.rsplit_once(" : ")?.0, "")
}

/// Parses a class of MooseFS 4: a line with its name, and then indented lines with its fields.
fn paragraph(text: &str) -> Option<Class> {
    let mut lines = text.lines();
    let name = lines.next()?.strip_prefix("name: ")?;
    let mut fields = Vec::new();
    let mut description = "";
    for line in lines {
        // A description may look like fields.
        match line.strip_prefix("\tdescription: ") {
            Some(text) => description = text,
            None => fields.extend(line.strip_prefix('\t')?.split(" ; ")),
        }
    }
    Fields(fields).class(name, description)
}

pub(super) fn classes(listing: &str) -> Result<Vec<Class>> {
    let (separator, parse): (_, fn(&str) -> Option<Class>) =
        if listing.contains("\n\t") { ("\n\n", paragraph) } else { ("\n", line) };
    listing
        .split_terminator(separator)
        .map(|text| {
            parse(text).with_context(|| format!("mfsscadmin printed {text:?}, unlike MooseFS 3 and 4"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_of_version_3_keeps_its_labels() {
        let line = "a : b : 2->3->1 ; admin_only: YES ; mode: STRICT ; create_labels: [A] , [A] ; keep_labels: [A+B] , [*] , [AB] ; arch_labels: [B] ; arch_delay: 3d\n";
        let Class { definition: class, omissions } = classes(line).unwrap().remove(0);
        assert_eq!(
            [&class.name, &class.create, &class.keep, &class.archive, &class.strictness],
            ["a : b", "A,A", "A+B,*,AB", "B", "strict"]
        );
        assert_eq!((class.archive_delay_s, omissions.len()), (3 * 86_400, 1));
    }

    #[test]
    fn classes_of_version_4_keep_their_definitions() {
        let classes = classes(include_str!("../../../testdata/moosefs4/classes.txt")).unwrap();
        let valid = |definition: &pb::StorageClass| {
            StorageClass::try_from(&pb::StorageClass { name: "any".into(), ..definition.clone() }).unwrap()
        };
        let find = |name: &str| classes.iter().find(|class| class.definition.name == name).unwrap();
        let all: Vec<_> = classes.iter().map(|class| valid(&class.definition)).collect();
        assert_eq!(all.len(), 10);
        // As they were given to mfscreatesclass.
        let given = pb::StorageClass {
            name: String::new(),
            create: "A".into(),
            keep: "A,B[X+Y],!C/[RACK]:l".into(),
            archive: "@4+1,X,Y:s".into(),
            trash: "@1".into(),
            archive_delay_s: 36 * 3600,
            archive_length_min_bytes: 1 << 20,
            trash_retention_s: 0,
            trash_retention_min_s: 2 * 86_400,
            strictness: "strict".into(),
            priority: 255,
            description: "a ; b: c | d".into(),
        };
        assert_eq!(valid(&find("all of: it").definition), valid(&given));
        assert_eq!(
            ["all of: it", "atime", "EC4+1", "fast"].map(|name| find(name).omissions.len()),
            [4, 1, 0, 0]
        );
        assert_eq!(valid(&find("EC4+1").definition).archive, Some("@4+1".parse().unwrap()));
        let delays = ["fast", "chunk"].map(|name| find(name).definition.archive_delay_s);
        assert_eq!(delays, [FAST_DELAY_S, 413 * 3600]);
    }

    #[test]
    fn unknown_listing_is_an_error() {
        for listing in ["2CP\n", "name: 2CP\n\tkeep_labels: 2*\n"] {
            assert!(classes(listing).is_err(), "{listing}");
        }
    }
}
