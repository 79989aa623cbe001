//! Checks the repository for what rustfmt and clippy don't check. Each check lists all offenders.
//!
//! Reads the files that git tracks, or, without git, all files except build output. Forbidden words
//! are put together with `concat!`, so that this file passes its own checks.

#[path = "tidy/imports.rs"]
mod imports;
#[path = "tidy/layouts.rs"]
mod layouts;
#[path = "tidy/messages.rs"]
mod messages;
#[path = "tidy/output.rs"]
mod output;
#[path = "tidy/rules.rs"]
mod rules;
#[path = "tidy/versions.rs"]
mod versions;

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

/// A file that is longer should be split.
const LINES_MAX: usize = 800;
/// Columns of comments and pages. Tables and fenced blocks may be wider.
const COLUMNS_MAX: usize = 100;
/// The only crate with `unsafe`, and the only files outside of it (ADR 0018, ADR 0024).
const UNSAFE_HOMES: [&str; 3] =
    ["dataplane/ring/", "client/python/src/raw.rs", "tests/sim/src/os/libc_hooks.rs"];
/// Folders that ARCHITECTURE.md lists.
const FOLDERS: &[&str] = &[
    "common/dataplane-protocol",
    "common/metaplane-protocol",
    "common/rpc",
    "common/bucket",
    "common/http",
    "dataplane/ring",
    "dataplane/store",
    "metaplane/namespace",
    "controller",
    "controller/local-s3",
    "client/fuse",
    "client/cli",
    "tests/model",
    "tests/history",
    "tests/sim",
    "tests/scripted",
    "scripts",
    "docs/adr",
    "tests/e2e",
];
/// The pages with the tables of bounds.
const BOUNDS: [&str; 2] = ["docs/change/BOUNDS.md", "docs/change/CLIENT-BOUNDS.md"];
/// The pages with the promises to programs, and the page with their tests.
const PROMISES: [&str; 2] = ["docs/use/SEMANTICS.md", "docs/use/OTHER-TOOLS.md"];
const PROOFS: &str = "docs/change/INVARIANTS.md";
/// In a row of bounds, this stands in place of a constant. The reason follows it.
const NO_CONSTANT: &str = "no constant:";
/// The sections of every decision record, in this order.
const ADR_HEADINGS: &[&str] =
    &["## Context", "## Choice", "## Alternatives", "## Consequences", "## When to revisit"];
/// The only source that Cargo.lock may name.
const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";
/// Files with text of other authors.
const FOREIGN: &[&str] = &["Cargo.lock", "tests/fuzz/Cargo.lock", "LICENSE-APACHE", "LICENSE-MIT"];
/// Inputs of fuzz targets; some of them happen to be text.
const BYTES: &str = "tests/fuzz/seeds/";

/// A tracked text file.
struct Source {
    /// Path from the root, with `/`.
    path: String,
    text: String,
}

impl Source {
    fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }
    fn is_markdown(&self) -> bool {
        self.path.ends_with(".md")
    }
    /// Whether its comments start with `#`: scripts, Python and TOML.
    fn has_hash_comments(&self) -> bool {
        self.text.starts_with("#!")
            || [".sh", ".py", ".toml"].iter().any(|e| self.path.ends_with(e))
    }
    fn is_foreign(&self) -> bool {
        FOREIGN.contains(&self.path.as_str()) || self.path.starts_with(BYTES)
    }
}

fn root() -> PathBuf {
    let cli = Path::new(env!("CARGO_MANIFEST_DIR"));
    cli.ancestors().nth(2).expect("client/cli is two levels down").to_path_buf()
}

/// The files that git tracks below `root`; `None` if there are none, or git is missing or fails.
fn tracked(root: &Path) -> Option<Vec<String>> {
    let out = Command::new("git").arg("-C").arg(root).args(["ls-files", "-z"]).output().ok()?;
    let names = String::from_utf8(out.stdout).ok()?;
    let names: Vec<_> = names.split_terminator('\0').map(str::to_owned).collect();
    (out.status.success() && !names.is_empty()).then_some(names)
}

/// All files below `dir`, except build output and hidden folders.
fn walk(root: &Path, dir: &Path, found: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir).expect("a folder of the repository").flatten() {
        let name = entry.file_name();
        if [".git", ".ebb", "target", "__pycache__"].iter().any(|n| name == *n) {
            continue;
        }
        let path = entry.path();
        if path.is_dir() {
            walk(root, &path, found);
        } else if let Ok(below) = path.strip_prefix(root) {
            found.push(below.to_string_lossy().into_owned());
        }
    }
}

/// The repository's text files, sorted by path.
fn sources() -> Vec<Source> {
    let root = root();
    let mut paths = tracked(&root).unwrap_or_else(|| {
        let mut found = Vec::new();
        walk(&root, &root, &mut found);
        found
    });
    paths.sort();
    let read = |path: String| {
        // Deleted files that are not committed yet, and binary files, are skipped.
        let text = std::fs::read_to_string(root.join(&path)).ok()?;
        Some(Source { path, text })
    };
    let sources: Vec<_> = paths.into_iter().filter_map(read).collect();
    assert!(sources.iter().any(|s| s.path == "Cargo.toml"), "not a checkout: {}", root.display());
    sources
}

/// Fails if there are offenders, and lists them.
fn none(rule: &str, offenders: &[String]) {
    assert!(
        offenders.is_empty(),
        "{rule}: {} found\n  {}",
        offenders.len(),
        offenders.join("\n  ")
    );
}

/// `path:line: text` of every line for which `hit` returns true.
fn lines(path: &str, text: &str, hit: impl Fn(&str) -> bool) -> Vec<String> {
    let numbered = text.lines().enumerate().filter(|(_, line)| hit(line));
    numbered.map(|(n, line)| format!("{path}:{}: {}", n + 1, line.trim())).collect()
}

/// Whether `line` has `word` as a separate word.
fn has_word(line: &str, word: &str) -> bool {
    let part_of_word = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(at, _)| {
        !line[..at].ends_with(part_of_word) && !line[at + word.len()..].starts_with(part_of_word)
    })
}

/// Rust source with comments and the contents of literals replaced by blanks; line numbers stay.
fn code_only(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let at = |i: usize| chars.get(i).copied().unwrap_or('\0');
    let mut out = String::with_capacity(text.len());
    let mut i = 0;
    let mut in_word = false;
    while i < chars.len() {
        let start = i;
        let c = chars[i];
        let raw_hashes = (0..).take_while(|n| at(i + 1 + n) == '#').count();
        if c == '/' && at(i + 1) == '/' {
            while i < chars.len() && chars[i] != '\n' {
                i += 1;
            }
        } else if c == '/' && at(i + 1) == '*' {
            let mut depth = 0;
            while i < chars.len() {
                match (chars[i], at(i + 1)) {
                    ('/', '*') => (depth, i) = (depth + 1, i + 2),
                    ('*', '/') => (depth, i) = (depth - 1, i + 2),
                    _ => i += 1,
                }
                if depth == 0 {
                    break;
                }
            }
        } else if c == 'r' && at(i + 1 + raw_hashes) == '"' && !in_word {
            i += raw_hashes + 2;
            let closes = |i: usize| at(i) == '"' && (1..=raw_hashes).all(|n| at(i + n) == '#');
            while i < chars.len() && !closes(i) {
                i += 1;
            }
            i += raw_hashes + 1;
        } else if c == '"' {
            i += 1;
            while i < chars.len() && chars[i] != '"' {
                i += if chars[i] == '\\' { 2 } else { 1 };
            }
            i += 1;
        } else if c == '\'' && at(i + 1) == '\\' {
            i += 3;
            while i < chars.len() && chars[i] != '\'' {
                i += 1;
            }
            i += 1;
        } else if c == '\'' && at(i + 2) == '\'' {
            i += 3;
        } else {
            // Code. A prefix as in br"…" ends a word that began right before it.
            in_word = (in_word || c != 'b') && (c == '_' || c.is_alphanumeric());
            out.push(c);
            i += 1;
            continue;
        }
        in_word = false;
        let blanked = &chars[start..i.min(chars.len())];
        out.extend(blanked.iter().map(|c| if *c == '\n' { '\n' } else { ' ' }));
    }
    out
}

/// `a/./b/../c` as `a/c`; `None` if it leaves the repository.
fn normal(path: &Path) -> Option<PathBuf> {
    let mut out = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => out.push(name),
            Component::ParentDir => out.pop().then_some(())?,
            Component::CurDir => {}
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(out)
}

/// The value of `key = "value"` in an attribute line.
fn quoted_after<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.trim_start().strip_prefix(key)?.split('"').nth(1)
}

#[test]
fn every_module_has_a_head_comment() {
    let sources = sources();
    let mut included = BTreeSet::new();
    for s in sources.iter().filter(|s| s.is_rust()) {
        let folder = Path::new(&s.path).parent().expect("a file has a folder");
        for file in s.text.lines().filter_map(|l| quoted_after(l, "#[path")) {
            included.extend(normal(&folder.join(file)));
        }
    }
    let offenders: Vec<_> = sources
        .iter()
        .filter(|s| s.is_rust() && format!("/{}", s.path).contains("/src/"))
        .filter(|s| !included.contains(Path::new(&s.path)) && !s.text.starts_with("//!"))
        .map(|s| s.path.clone())
        .collect();
    none(
        "a module starts with //! (what it is for, its invariants, what it does not do)",
        &offenders,
    );
}

#[test]
fn no_file_is_too_long() {
    let long = |s: &Source| (s.text.lines().count(), s.path.clone());
    let offenders: Vec<_> = sources()
        .iter()
        .filter(|s| !s.is_foreign())
        .map(long)
        .filter(|(count, _)| *count > LINES_MAX)
        .map(|(count, path)| format!("{path}: {count} lines"))
        .collect();
    none(&format!("a file has at most {LINES_MAX} lines"), &offenders);
}

#[test]
fn no_file_is_too_large() {
    let root = root();
    let is_large = |path: &String| root.join(path).metadata().is_ok_and(|m| m.len() > 1 << 20);
    let offenders: Vec<_> = tracked(&root).into_iter().flatten().filter(is_large).collect();
    none("a file has at most 1 MiB: is this the output of a build?", &offenders);
}

#[test]
fn unsafe_code_is_in_three_places_only() {
    let keyword = concat!("un", "safe");
    let lint = concat!("un", "safe_code");
    let mut offenders = Vec::new();
    let is_home = |s: &Source| UNSAFE_HOMES.iter().any(|home| s.path.starts_with(home));
    for s in sources().iter().filter(|s| s.is_rust() && !is_home(s)) {
        let hit = |line: &str| has_word(line, keyword) || has_word(line, lint);
        offenders.extend(lines(&s.path, &code_only(&s.text), hit));
    }
    none(&format!("{keyword} code is in {UNSAFE_HOMES:?} only"), &offenders);
}

#[test]
fn each_command_repeats_a_call_that_the_leader_puts_off() {
    // `ebb meta add` has a loop of its own, which shows the leader's reason.
    let is_checked = |path: &str| path.starts_with("client/cli/src/") && !path.ends_with("meta.rs");
    let mut offenders = Vec::new();
    for source in sources().iter().filter(|source| is_checked(&source.path)) {
        offenders.extend(lines(&source.path, &source.text, |line| line.contains(".call(&")));
    }
    none("use `call_until_decided` or `call_long`, or a user gets `Again`", &offenders);
}

#[test]
fn nothing_is_left_for_later() {
    let words = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];
    let macros = [concat!("to", "do!"), concat!("unimple", "mented!")];
    let mut offenders = Vec::new();
    for s in sources().iter().filter(|s| !s.is_foreign()) {
        offenders.extend(lines(&s.path, &s.text, |l| words.iter().any(|w| has_word(l, w))));
        if s.is_rust() {
            let hit = |l: &str| macros.iter().any(|m| l.contains(m));
            offenders.extend(lines(&s.path, &code_only(&s.text), hit));
        }
    }
    none("nothing is left for later", &offenders);
}

#[test]
fn no_test_is_switched_off() {
    let attribute = concat!("#[ign", "ore");
    let mut offenders = Vec::new();
    for s in sources().iter().filter(|s| s.is_rust()) {
        offenders.extend(lines(&s.path, &code_only(&s.text), |l| l.contains(attribute)));
    }
    none("every test runs", &offenders);
}

#[test]
fn no_line_ends_in_white_space() {
    let mut offenders = Vec::new();
    for s in sources().iter().filter(|s| !s.is_foreign()) {
        offenders.extend(lines(&s.path, &s.text, |l| l.ends_with([' ', '\t', '\r'])));
        if !s.text.is_empty() && (!s.text.ends_with('\n') || s.text.ends_with("\n\n")) {
            offenders.push(format!("{}: ends in no or in several line ends", s.path));
        }
    }
    none("no line ends in white space", &offenders);
}

#[test]
fn comments_and_pages_wrap() {
    let is_wide = |line: &str| line.chars().count() > COLUMNS_MAX;
    let is_table = |line: &str| line.trim_start_matches(['/', '!', ' ']).starts_with('|');
    let mut offenders = Vec::new();
    for s in sources().iter().filter(|s| !s.is_foreign()) {
        let mut in_fence = false;
        let is_text = |line: &str| {
            let start = line.trim_start();
            in_fence ^= start.starts_with("```");
            if s.is_rust() {
                start.starts_with("//")
            } else if s.is_markdown() {
                !in_fence && !start.starts_with(['#', '<'])
            } else {
                s.has_hash_comments() && start.starts_with('#')
            }
        };
        let text: Vec<&str> = s.text.lines().collect();
        let shown: Vec<bool> = text.iter().copied().map(is_text).collect();
        for (n, line) in text.iter().enumerate() {
            if shown[n] && is_wide(line) && !is_table(line) {
                offenders.push(format!("{}:{}", s.path, n + 1));
            }
        }
    }
    none("comments and pages wrap at 100 columns", &offenders);
}

#[test]
fn no_file_names_a_path_of_a_developers_machine() {
    let here = root().to_string_lossy().into_owned();
    // Folders in which people and build machines keep their checkouts.
    let places = [concat!("/wo", "rk/"), concat!("/work", "space/"), concat!("/ho", "me/")];
    let places = places.map(str::to_owned);
    let users = concat!("/Us", "ers/").to_owned();
    let mut offenders = Vec::new();
    for s in sources().iter().filter(|s| !s.is_foreign()) {
        let hit = |line: &str| {
            let absolute = |place: &String| {
                line.match_indices(place.as_str()).any(|(at, _)| {
                    let before = line[..at].chars().next_back();
                    !before.is_some_and(|c| c.is_alphanumeric() || "_-.*}/$".contains(c))
                })
            };
            // Short paths such as `/src` are too common to search for.
            (here.len() > 8 && line.contains(&here)) || places.iter().chain([&users]).any(absolute)
        };
        offenders.extend(lines(&s.path, &s.text, hit));
    }
    none("no file names a path of somebody's machine", &offenders);
}

#[test]
fn packages_come_from_the_public_registries() {
    let mut offenders = Vec::new();
    for s in sources() {
        if s.path.ends_with("Cargo.lock") {
            let foreign = |l: &str| quoted_after(l, "source").is_some_and(|v| v != CRATES_IO);
            offenders.extend(lines(&s.path, &s.text, foreign));
            continue;
        }
        // Settings that name a mirror.
        let marks = [
            concat!("index", "-url"),
            concat!("replace", "-with"),
            concat!("arti", "factory"),
            concat!("/sim", "ple/"),
            concat!("PIP_", "INDEX"),
        ];
        offenders.extend(lines(&s.path, &s.text, |l| marks.iter().any(|m| l.contains(m))));
    }
    none("no file names a mirror of a package registry", &offenders);
}

#[test]
fn decisions_are_numbered_without_gaps_and_complete() {
    let mut offenders = Vec::new();
    let mut numbers = Vec::new();
    let sources = sources();
    let index = sources.iter().find(|s| s.path == "docs/adr/README.md");
    for s in sources.iter().filter(|s| s.path.starts_with("docs/adr/") && s.is_markdown()) {
        let name = s.path.rsplit('/').next().unwrap_or_default();
        if name == "README.md" {
            continue;
        }
        match name.split_once('-').and_then(|(n, _)| Some((n, n.parse::<usize>().ok()?))) {
            Some((digits, n)) if digits.len() == 4 => numbers.push(n),
            _ => offenders.push(format!("{}: is not NNNN-title.md", s.path)),
        }
        let mut rest = s.text.lines();
        for heading in ADR_HEADINGS {
            if !rest.any(|l| l.trim_end() == *heading) {
                offenders.push(format!("{}: {heading} is missing or out of order", s.path));
                break;
            }
        }
        if !index.is_some_and(|i| i.text.contains(name)) {
            offenders.push(format!("docs/adr/README.md does not list {name}"));
        }
    }
    // A decision that no longer holds has no page, but keeps its number in the index.
    for row in index.iter().flat_map(|index| index.text.lines()) {
        if row.ends_with("| withdrawn |") || row.contains("| superseded by ") {
            numbers.extend(row.split('|').nth(1).and_then(|n| n.trim().parse::<usize>().ok()));
        }
    }
    numbers.sort_unstable();
    for (want, n) in (1..).zip(&numbers) {
        if *n != want {
            offenders.push(format!("docs/adr: {n:04} where {want:04} is next"));
            break;
        }
    }
    none("decisions are numbered 0001, 0002, … and have all headings", &offenders);
}

#[test]
fn the_folders_are_where_the_architecture_says() {
    let root = root();
    let missing: Vec<_> =
        FOLDERS.iter().filter(|f| !root.join(f).is_dir()).map(|f| (*f).to_owned()).collect();
    none("folders of ARCHITECTURE.md's layout", &missing);
}

#[test]
fn the_clients_folders_import_one_way() {
    let order = [
        "base",
        "journal",
        "local_cache",
        "metadata_cache",
        "queue",
        "connection",
        "open",
        "calls",
        "paths",
    ];
    let mut offenders = Vec::new();
    for Source { path, text } in sources() {
        let Some((folder, _)) = path.strip_prefix("client/src/").and_then(|p| p.split_once('/'))
        else {
            continue;
        };
        let allowed = &order[..order.iter().position(|f| *f == folder).map_or(0, |at| at + 1)];
        let is_allowed =
            |rest: &str| allowed.iter().chain(&["Result"]).any(|f| rest.starts_with(f));
        let is_wrong = |line: &str| !line.split("crate::").skip(1).all(is_allowed);
        offenders.extend(lines(&path, &code_only(&text), is_wrong));
    }
    none(&format!("each folder imports only those before it in {order:?}"), &offenders);
}

/// The targets of the links in a text.
fn links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).filter_map(|link| link.split(')').next())
}

#[path = "tidy/book.rs"]
mod book;

#[test]
fn tests_that_the_pages_name_exist() {
    let sources = sources();
    let code = |s: &&Source| s.is_rust() || s.path.ends_with(".py");
    let part_of_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let known: BTreeSet<&str> =
        sources.iter().filter(code).flat_map(|s| s.text.split(|c| !part_of_name(c))).collect();
    let mut offenders = Vec::new();
    for s in sources.iter().filter(|s| s.is_markdown()) {
        for (n, line) in s.text.lines().enumerate() {
            // Inside backquotes; names this long are those of tests.
            for name in line.split('`').skip(1).step_by(2) {
                let lower = name.chars().all(|c| part_of_name(c) && !c.is_ascii_uppercase());
                let long = name.matches('_').count() >= 3 && lower;
                // tests/e2e/metrics.py compares these with the metrics of real servers.
                let is_metric = s.path == "docs/run/WATCH.md"
                    && (name.starts_with("ebb_") || name.starts_with("process_"));
                if long && !is_metric && !known.contains(name) {
                    offenders.push(format!("{}:{}: {name}", s.path, n + 1));
                }
            }
        }
    }
    none("tests that the pages name exist", &offenders);
}

/// The text of a page.
fn page<'a>(sources: &'a [Source], path: &str) -> &'a str {
    &sources.iter().find(|s| s.path == path).unwrap_or_else(|| panic!("no {path}")).text
}

/// The parts of a text that could be names in code.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// The name of each test in Rust and Python, with its file.
fn tests(sources: &[Source]) -> Vec<(&str, &str)> {
    let mut found = Vec::new();
    for s in sources.iter().filter(|s| s.is_rust() || s.path.ends_with(".py")) {
        let mut is_marked = false;
        for line in s.text.lines().map(str::trim_start) {
            is_marked |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
            let function = line.trim_start_matches("async ");
            if is_marked && function.starts_with("fn ") || line.starts_with("def test_") {
                found.extend(words(function).nth(1).map(|name| (name, s.path.as_str())));
                is_marked = false;
            }
        }
    }
    found
}

#[test]
fn names_of_tests_have_plain_nouns() {
    let vague = "what whatever who whom whoever nobody somebody anybody everybody";
    let is_vague = |word: &str| vague.split(' ').any(|v| v == word.trim_end_matches('s'));
    let sources = sources();
    let tests = tests(&sources);
    assert!(tests.len() > 1_000, "only {} tests were found", tests.len());
    let found = tests.iter().filter(|(name, _)| name.split('_').any(is_vague));
    let offenders: Vec<_> = found.map(|(name, path)| format!("{path}: {name}")).collect();
    none("a test's name has the noun itself, not `what`, `who` or `nobody`", &offenders);
}

/// The number of a rule, from a word such as `R14`.
fn rule_number(word: &str) -> Option<u32> {
    word.strip_prefix('R')?.parse().ok()
}

/// Each paragraph, list item and table row below the first section's heading, as plain words.
fn promises(page: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    let (mut in_fence, mut is_open) = (false, false);
    for line in page.lines().map(str::trim).skip_while(|line| !line.starts_with("## ")) {
        in_fence ^= line.starts_with("```");
        if line.starts_with("|---") {
            // The row before was the head of a table.
            found.pop();
        } else if in_fence || line.is_empty() || line.starts_with('#') || line.starts_with("```") {
            is_open = false;
        } else if is_open && !line.starts_with("- ") && !line.starts_with('|') {
            found.last_mut().expect("an open one").push_str(&format!(" {line}"));
        } else {
            found.push(line.to_owned());
            is_open = true;
        }
    }
    found.iter().map(|text| plain(text)).collect()
}

/// The words of a text, without its markup and the targets of its links.
fn plain(text: &str) -> String {
    let shown = links(text).fold(text.to_owned(), |t, link| t.replace(&format!("]({link})"), ""));
    words(&shown).collect::<Vec<_>>().join(" ")
}

#[test]
fn each_promise_has_a_row_with_tests_that_exist() {
    let sources = sources();
    let tests: BTreeSet<_> = tests(&sources).into_iter().map(|(name, _)| name).collect();
    let (_, table) =
        page(&sources, PROOFS).split_once("| promise | checked by |").expect("a table");
    let rows = table.lines().skip(2).take_while(|line| line.starts_with('|'));
    let mut promises = PROMISES.map(|path| promises(page(&sources, path))).concat();
    assert!(promises.len() > 100, "{PROMISES:?}: only {} promises were found", promises.len());
    let mut offenders = Vec::new();
    for row in rows.filter(|row| !row.starts_with("| **")) {
        let (start, checks) = row.split_once(" | ").expect("two cells");
        match promises.iter().position(|promise| promise.starts_with(&plain(start))) {
            Some(at) => drop(promises.remove(at)),
            None => offenders.push(format!("{PROMISES:?} has no such promise: {start}")),
        }
        let exist = words(checks).count() > 0 && words(checks).all(|name| tests.contains(name));
        if !exist && checks != "no test |" {
            offenders.push(format!("name tests that exist, or say `no test`: {row}"));
        }
    }
    offenders.extend(promises.iter().map(|promise| format!("no row: {promise:.80}")));
    none(&format!("{PROOFS} has the tests of each promise of {PROMISES:?}"), &offenders);
}

#[test]
fn each_promised_time_has_a_row_with_its_test_in_a_delegated_directory() {
    let sources = sources();
    let tests: BTreeSet<_> = tests(&sources).into_iter().map(|(name, _)| name).collect();
    let (_, table) = page(&sources, PROOFS).split_once("| sentence |").expect("a table");
    let pages = [PROMISES[0], PROMISES[1], "docs/run/SECURITY.md"]
        .map(|path| promises(page(&sources, path)))
        .concat();
    let units = ["s", "ms", "seconds", "minutes", "days", "durable"];
    let has_time = |text: &&String| {
        let words = Vec::from_iter(words(text));
        let is_number = |word: &str| word.parse::<u32>().is_ok();
        words.windows(2).any(|w| units.contains(&w[1]) && (w[1] != "s" || is_number(w[0])))
    };
    let (mut left, mut offenders) = (Vec::from_iter(pages.iter().filter(has_time)), Vec::new());
    for row in table.lines().skip(2).take_while(|line| line.starts_with('|')) {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        let (quote, checks) = (plain(cells[1]), cells[2]);
        left.retain(|promise| !promise.contains(&quote));
        let runs_twice = |name: &str| {
            let marked = format!("@also_delegated\ndef {name}(");
            sources.iter().any(|s| s.text.contains(&marked))
        };
        let is_right = pages.iter().any(|promise| promise.contains(&quote))
            && (checks == "no test" || words(checks).all(|name| tests.contains(name)))
            && (cells[3] != "second run" || words(checks).any(runs_twice));
        offenders.extend((!is_right).then(|| format!("no such sentence, test or run: {row}")));
    }
    offenders.extend(left.iter().map(|promise| format!("no row: {promise:.80}")));
    none(&format!("{PROOFS} has the tests of each time and durability"), &offenders);
}

#[test]
fn messages_that_the_pages_quote_are_in_the_code() {
    let sources = sources();
    // A message may go on in the next line, after a backslash.
    let one_line = |s: &Source| s.text.split("\\\n").map(str::trim_start).collect::<String>();
    let code: Vec<_> = sources.iter().filter(|s| s.is_rust()).map(one_line).collect();
    let quotes = page(&sources, "docs/run/TROUBLESHOOTING.md").split(['“', '”']).skip(1).step_by(2);
    let is_in = |quote: &str, code: &str| quote.split('…').all(|part| code.contains(part));
    let offenders: Vec<_> =
        quotes.filter(|quote| !code.iter().any(|c| is_in(quote, c))).map(str::to_owned).collect();
    none("docs/run/TROUBLESHOOTING.md quotes messages as they are", &offenders);
}

/// The value of `const NAME: … = VALUE;` in Rust source, without white space.
fn constant(text: &str, name: &str) -> Option<String> {
    let (_, definition) = text.split_once(&format!("const {name}:"))?;
    let (_, value) = definition.split_once('=')?;
    let (value, _) = value.split_once(';')?;
    Some(value.split_whitespace().collect())
}

#[test]
fn bounds_on_the_page_are_those_of_the_code() {
    let sources = sources();
    let mut offenders = Vec::new();
    let mut compared = 0;
    let is_head = |line: &str| line.starts_with("| what |") || line.starts_with("|---");
    let is_row = |line: &str| line.starts_with('|') && !is_head(line);
    let rows = |name| page(&sources, name).lines().enumerate().map(move |row| (name, row));
    for (name_of_page, (n, row)) in
        BOUNDS.into_iter().flat_map(rows).filter(|(_, (_, line))| is_row(line))
    {
        // The last two cells of a row: | `VALUE` | `path/to/file.rs` `CONSTANT` |
        let mut cells = row.trim_end_matches('|').rsplit('|');
        let source = cells.next().unwrap_or_default();
        let value = cells.next().unwrap_or_default();
        let (source, why) = source.split_once(NO_CONSTANT).unwrap_or((source, ""));
        let mut names = source.split('`').skip(1).step_by(2);
        let path = names.next().unwrap_or_default();
        let Some(file) = sources.iter().find(|s| s.path == path) else {
            offenders.push(format!("{name_of_page}:{}: names no file that exists", n + 1));
            continue;
        };
        let Some(name) = names.next() else {
            if why.trim().is_empty() {
                offenders.push(format!(
                    "{name_of_page}:{}: name a constant, or say `{NO_CONSTANT} WHY`",
                    n + 1
                ));
            }
            continue;
        };
        compared += 1;
        let said: String = value.replace('`', "").split_whitespace().collect();
        let found = constant(&file.text, name);
        if found.as_ref() != Some(&said) {
            let found = found.unwrap_or_else(|| "not defined".to_owned());
            offenders.push(format!("{name_of_page}:{}: {said}, but {path} {name}: {found}", n + 1));
        }
    }
    none("bounds on the page are those of the code", &offenders);
    assert!(compared > 100, "only {compared} rows name a constant");
}

#[test]
fn comments_and_literals_are_told_from_code() {
    let text =
        "a /* x /* y */ z */ b // c\nlet s = \"d \\\" e\"; 'f' '\\n' 'g: r#\"h\"i\"# br\"j\" xr k";
    let code = code_only(text);
    assert_eq!(code.lines().count(), 2);
    let words: Vec<_> =
        code.split(|c: char| !c.is_alphanumeric()).filter(|w| !w.is_empty()).collect();
    assert_eq!(words, ["a", "b", "let", "s", "g", "b", "xr", "k"]);
    assert!(has_word("x = foo();", "foo") && !has_word("food", "foo"));
    let text = "const A_MAX: usize = 1;\npub const A: Duration =\n    Duration::from_secs(60);";
    assert_eq!(constant(text, "A").as_deref(), Some("Duration::from_secs(60)"));
    assert_eq!(constant(text, "MAX"), None);
}
