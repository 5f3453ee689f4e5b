//! The accepted differences from the released API.

use anyhow::{Result, ensure};

pub(super) const FILE: &str = "testing/harness/api-exceptions.txt";
/// Only log commands and rows may differ, and only by growing.
const ALLOWED: [&str; 2] = ["meta enum_variant_added: ", "meta constructible_struct_adds_field: "];

/// Fails if an exception is not about the growth of a log command or a row.
pub(super) fn check_scope(text: &str) -> Result<()> {
    for pattern in patterns(text) {
        let is_allowed = ALLOWED.iter().any(|start| pattern.starts_with(start));
        ensure!(
            is_allowed,
            "{FILE} is only for log commands and rows; add an extensible type for: {pattern}"
        );
    }
    Ok(())
}

fn patterns(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Fails if a finding has no exception, or an exception has no finding.
pub(super) fn apply(text: &str, findings: &[String]) -> Result<()> {
    let patterns: Vec<_> = patterns(text).collect();
    let open = findings.iter().filter(|finding| !patterns.iter().any(|it| matches(it, finding)));
    let unused = patterns.iter().filter(|pattern| !findings.iter().any(|it| matches(pattern, it)));
    let problems: Vec<_> = open.cloned().chain(unused.map(|it| format!("unused exception: {it}"))).collect();
    ensure!(problems.is_empty(), "correct these, or justify them in {FILE}:\n{}", problems.join("\n"));
    Ok(())
}

/// Whether the finding starts with the pattern's words. In each, one `*` stands for any characters.
fn matches(pattern: &str, finding: &str) -> bool {
    let mut words = finding.split(' ');
    pattern.split(' ').all(|wanted| {
        words.next().is_some_and(|word| match wanted.split_once('*') {
            Some((start, end)) => word.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
            None => word == wanted,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_log_commands_and_rows_have_exceptions() {
        check_scope(include_str!("../../api-exceptions.txt")).unwrap();
        check_scope("meta enum_variant_added: variant NameCommand:New").unwrap();
        assert!(check_scope("protocol constructible_struct_adds_field: field Hello.new").is_err());
        assert!(check_scope("meta enum_variant_missing: variant NameCommand:Old").is_err());
    }

    #[test]
    fn exceptions_match_whole_words_and_must_be_used() {
        let passes = |text| apply(text, &["meta added: Row:New in a.rs".to_owned()]).is_ok();
        assert!(passes("# Why.\n\nmeta added: Row:New") && passes("meta added: Row:* in *.rs"));
        for text in ["", "meta added: Row", "meta added: * in b.rs", "meta added:\nmeta removed:"] {
            assert!(!passes(text), "{text}");
        }
    }
}
