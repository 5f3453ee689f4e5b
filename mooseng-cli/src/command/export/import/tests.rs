//! Tests of the importer's parser and plan.

use mooseng_types::{Export, ExportId};

use super::parse::{Diagnostic, parse};
use super::plan;
use crate::accounts::Accounts;
use crate::command::export::view;

struct Fixed;

impl Accounts for Fixed {
    fn user(&mut self, user: &str) -> Option<(u32, u32)> {
        matches!(user, "www" | "33").then_some((33, 34))
    }

    fn group(&mut self, name: &str) -> Option<u32> {
        (name == "staff").then_some(50)
    }
}

fn lines(diagnostics: &[Diagnostic]) -> Vec<String> {
    diagnostics.iter().map(|it| format!("{}: {}", it.line, it.message)).collect()
}

fn planned(text: &str, existing: &[Export]) -> (Vec<Export>, Vec<String>) {
    let (parsed, mut warnings) = parse(text, &mut Fixed).unwrap_or_else(|errors| panic!("{errors:?}"));
    let mut planned = plan::exports(&parsed, &mut warnings);
    plan::name(&mut planned, existing, &mut |_| true);
    plan::warn_of_precedence(&parsed, &planned, &mut warnings);
    assert!(planned.iter().all(|it| it.export.check().is_ok()));
    (planned.into_iter().map(|it| it.export).collect(), lines(&warnings))
}

fn rows(text: &str) -> Vec<String> {
    planned(text, &[]).0.iter().map(|export| view::row(export).join("|")).collect()
}

fn warnings(text: &str) -> String {
    planned(text, &[]).1.join("\n")
}

fn errors(text: &str) -> String {
    lines(&parse(text, &mut Fixed).err().unwrap_or_else(|| panic!("{text} was accepted"))).join("\n")
}

#[test]
fn stock_file_exports_the_root_and_names_the_rest() {
    let text = "# Allow everything but \"meta\".\n*\t\t\t/\trw,alldirs,admin,maproot=0:0\n\n*\t\t\t.\trw\n";
    assert_eq!(rows(text), ["root-rw|/|writable|none|any address"]);
    let warnings = planned(text, &[]).1;
    assert!(
        warnings.len() == 2 && warnings[0].starts_with("2: option admin is not honoured"),
        "{warnings:?}"
    );
    assert!(warnings[1].starts_with("4: not imported"));
}

#[test]
fn every_spelling_of_a_line_gives_the_same_export() {
    for text in [
        "10.1.0.0/24 /data rw,maproot=33:50",
        "10.1.0.7/255.255.255.0\tdata/\tReadWrite,MAPROOT=www:staff # web",
        "10.1.0.0-10.1.0.255 //data/. ro,rw, maproot = 33 : 50,",
        "  10.1.0.0 - 10.1.0.255 /data rw dynamicip maproot=33:50#web, too",
        "10.1.0.0 \u{2013}10.1.0.255 /data rw,maproot=33:50",
        "10.1.0.0 / 24 /data rw,maproot=33:50",
        "10.1.0.0 /24 /data rw,maproot=33:50",
        "defaults rw,maproot=33:50\n10.1.0.0/ 24 /data",
    ] {
        assert_eq!(rows(text), ["data-rw|/data|writable|root to 33:50|10.1.0.0/24"], "{text}");
    }
    assert_eq!(rows("10.0.0.1 /24"), ["24-ro|/24|read-only|root to 999:999|10.0.0.1/32"]);
}

#[test]
fn mappings_become_squash_and_differences_are_named() {
    for (options, squash, warning) in [
        ("", "root to 999:999", ""),
        ("maproot=0", "none", ""),
        ("maproot=0:5", "none", "root keeps gid 0"),
        ("maproot=www", "root to 33:34", "on this machine"),
        ("maproot=33", "root to 33:34", "on this machine"),
        ("maproot=7:0", "root to 7:65534", "gid 0 is not honoured"),
        ("maproot=7:8,mapall=7:8", "all to 7:8", ""),
        ("mapall=7:8", "all to 7:8", "possibly more"),
        ("mapall=7:8,maproot=0", "all to 7:8", "allows root less"),
        ("mapall=0:0", "root to 999:999", "mapall to root is not honoured"),
    ] {
        let text = format!("* / {options}");
        assert_eq!(rows(&text), [format!("root-ro|/|read-only|{squash}|any address")]);
        assert!(
            warnings(&text).contains(warning) && warnings(&text).is_empty() == warning.is_empty(),
            "{text}"
        );
    }
}

#[test]
fn lost_restrictions_are_named_on_each_line() {
    for option in
        ["disable=unlink:rmdir", "umask=0027", "sclassgroups=-", "mingoal=2", "maxtrashretention=1w"]
    {
        let (name, _) = option.split_once('=').unwrap();
        let expected = format!("3: option {name} is not honoured, so the export allows more");
        assert!(warnings(&format!("* /a rw\nDEFAULTS {option}\n* /b rw")).starts_with(&expected), "{option}");
    }
    assert!(
        warnings("DEFAULTS rw\nDEFAULTS maproot=0\n* /").starts_with("2: the options of earlier DEFAULTS")
    );
}

#[test]
fn broader_line_that_wins_is_named_and_widens_nothing() {
    for (text, expected) in [
        (
            "* /a rw\n10.0.0.1 /a ro",
            "2: in MooseFS, line 1 wins over this line for its clients; the credential of a-rw",
        ),
        ("10.0.0.1 /a ro\n* / rw,alldirs", "1: in MooseFS, line 2 wins"),
        ("* / rw,alldirs\n10.0.0.1 /a ro", "2: line 1 allows more in this directory"),
        ("10.0.0.0/8 /a\n10.0.0.1 /a rw,password=x", "for the clients in both that have the password"),
    ] {
        assert!(warnings(text).contains(expected), "{text}: {}", warnings(text));
        assert!(rows(text).iter().any(|row| row.starts_with("a-ro|/a|read-only|")));
    }
    assert_eq!(warnings("10.0.0.1 /a ro\n10.0.0.2 /a rw\n* /ab rw"), "");
}

#[test]
fn lines_share_an_export_unless_their_passwords_differ() {
    let text = "10.0.0.2 /a\n10.0.0.1 /a\n10.0.0.3 /a password=x\n10.0.0.4 /a password=y\n* /A\n* /\u{e9}";
    let found: Vec<_> = planned(text, &[]).0.into_iter().map(|it| (it.name, it.networks.len())).collect();
    let expected = [("a-ro", 2), ("a-ro-2", 1), ("a-ro-3", 1), ("a-ro-4", 0), ("export-ro", 0)];
    assert_eq!(found, expected.map(|(name, count)| (name.to_owned(), count)));
    let many: String = (0..300).map(|n| format!("10.0.{}.{} /a\n", n / 256, n % 256)).collect();
    assert_eq!(rows(&many).len(), 2);
}

#[test]
fn repeated_import_finds_its_exports_and_changes_none() {
    let mut existing = planned("10.0.0.1 /a\n10.0.0.1 /a password=x\n* /b rw", &[]).0;
    (1..).zip(&mut existing).for_each(|(id, export)| export.id = ExportId::from_raw(id));
    assert_eq!(planned("10.0.0.1 /a\n10.0.0.1 /a password=x\n* /b rw", &existing).0, existing);
    let edited = planned("* /b rw\n10.0.0.0/8 /a", &existing).0;
    assert_eq!((edited[0].id.raw(), edited[1].id, &*edited[1].name), (3, ExportId::NEW, "a-ro-3"));
}

#[test]
fn errors_name_their_lines() {
    for (line, expected) in [
        ("host.example /a", "a line starts with *"),
        ("10.0.0.9-10.0.0.1 /a", "must precede"),
        ("10.0.0.0/33 /a", "prefix length"),
        ("10.0.0.1", "directory is missing"),
        ("* rw", "directory is missing"),
        ("* /a/../b", "contains .."),
        ("* /a read-only", "\"read-only\", is unknown"),
        ("* /a rw=no", "unknown or malformed"),
        ("* /a maproot=eve", "no user \"eve\""),
        ("* /a maproot=5", "write maproot=UID:GID"),
        ("* /a mapall=1:eve", "no group"),
        ("* /a mapall", "write mapall=USER"),
        ("* /a mapall=4294967295:1", "not a valid id"),
        (&format!("* /{}", "a".repeat(5000)), "longer than"),
    ] {
        let errors = errors(&format!("* / ro\n{line}"));
        assert!(errors.starts_with("2: ") && errors.contains(expected), "{errors}");
    }
    assert!(errors(&"* /\n".repeat(200_000)).starts_with("2049: more than"));
    assert_eq!(errors(&"x\n".repeat(100)).lines().count(), super::ERRORS_MAX);
}

#[test]
fn passwords_are_never_shown() {
    for line in [
        "* / password=a,hunter2",
        "* / password=a hunter2",
        "* / password hunter2",
        "* / pasword=hunter2",
        "* / rw;password=hunter2",
        "* / maproot=0;password=hunter2",
        "* /a,password=hunter2",
        "* md5pass=hunter2",
        "password=hunter2",
    ] {
        assert!(!errors(line).contains("hunter2"), "{line}");
    }
    let text = "* / Password = a#hunter2,rw";
    assert!(
        rows(text)[0].contains("writable") && warnings(text).starts_with("1: the password is not imported")
    );
    assert!(!warnings(text).contains("hunter2"));
}
