//! Limits the methods of a product type. Small files can hide a large type, since any file may add an `impl` block.
//!
//! Methods of traits do not count, nor do the deprecated forwards in `compat`.

use std::collections::BTreeMap;

use super::Finding;
use super::source::{Tree, is_product_file};
use super::tokens::{Token, after_group, production_tokens, starts_with};

const METHODS_MAX: usize = 80;

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    let files: Vec<(&str, Vec<Token<'_>>)> = tree
        .rust()
        .filter(|(path, _)| is_product_file(path) && !path.contains("/src/compat"))
        .map(|(path, source)| (path, production_tokens(source)))
        .collect();

    let mut definitions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (path, tokens) in &files {
        for pair in tokens.windows(2).filter(|pair| ["struct", "enum"].contains(&pair[0].text)) {
            definitions.entry(pair[1].text).or_default().push(path);
        }
    }

    let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for (path, tokens) in &files {
        for (name, methods) in impl_blocks(tokens) {
            // Of several types with one name, the block extends the nearest.
            let candidates = definitions.get(name).into_iter().flatten();
            let nearest = candidates.max_by_key(|defined| common_prefix_length(defined, path));
            *counts.entry((nearest.unwrap_or(path), name)).or_default() += methods;
        }
    }

    let mut findings = Vec::new();
    for ((path, name), count) in counts.into_iter().filter(|(_, count)| *count > METHODS_MAX) {
        let text = format!("`{name}` has {count} methods, at most {METHODS_MAX}: split it by subject");
        findings.push(Finding::whole(path, text));
    }
    findings
}

fn common_prefix_length(a: &str, b: &str) -> usize {
    a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count()
}

/// Returns the type and the number of functions of each inherent `impl` block at the top level of a file.
fn impl_blocks<'a>(mut tokens: &[Token<'a>]) -> Vec<(&'a str, usize)> {
    let mut blocks = Vec::new();
    let mut is_item_start = true;
    while let [first, ..] = tokens {
        if is_item_start && first.text == "impl" {
            let header_length = tokens.iter().take_while(|token| token.text != "{").count();
            let (header, body) = tokens.split_at(header_length);
            if let Some(name) = inherent_type(header) {
                blocks.push((name, function_count(body)));
            }
        }
        is_item_start = ["{", "[", ";"].contains(&first.text);
        tokens = after_group(tokens);
    }
    blocks
}

/// Returns the type that the header of an `impl` block names, unless the block implements a trait.
fn inherent_type<'a>(header: &[Token<'a>]) -> Option<&'a str> {
    let mut depth = 0_usize;
    let mut name = None;
    for token in header.iter().take_while(|token| token.text != "where") {
        match token.text {
            "<" => depth += 1,
            ">" => depth = depth.saturating_sub(1),
            "for" if depth == 0 => return None,
            word if depth == 0 && token.is_identifier() => name = Some(word),
            _ => {}
        }
    }
    name
}

/// Counts the functions directly inside the braces that `body` starts with.
fn function_count(body: &[Token<'_>]) -> usize {
    let length = body.len() - after_group(body).len();
    let mut tokens = body.get(1..length).unwrap_or_default();
    let mut count = 0;
    while !tokens.is_empty() {
        // `fn(` is the type of a function pointer.
        if starts_with(tokens, &["fn"]) && !starts_with(tokens, &["fn", "("]) {
            count += 1;
        }
        tokens = after_group(tokens);
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(header: &str, methods: usize) -> String {
        format!("{header} {{ {} }}", "pub fn f(g: fn()) -> impl Big { fn inner() {} }".repeat(methods))
    }

    /// Checks a type that is at the limit, beside one further file.
    fn findings_with(path: &str, source: &str) -> Vec<Finding> {
        let full = format!("struct Big<T>(T); {}", block("impl<T: Copy> Big<T>", METHODS_MAX));
        check(&Tree::of(&[("mooseng-x/src/big.rs", &full), (path, source)]))
    }

    #[test]
    fn methods_in_other_files_count() {
        let found = findings_with("mooseng-x/src/big/more.rs", &block("#[a] impl super::Big<u8>", 1));
        let expected = "mooseng-x/src/big.rs: `Big` has 81 methods, at most 80: split it by subject";
        assert_eq!(found.iter().map(Finding::to_string).collect::<Vec<_>>(), [expected]);
    }

    #[test]
    fn traits_tests_forwards_and_namesakes_do_not_count() {
        for (path, header) in [
            ("mooseng-x/src/a.rs", "impl Clone for Big<u8>"),
            ("mooseng-x/src/a.rs", "#[cfg(test)] impl Big<u8>"),
            ("mooseng-x/src/a.rs", "struct Big; impl Big"),
            ("mooseng-x/src/compat/a.rs", "impl Big<u8>"),
        ] {
            assert_eq!(findings_with(path, &block(header, 1)), [], "{header}");
        }
    }
}
