//! Rejects import cycles between the top-level modules of a crate.
//!
//! Test code is exempt, and so is `compat`, which re-exports released names from every layer. An import through a
//! re-export of the crate root counts for the module that defines the item.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Finding;
use super::source::{Tree, directory};
use super::tokens::{Token, production_tokens};

const EXEMPT: [&str; 3] = ["compat", "testing", "tests"];

/// A path as its segments.
type Segments<'a> = Vec<&'a str>;
/// The first import along each edge, by importing and imported module.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, Import>>;

struct Import {
    file: String,
    line: usize,
    path: String,
}

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    let roots = tree.ending("/src/lib.rs").chain(tree.ending("/src/main.rs"));
    roots.flat_map(|(root, source)| findings(&graph(tree, directory(root), source))).collect()
}

/// Reports the shortest cycle through each module that no earlier finding names.
fn findings(graph: &Graph<'_>) -> Vec<Finding> {
    let (mut findings, mut reported) = (Vec::new(), BTreeSet::new());
    for module in graph.keys() {
        let Some(cycle) = shortest_cycle(graph, module).filter(|_| !reported.contains(module)) else {
            continue;
        };
        let mut text = format!("import cycle {}; move the shared item to a lower module", cycle.join(" -> "));
        let imports: Vec<&Import> = cycle.windows(2).map(|edge| &graph[edge[0]][edge[1]]).collect();
        for Import { file, line, path } in &imports {
            text.push_str(&format!("\n    {file}:{line}: crate::{path}"));
        }
        findings.push(Finding::at(&imports[0].file, imports[0].line, text));
        reported.extend(cycle);
    }
    findings
}

/// Returns the modules from `start` back to `start`.
fn shortest_cycle<'a>(graph: &Graph<'a>, start: &'a str) -> Option<Vec<&'a str>> {
    let (mut queue, mut visited) = (VecDeque::from([vec![start]]), BTreeSet::new());
    while let Some(path) = queue.pop_front() {
        for next in graph.get(path.last()?).into_iter().flat_map(BTreeMap::keys) {
            let longer = [path.as_slice(), &[*next]].concat();
            if *next == start {
                return Some(longer);
            }
            if visited.insert(*next) {
                queue.push_back(longer);
            }
        }
    }
    None
}

/// Builds the graph of the crate whose root file, in the directory `src`, has the text `root`.
fn graph<'a>(tree: &'a Tree, src: &str, root: &'a str) -> Graph<'a> {
    let root = production_tokens(root);
    let mut pending: Vec<Segments<'a>> = submodules(&root).map(|name| vec![name]).collect();
    let owners = owners(&root);
    let mut graph = Graph::new();
    while let Some(module) = pending.pop() {
        let file = format!("{src}/{}.rs", module.join("/"));
        let tokens = production_tokens(tree.get(&file).unwrap_or_default());
        pending.extend(submodules(&tokens).map(|name| [module.as_slice(), &[name]].concat()));
        for (line, path) in references(&tokens, &module) {
            let owner = path.first().and_then(|name| owners.get(name));
            if let Some(owner) = owner.filter(|owner| **owner != module[0]) {
                let import = || Import { file: file.clone(), line, path: path.join("::") };
                graph.entry(module[0]).or_default().entry(owner).or_insert_with(import);
            }
        }
    }
    graph
}

/// Returns the modules that a file declares with `mod name;`, except the exempt ones.
fn submodules<'a>(tokens: &[Token<'a>]) -> impl Iterator<Item = &'a str> {
    let declarations = tokens.windows(3).filter(|window| window[0].text == "mod" && window[2].text == ";");
    declarations.map(|window| window[1].text).filter(|name| !EXEMPT.contains(name))
}

/// Maps each module and re-export of the crate root to its top-level module.
fn owners<'a>(root: &[Token<'a>]) -> BTreeMap<&'a str, &'a str> {
    let modules: BTreeSet<&str> = submodules(root).collect();
    let mut imports = Vec::new();
    for (index, _) in root.iter().enumerate().filter(|(_, token)| token.text == "use") {
        parse_paths(&root[index + 1..], Vec::new(), &mut imports);
    }
    let reexports = imports.iter().filter_map(|(path, name)| {
        let first = path.iter().find(|segment| !["crate", "self"].contains(segment))?;
        Some((*name, *modules.get(first)?))
    });
    reexports.chain(modules.iter().map(|module| (*module, *module))).collect()
}

/// Returns the line and the absolute form of each path that starts with `crate` or `super`.
fn references<'a>(tokens: &[Token<'a>], module: &[&'a str]) -> Vec<(usize, Segments<'a>)> {
    // One entry per open brace, with the name of the inline module that it opens.
    let (mut references, mut braces) = (Vec::new(), Vec::new());
    let before = |index: usize, distance: usize| index.checked_sub(distance).map(|at| tokens[at].text);
    for (index, token) in tokens.iter().enumerate() {
        match token.text {
            "{" => braces.push(before(index, 1).filter(|_| before(index, 2) == Some("mod"))),
            "}" => braces.truncate(braces.len().saturating_sub(1)),
            "crate" | "super" if before(index, 1) != Some("::") => {
                let scope: Segments<'a> = module.iter().chain(braces.iter().flatten()).copied().collect();
                let mut paths = Vec::new();
                parse_paths(&tokens[index..], Vec::new(), &mut paths);
                references.extend(paths.iter().map(|(path, _)| (token.line, resolve(&scope, path))));
            }
            _ => {}
        }
    }
    references
}

fn resolve<'a>(scope: &[&'a str], path: &[&'a str]) -> Segments<'a> {
    let mut absolute = scope.to_vec();
    for segment in path {
        match *segment {
            "crate" => absolute.clear(),
            "super" => absolute.truncate(absolute.len().saturating_sub(1)),
            "self" => {}
            name => absolute.push(name),
        }
    }
    absolute
}

/// Parses a path or a `use` tree, adds each leaf with the name that it binds, and returns the remaining tokens.
fn parse_paths<'t, 'a>(
    mut tokens: &'t [Token<'a>],
    mut path: Segments<'a>,
    leaves: &mut Vec<(Segments<'a>, &'a str)>,
) -> &'t [Token<'a>] {
    while let [token, rest @ ..] = tokens {
        if token.text == "{" {
            tokens = parse_paths(rest, path.clone(), leaves);
            while let [Token { text: ",", .. }, rest @ ..] = tokens {
                tokens = parse_paths(rest, path.clone(), leaves);
            }
            return tokens.get(1..).unwrap_or_default();
        }
        if !token.is_identifier() && token.text != "*" {
            break;
        }
        path.push(token.text);
        let (name, rest) = match rest {
            [Token { text: "::", .. }, next, ..] if next.text != "<" => {
                tokens = &rest[1..];
                continue;
            }
            [Token { text: "as", .. }, alias, rest @ ..] => (alias.text, rest),
            _ => (token.text, rest),
        };
        leaves.push((path, name));
        return rest;
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "mod a;\npub mod b;\nmod c;\nmod compat;\n#[cfg(test)]\nmod fake;\n\
                        pub use b::{inner::B, Other as Alias};\npub use compat::Old;\npub struct Root;";

    /// Checks a crate in which `b` imports `a`, with these further files.
    fn findings_with(files: &[(&str, &str)]) -> Vec<Finding> {
        check(&Tree::of(&[&[("x/src/lib.rs", ROOT), ("x/src/b.rs", "use crate::a::A;")], files].concat()))
    }

    #[test]
    fn cycle_is_found_in_every_import_form() {
        for source in [
            "use crate::b;",
            "use super::b::*;",
            "use crate::{\n    c::{C, D},\n    b::{self as x},\n};",
            "fn f() { crate::b::g::<u8>(); }",
            "use crate::B;",
            "use super::Alias;",
            "mod inner { use super::super::b::B; }",
            "#[cfg(test)]\nmod tests {}\nuse crate::b::B;",
        ] {
            assert_eq!(findings_with(&[("x/src/a.rs", source)]).len(), 1, "{source}");
        }
        let nested = [("x/src/a.rs", "mod n;"), ("x/src/a/n.rs", "use super::super::b::B;")];
        assert_eq!(findings_with(&nested).len(), 1);
    }

    #[test]
    fn tests_compat_comments_and_root_items_are_exempt() {
        for source in [
            "use crate::{c, Root, Old, compat::Older, fake};",
            "// crate::b\nconst S: &str = \"crate::b\";",
            "#[cfg(test)]\nuse crate::b;",
            "#[cfg(test)]\nmod tests { use crate::b; }",
            "mod tests;\n#[cfg(test)]\nmod n;",
            "mod inner { use super::b; }",
        ] {
            let exempt = ["x/src/compat.rs", "x/src/fake.rs", "x/src/a/tests.rs", "x/src/a/n.rs"];
            let mut files = exempt.map(|file| (file, "use crate::{a, b};")).to_vec();
            files.push(("x/src/a.rs", source));
            assert_eq!(findings_with(&files), [], "{source}");
        }
    }

    #[test]
    fn message_names_cycle_and_one_import_per_edge() {
        let found =
            findings_with(&[("x/src/a.rs", "\nuse crate::c::{C, D};"), ("x/src/c.rs", "use crate::B;")]);
        let expected = "x/src/a.rs:2: import cycle a -> c -> b -> a; move the shared item to a lower module\n    \
                        x/src/a.rs:2: crate::c::C\n    x/src/c.rs:1: crate::B\n    x/src/b.rs:1: crate::a::A";
        assert_eq!(found.iter().map(Finding::to_string).collect::<Vec<_>>(), [expected]);
    }
}
