//! Tests of the configuration loader.

use super::*;

#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    copies: u8,
}

fn error_of(bytes: &[u8]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, bytes).unwrap();
    let message = load(&path, parse::<Settings>).unwrap_err().to_string();
    assert!(!message.contains('\n'), "{message}");
    message.strip_prefix(&format!("{}: ", path.display())).expect("the file is named first").to_owned()
}

#[test]
fn file_parses_into_struct() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, "# two\ncopies = 2\n").unwrap();
    assert_eq!(load(&path, parse::<Settings>).unwrap().copies, 2);
}

#[test]
fn error_names_file_line_and_remedy() {
    let unknown = error_of(b"copies = 2\n\nkopies = 3");
    assert!(unknown.starts_with("line 3: unknown field `kopies`"), "{unknown}");
    assert!(unknown.ends_with(": correct it or remove the key"), "{unknown}");
    assert!(error_of(b"copies = 'two'").starts_with("line 1: copies: \"two\" is invalid"));
    assert!(error_of(b"a = [").starts_with("line 1: "));
    assert!(error_of(b"a\xff").starts_with("line 1 is not valid UTF-8"));
}

#[test]
fn unreadable_file_is_named() {
    let dir = tempfile::tempdir().unwrap();
    for path in [dir.path().to_owned(), dir.path().join("absent.toml")] {
        let message = load(&path, parse::<Settings>).unwrap_err().to_string();
        assert!(message.starts_with(&format!("{}: ", path.display())), "{message}");
        assert!(message.ends_with("name a readable text file"), "{message}");
    }
}

#[test]
fn nested_file_error_keeps_inner_name() {
    let inner = ConfigError::value("copies", "give 1 to 9").in_file(Path::new("/inner"));
    let outer = inner.in_file(Path::new("/outer"));
    assert_eq!(outer.to_string(), "/inner: copies: give 1 to 9");
}

#[test]
fn level_max_caps_supported_versions() {
    assert_eq!(format_versions(None), Ok(SUPPORTED));
    assert_eq!(format_versions(Some(1)).unwrap().highest(), FormatVersion::FIRST);
    assert_eq!(format_versions(Some(SUPPORTED.highest().raw())), Ok(SUPPORTED));
    assert!(format_versions(Some(0)).unwrap_err().to_string().contains("format_version_max"));
}

#[derive(Debug, Default, PartialEq, serde::Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
struct Every {
    cache_bytes: u64,
    copies: u8,
    fetch_bytes_per_s: u64,
    is_on: bool,
    labels: Vec<String>,
    mode: Option<Mode>,
    rack: String,
    retry_ms: u32,
    scrub_days: u32,
}

#[derive(Debug, PartialEq, serde::Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Mode {
    ReadOnly,
}

#[test]
fn spellings_give_the_same_values() {
    for (plain, spellings) in [
        (
            "cache_bytes = 67108864",
            &["cache_bytes = '64MiB'", "Cache-Bytes = '67108864'", "cache = '64 m'"][..],
        ),
        ("cache_bytes = 4000000000", &["cache_bytes = 4e9", "cache_bytes = '4GB'", "cache = 4_000_000_000"]),
        ("fetch_bytes_per_s = 1024", &["fetch_bytes_per_s = '1KiB/s'"]),
        ("retry_ms = 1500", &["retry_ms = '1.5s'", "retry_ms = ' 1500 '", "retry = '1s 500ms'"]),
        ("retry_ms = 0", &["retry = 0"]),
        ("scrub_days = 14", &["scrub_days = '2w'"]),
        ("copies = 3", &["copies = '3'", "COPIES = 3.0"]),
        ("rack = '1.10'", &["rack = 1.10"]),
        ("is_on = true", &["is_on = 'ON'", "is_on = 'true'", "is_on = 1"]),
        ("labels = ['7']", &["labels = '7'", "labels = [7]", "\u{feff}labels = 7"]),
        ("mode = 'read_only'", &["mode = 'Read-Only'"]),
    ] {
        let expected: Every = toml::from_str(plain).unwrap();
        for text in spellings {
            assert_eq!(parse::<Every>(text).as_ref(), Ok(&expected), "{text}");
        }
    }
}

#[test]
fn doubtful_values_are_refused() {
    for (text, cause) in [
        ("retry = 5", "retry_ms: \"5\" is invalid (a time is a number and"),
        ("retry_ms = '1.5ms'", "a multiple of 1ms"),
        ("retry_ms = '99w'", "too large"),
        ("retry_ms = 1.000", "is invalid"),
        ("retry_ms = 1\nretry = '1s'", "retry_ms is given twice"),
        ("scrub_days = '36h'", "a multiple of 1d"),
        ("cache_bytes = '5s'", "a size is"),
        ("cache_bytes = -1", "too small"),
        ("copies = 2.5", "whole number"),
        ("copies = true", "copies: invalid type"),
        ("rack = false", "rack: invalid type"),
        ("is_on = 2", "is_on: invalid type"),
        ("labels = [[]]", "labels: invalid type"),
        ("rack = \u{201c}a\u{201d}", "U+201C"),
    ] {
        let error = parse::<Every>(text).unwrap_err().to_string();
        assert!(error.contains(cause), "{text}: {error}");
    }
}

#[test]
fn last_override_wins() {
    let with = |pairs: &[(&str, &str)]| {
        let pairs: Vec<_> = pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect();
        parse_with::<Every>("copies = 1\nretry_ms = 1\nrack = 'r'", &pairs)
    };
    let config = with(&[("copies", "2"), ("retry", "2s"), ("copies", "3")]).unwrap();
    assert_eq!((config.copies, config.retry_ms, config.rack.as_str()), (3, 2000, "r"));
    assert!(with(&[("copies", "x")]).unwrap_err().to_string().starts_with("copies: \"x\" is invalid"));
}

#[test]
fn shown_values_parse_back() {
    let config: Every = parse("cache = '64M'\nlabels = ['a\"', 'b']\nretry = '90s'").unwrap();
    let shown = show(&config);
    assert!(shown.starts_with("cache_bytes = 67108864  # 64MiB\ncopies = 0\n"), "{shown}");
    assert!(shown.contains("retry_ms = 90000  # 90s\n"), "{shown}");
    assert_eq!(parse(&shown), Ok(config));
    assert_eq!(keys::<Settings>(), ["copies"]);
}

#[test]
fn oversized_file_is_refused() {
    let error = error_of(&vec![b'#'; FILE_BYTES_MAX as usize + 1]);
    assert!(error.starts_with("the file is larger than the limit of 1MiB"), "{error}");
}

#[test]
fn cluster_id_may_be_a_uuid() {
    assert_eq!(cluster_id(" 00112233-4455-6677-8899-AABBCCDDEEFF"), "00112233445566778899aabbccddeeff");
}

#[test]
fn file_is_no_directory() {
    let file = tempfile::NamedTempFile::new().unwrap();
    assert!(check_directory("data", &file.path().join("below")).is_err());
    assert_eq!(check_directory("data", &file.path().with_extension("new").join("below")), Ok(()));
}
