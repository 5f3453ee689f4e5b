//! Rejects import cycles between sibling modules, at every depth of a crate.
//!
//! A module counts with all modules below it. Test code is exempt, and so is `compat`, which re-exports released names
//! from every layer. An import through a re-export of the parent counts for the module that defines the item.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Finding;
use super::source::{Tree, directory};
use super::tokens::{Token, production_tokens};

const EXEMPT: [&str; 3] = ["compat", "testing", "tests"];

/// A path as its segments.
type Segments<'a> = Vec<&'a str>;
/// The first import along each edge between the children of one module, by importing and imported child.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, Import>>;

struct Import {
    file: String,
    line: usize,
    path: String,
}

struct Module<'a> {
    file: String,
    /// The child behind each name of this module: the children themselves, and the items imported from them.
    owners: BTreeMap<&'a str, &'a str>,
    /// The line and the absolute form of each path that the file uses.
    references: Vec<(usize, Segments<'a>)>,
}

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    let mut all = Vec::new();
    for (root, _) in tree.ending("/src/lib.rs").chain(tree.ending("/src/main.rs")) {
        let modules = modules(tree, root);
        // In the test tools, only the top-level modules are checked.
        let is_product = root.starts_with("mooseng-");
        for (parent, graph) in graphs(&modules) {
            if is_product || parent.is_empty() {
                all.extend(findings(&graph));
            }
        }
    }
    all
}

/// Reports the shortest cycle through each module that no earlier finding names.
fn findings(graph: &Graph<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut reported = BTreeSet::new();
    for module in graph.keys() {
        if reported.contains(module) {
            continue;
        }
        let Some(cycle) = shortest_cycle(graph, module) else { continue };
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

/// Reads the modules of the crate with the root file `root`, by their paths.
fn modules<'a>(tree: &'a Tree, root: &str) -> BTreeMap<Segments<'a>, Module<'a>> {
    let mut modules = BTreeMap::new();
    let mut pending = vec![(Segments::new(), root.to_owned())];
    while let Some((path, file)) = pending.pop() {
        let tokens = production_tokens(tree.get(&file).unwrap_or_default());
        for name in submodules(&tokens) {
            let child = [path.as_slice(), &[name]].concat();
            let child_file = format!("{}/{}.rs", directory(root), child.join("/"));
            pending.push((child, child_file));
        }
        let module = Module { file, owners: owners(&tokens, &path), references: references(&tokens, &path) };
        modules.insert(path, module);
    }
    modules
}

/// Builds a graph of the children of each module.
fn graphs<'a>(modules: &BTreeMap<Segments<'a>, Module<'a>>) -> BTreeMap<Segments<'a>, Graph<'a>> {
    let mut graphs: BTreeMap<Segments<'a>, Graph<'a>> = BTreeMap::new();
    for (importer, module) in modules {
        for (line, path) in &module.references {
            let depth = importer.iter().zip(path).take_while(|(a, b)| a == b).count();
            let parent = &importer[..depth];
            let (Some(from), Some(name)) = (importer.get(depth), path.get(depth)) else { continue };
            if let Some(to) = modules[parent].owners.get(name)
                && to != from
            {
                let import = Import { file: module.file.clone(), line: *line, path: path.join("::") };
                let graph = graphs.entry(parent.to_vec()).or_default();
                graph.entry(from).or_default().entry(to).or_insert(import);
            }
        }
    }
    graphs
}

/// Returns the modules that a file declares with `mod name;`, except the exempt ones.
fn submodules<'a>(tokens: &[Token<'a>]) -> impl Iterator<Item = &'a str> {
    let declarations = tokens.windows(3).filter(|window| window[0].text == "mod" && window[2].text == ";");
    declarations.map(|window| window[1].text).filter(|name| !EXEMPT.contains(name))
}

/// Maps the children of the module at `module`, and the names that it imports from them, to those children.
fn owners<'a>(tokens: &[Token<'a>], module: &[&'a str]) -> BTreeMap<&'a str, &'a str> {
    let children: BTreeSet<&str> = submodules(tokens).collect();
    let mut imports = Vec::new();
    for (index, _) in tokens.iter().enumerate().filter(|(_, token)| token.text == "use") {
        parse_paths(&tokens[index + 1..], Vec::new(), &mut imports);
    }
    let mut owners = BTreeMap::new();
    for (path, name) in imports {
        let absolute = resolve(module, &path);
        if let Some([child, ..]) = absolute.strip_prefix(module)
            && children.contains(child)
        {
            owners.insert(name, *child);
        }
    }
    owners.extend(children.iter().map(|child| (*child, *child)));
    owners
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
    fn cycle_between_nested_siblings_is_found_in_product_crates() {
        let count = |root: &str, second: &str| {
            let files = [
                (format!("{root}/src/lib.rs"), "mod a;"),
                (format!("{root}/src/a.rs"), "mod m; mod n; pub use self::m::M; pub struct Shared;"),
                (format!("{root}/src/a/m.rs"), "use super::n::N;"),
                (format!("{root}/src/a/n.rs"), second),
            ];
            check(&Tree::of(&files.each_ref().map(|(path, source)| (path.as_str(), *source)))).len()
        };
        for source in ["use super::m::M;", "use super::M;", "use crate::a::{M, Shared};"] {
            assert_eq!(count("mooseng-x", source), 1, "{source}");
            assert_eq!(count("testing/x", source), 0, "{source}");
        }
        assert_eq!(count("mooseng-x", "use super::Shared;"), 0);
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
