//! The direction of imports: between the top-level folders, and between the folders of each crate.
//!
//! Code that only tests compile is left out: dev-dependencies, `tests/` of a crate, and items under
//! `#[cfg(test)]` or the feature `testing`. Within a crate, an import is a path in the source. A
//! call of a method is none, wherever the method is defined.

use super::{Source, code_only, none, page, sources, words};
use std::collections::{BTreeMap, BTreeSet};

/// The top-level folders with crates, from the top layer down. `tests` is above the product: the
/// fuzz targets import all planes, and the product imports nothing from `tests`. Only `bench` does,
/// because it records histories for `tests/history`.
const LAYERS: [&str; 7] =
    ["bench", "tests", "client", "controller", "metaplane", "dataplane", "common"];

/// For each node, the nodes that it imports.
type Graph<T> = BTreeMap<T, BTreeSet<T>>;

/// The nodes that `from` imports, directly or through others.
fn reachable<'g, T: Ord>(graph: &'g Graph<T>, from: &T) -> BTreeSet<&'g T> {
    let mut found = BTreeSet::new();
    let mut next = Vec::from_iter(graph.get(from).into_iter().flatten());
    while let Some(node) = next.pop() {
        if found.insert(node) {
            next.extend(graph.get(node).into_iter().flatten());
        }
    }
    found
}

/// A crate of this repository.
struct Crate {
    folder: String,
    /// The names of the packages that it needs outside of its tests.
    dependencies: BTreeSet<String>,
}

/// The crates of this repository, by the names of their packages.
fn crates(sources: &[Source]) -> BTreeMap<String, Crate> {
    let parse = |text: &str| toml::Value::Table(text.parse().expect("a manifest"));
    let root = parse(page(sources, "Cargo.toml"));
    let mut found = BTreeMap::new();
    for s in sources {
        let Some(folder) = s.path.strip_suffix("/Cargo.toml") else { continue };
        let manifest = parse(&s.text);
        let targets = manifest.get("target").and_then(toml::Value::as_table);
        let mut dependencies = BTreeSet::new();
        for part in targets.into_iter().flat_map(toml::Table::values).chain([&manifest]) {
            let tables = ["dependencies", "build-dependencies"].map(|key| part.get(key));
            for (name, own) in tables.into_iter().filter_map(|t| t?.as_table()).flatten() {
                let entry = root["workspace"]["dependencies"].get(name).unwrap_or(own);
                let renamed = entry.get("package").and_then(toml::Value::as_str);
                dependencies.insert(renamed.unwrap_or(name).to_owned());
            }
        }
        let name = manifest["package"]["name"].as_str().expect("a name").to_owned();
        found.insert(name, Crate { folder: folder.to_owned(), dependencies });
    }
    assert!(found.len() > 20, "only {} crates were found", found.len());
    found
}

#[test]
fn no_import_runs_upward_between_top_level_folders() {
    let crates = crates(&sources());
    let layer = |folder: &str| {
        let top = folder.split('/').next();
        LAYERS.iter().position(|f| Some(*f) == top).unwrap_or_else(|| panic!("{folder}: no layer"))
    };
    let mut offenders = Vec::new();
    for from in crates.values() {
        for to in from.dependencies.iter().filter_map(|name| crates.get(name)) {
            if layer(&to.folder) < layer(&from.folder) {
                offenders.push(format!("{} imports {}", from.folder, to.folder));
            }
        }
    }
    none(&format!("each folder imports only those after it in {LAYERS:?}"), &offenders);
}

#[test]
fn the_mount_and_the_driver_build_without_the_aws_sdk() {
    let sources = sources();
    let lock: toml::Table = page(&sources, "Cargo.lock").parse().expect("a lock file");
    let mut graph = Graph::<String>::new();
    for package in lock["package"].as_array().expect("packages") {
        let listed = package.get("dependencies").and_then(toml::Value::as_array);
        // An entry is a name, or a name and a version.
        let names = listed.into_iter().flatten().filter_map(|d| d.as_str()?.split(' ').next());
        let name = package["name"].as_str().expect("a name");
        graph.entry(name.to_owned()).or_default().extend(names.map(str::to_owned));
    }
    // For our own crates, the lock file also lists dev-dependencies.
    graph.extend(crates(&sources).into_iter().map(|(name, own)| (name, own.dependencies)));
    let of_aws = |name: &str| -> Vec<String> {
        assert!(graph.contains_key(name), "no crate {name}");
        let all = reachable(&graph, &name.to_owned()).into_iter();
        all.filter(|d| d.starts_with("aws-")).map(|d| format!("{name} depends on {d}")).collect()
    };
    assert!(!of_aws("ebb-metaplane").is_empty(), "this test finds the SDK where it is");
    none("they never talk to S3", &["ebb-fuse", "ebb-csi"].map(of_aws).concat());
}

/// A path of modules or items, such as `["crate", "tree", "ops"]`.
type ItemPath = Vec<String>;

/// The words, `::` and single signs of Rust source, without the items that only tests compile.
fn tokens(text: &str) -> Vec<String> {
    let for_tests = [r#"cfg(feature = "testing")"#, r#"cfg(any(test, feature = "testing"))"#];
    let code = code_only(&for_tests.iter().fold(text.to_owned(), |t, c| t.replace(c, "cfg(test)")));
    let mut all = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let word = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        let length = if rest.starts_with("::") { 2 } else { word.max(first.len_utf8()) };
        all.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    let mut kept = Vec::new();
    let mut rest = &all[..];
    while let [first, after @ ..] = rest {
        rest = match rest {
            ["#", "[", "cfg", "(", "test", ..] | ["#", "[", "cfg", "(", "all", "(", "test", ..] => {
                after_item(rest)
            }
            _ => {
                kept.push((*first).to_owned());
                after
            }
        };
    }
    kept
}

/// The tokens after the item, statement or field at the start of `tokens`.
fn after_item<'t, 's>(tokens: &'t [&'s str]) -> &'t [&'s str] {
    let mut depth = 0;
    for (at, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            (";" | ",", 0) | ("}", 1) => return &tokens[at + 1..],
            ("}", 0) => return &tokens[at..],
            ("{" | "(" | "[", _) => depth += 1,
            ("}" | ")" | "]", _) => depth -= 1,
            _ => {}
        }
    }
    &[]
}

/// The paths in the tokens between `use` and `;`, each with the name that it gets.
fn used(tokens: &[String]) -> Vec<(String, ItemPath)> {
    let (mut found, mut path, mut prefixes) = (Vec::new(), ItemPath::new(), Vec::new());
    let mut name = None;
    let mut tokens = tokens.iter().map(String::as_str).chain([","]);
    while let Some(token) = tokens.next() {
        match token {
            "::" => {}
            "as" => name = tokens.next(),
            "{" => {
                prefixes.push(path.len());
                name = None;
            }
            "," | "}" => {
                found.extend(name.take().map(|name| (name.to_owned(), path.clone())));
                if token == "}" {
                    prefixes.pop();
                }
                path.truncate(prefixes.last().copied().unwrap_or(0));
            }
            word => {
                path.push(word.to_owned());
                name = Some(word);
            }
        }
    }
    found
}

/// What one file declares and names.
#[derive(Default)]
struct Module {
    children: Vec<String>,
    /// The names that `use` brings in, with their paths.
    names: BTreeMap<String, ItemPath>,
    /// The paths that it imports.
    paths: Vec<ItemPath>,
}

impl Module {
    fn parse(text: &str) -> Self {
        let tokens = tokens(text);
        let is = |at: usize, word: &str| tokens.get(at).is_some_and(|token| token == word);
        let (mut module, mut exported, mut at) = (Self::default(), Vec::new(), 0);
        while at < tokens.len() {
            let mut end = at + 1;
            if is(at, "mod") && is(at + 2, ";") {
                module.children.push(tokens[at + 1].clone());
            } else if is(at, "use") && !is(at + 1, "<") {
                end = (at..tokens.len()).find(|n| is(*n, ";")).expect("a use ends");
                let is_public = at > 0 && (is(at - 1, "pub") || is(at - 1, ")"));
                for (name, path) in used(&tokens[at + 1..end]) {
                    if is_public { &mut exported } else { &mut module.paths }.push(path.clone());
                    module.names.insert(name, path);
                }
            } else if is(end, "::") && !(at > 0 && is(at - 1, "in") && is(at - 2, "(")) {
                while is(end, "::") {
                    end += 2;
                }
                module.paths.push(tokens[at..end].iter().step_by(2).cloned().collect());
            }
            at = end;
        }
        // The head of a folder only passes on what it exports: the importer of the name imports
        // the file that defines it.
        if module.children.is_empty() {
            module.paths.append(&mut exported);
        }
        module
    }
}

/// The modules of a crate, by their paths from its root.
type Modules = BTreeMap<ItemPath, Module>;

/// Reads the module in `file`, and those below it.
fn load(sources: &[Source], file: &str, folder: &str, at: ItemPath, modules: &mut Modules) {
    let module = Module::parse(page(sources, file));
    for child in &module.children {
        let files = [format!("{folder}/{child}.rs"), format!("{folder}/{child}/mod.rs")];
        let file = files.iter().find(|file| sources.iter().any(|s| s.path == **file));
        let file = file.unwrap_or_else(|| panic!("{folder}: no file for the module {child}"));
        let below = [&at[..], std::slice::from_ref(child)].concat();
        load(sources, file, &format!("{folder}/{child}"), below, modules);
    }
    modules.insert(at, module);
}

/// The module that defines what `path` names in the module `from`; `None` if another crate does.
fn resolve(modules: &Modules, from: &[String], path: &[String]) -> Option<ItemPath> {
    let mut at = from.to_vec();
    for (n, part) in path.iter().enumerate() {
        let module = &modules[&at];
        match part.as_str() {
            "crate" => at.clear(),
            "super" => drop(at.pop()),
            "self" => {}
            _ if module.children.contains(part) => at.push(part.clone()),
            _ if n == 0 => return None,
            _ => {
                let passed_on = module.names.get(part).filter(|origin| *origin != path);
                return passed_on.map_or(Some(at.clone()), |origin| resolve(modules, &at, origin));
            }
        }
    }
    Some(at)
}

/// The folders of a crate that are in a circle, each with the other members of its circle.
///
/// An import is an edge between two entries of the innermost folder that has both its ends. An
/// entry is a file, or a folder with all that is in it. So files of one folder may import each
/// other, but nothing that a folder imports may lead back into it.
fn folders_in_circles(modules: &Modules) -> Vec<(String, Vec<String>)> {
    let mut graph = Graph::<ItemPath>::new();
    for (from, module) in modules {
        for to in module.paths.iter().filter_map(|path| resolve(modules, from, path)) {
            let shared = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
            let entry = |path: &[String]| {
                let name = path.get(shared).map_or("mod", String::as_str);
                [&path[..shared], &[name.to_owned()]].concat()
            };
            if to != *from {
                graph.entry(entry(from)).or_default().insert(entry(&to));
            }
        }
    }
    let is_folder = |entry: &&ItemPath| modules.get(*entry).is_some_and(|m| !m.children.is_empty());
    let mut found = Vec::new();
    for folder in graph.keys().filter(is_folder) {
        let leads_back = |e: &&ItemPath| *e != folder && reachable(&graph, e).contains(folder);
        let others = reachable(&graph, folder).into_iter().filter(leads_back);
        let others = Vec::from_iter(others.map(|entry| entry.join("/")));
        if !others.is_empty() {
            found.push((folder.join("/"), others));
        }
    }
    found
}

#[test]
fn no_circle_of_imports_crosses_a_folder() {
    let sources = sources();
    let (mut files, mut offenders) = (0, Vec::new());
    for root in sources.iter().filter(|s| s.path.contains("/src/")) {
        let Some((src, "lib.rs" | "main.rs")) = root.path.rsplit_once('/') else { continue };
        let mut modules = Modules::new();
        load(&sources, &root.path, src, ItemPath::new(), &mut modules);
        files += modules.len();
        for (folder, others) in folders_in_circles(&modules) {
            offenders.push(format!("{src}/{folder} is in a circle with {}", others.join(", ")));
        }
    }
    assert!(files > 400, "only {files} modules were found");
    none("no circle of imports crosses a folder", &offenders);
}

#[test]
fn circles_are_found_through_groups_and_exports_but_not_through_tests() {
    let circles = |last: &str| {
        let files = [
            ("", "mod a; mod b; mod c; pub use c::C;"),
            ("a", "mod x; mod y;"),
            ("a x", "use super::y::Y; use crate::{b::{self, B as Other}};"),
            ("a y", "use super::x::X;"),
            ("b", "fn f() -> crate::C {}"),
            ("c", last),
        ];
        let parse = |(at, text)| (words(at).map(str::to_owned).collect(), Module::parse(text));
        folders_in_circles(&files.into_iter().map(parse).collect())
    };
    let circle = [("a".to_owned(), vec!["b".to_owned(), "c".to_owned()])];
    assert_eq!(circles("use crate::a::y::Y;"), circle);
    assert_eq!(circles("#[cfg(test)] mod t { fn f() {} } use super::a::*;"), circle);
    assert_eq!(circles("use crate::b::B; // crate::a"), []);
    assert_eq!(circles("#[cfg(test)] mod t { fn f() {} use crate::a::y::Y; }"), []);
}
