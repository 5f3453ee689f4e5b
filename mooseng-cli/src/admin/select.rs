//! Finds the master or chunkserver that a word on the command line names.

use anyhow::bail;

use crate::output;

/// Whether `word` is the number or the name of a node. A name may be escaped, as tables show it.
pub(super) fn is_named(id: u64, name: &str, word: &str) -> bool {
    name == word
        || id.to_string() == word.strip_prefix("id:").unwrap_or(word)
        || output::unescape(word.as_bytes()) == name.as_bytes()
}

/// Returns the number of the one node that `word` names, among `(number, name)` pairs.
///
/// Numbers are assigned in order of registration, so number 1 need not be the node whose name ends in 1. A bare number
/// that could mean either is refused. `id:N` always means the number.
pub(super) fn select(kind: &str, nodes: &[(u64, &str)], word: &str) -> anyhow::Result<u64> {
    let numbered = word.strip_prefix("id:").and_then(|number| number.parse::<u64>().ok());
    let mut found: Vec<(u64, &str)> = match numbered {
        Some(number) => nodes.iter().copied().filter(|(id, _)| *id == number).collect(),
        None => nodes.iter().copied().filter(|(id, name)| is_named(*id, name, word)).collect(),
    };
    // A bare number that matches a node could also mean any node whose name ends in that number.
    if !found.is_empty()
        && let Ok(number) = word.parse::<u64>()
    {
        found.extend(nodes.iter().filter(|(_, name)| trailing_number(name) == Some(number)));
    }
    found.sort_unstable();
    found.dedup_by_key(|(id, _)| *id);
    let list = |nodes: &[(u64, &str)], separator| {
        let shown = nodes.iter().map(|(id, name)| format!("{} (id:{id})", output::name(name)));
        shown.collect::<Vec<_>>().join(separator)
    };
    match found[..] {
        [(id, _)] => Ok(id),
        [] if nodes.is_empty() => bail!("unknown {kind} {word}; the cluster has no {kind}s"),
        [] => bail!("unknown {kind} {word}; known {kind}s: {}", list(nodes, ", ")),
        _ => bail!("{word} is ambiguous: it may mean {}; give the full name, or id:N", list(&found, " or ")),
    }
}

/// Returns the number that a name ends in, unless its last digits are random.
fn trailing_number(name: &str) -> Option<u64> {
    if has_random_suffix(name) {
        return None;
    }
    name[name.trim_end_matches(|letter: char| letter.is_ascii_digit()).len()..].parse().ok()
}

/// Whether a name ends in a dash and six hexadecimal digits, as a chunkserver's default name does. At least one must be
/// a letter, because six decimal digits may be a number that an administrator has chosen.
fn has_random_suffix(name: &str) -> bool {
    name.rsplit_once('-').is_some_and(|(_, suffix)| {
        suffix.len() == 6
            && suffix.bytes().all(|digit| digit.is_ascii_hexdigit())
            && suffix.bytes().any(|digit| digit.is_ascii_lowercase())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn word_must_name_exactly_one_node() {
        let nodes = [(1, "cs-4"), (2, "cs-1"), (3, "cs-3"), (5, "6"), (6, "twin"), (7, "twin"), (8, "a\nb")];
        let select = |word| select("chunkserver", &nodes, word).map_err(|error| error.to_string());
        let named = ["cs-1", "id:1", "2", "3", "id:6", "7", r"a\x0ab", "a\nb"];
        assert_eq!(named.map(|word| select(word).unwrap()), [2, 1, 2, 3, 6, 7, 8, 8]);
        assert!(select("1").unwrap_err().contains("cs-4 (id:1) or cs-1 (id:2)"));
        for word in ["6", "twin"] {
            assert!(select(word).unwrap_err().contains("is ambiguous"), "{word}");
        }
        for word in ["4", "cs", "id:9", ""] {
            assert!(select(word).unwrap_err().contains("unknown chunkserver"), "{word}");
        }
    }

    #[test]
    fn random_suffix_of_a_default_name_is_no_number() {
        for other in ["store1-963ee1", "store-a00001"] {
            let nodes = [(1, "moose1-2c574c"), (2, other)];
            assert_eq!(select("chunkserver", &nodes, "1").unwrap(), 1, "{other}");
        }
        for other in ["store1", "store-01", "store-000001", "rack-abcdef1"] {
            assert!(select("chunkserver", &[(1, "moose1-2c574c"), (2, other)], "1").is_err(), "{other}");
        }
    }
}
