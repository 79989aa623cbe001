//! Checks the pages as a book: links, the tables of contents, and what pages for users may name.

use super::{PROOFS, Source, lines, links, none, normal, page, root, rule_number, sources};
use super::{tests, words};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The book's table of contents, which mdBook reads.
const SUMMARY: &str = "docs/SUMMARY.md";
/// The page that says what each other page is for.
const OVERVIEW: &str = "docs/README.md";
/// The pages for users: those whose path begins with one of these.
const FOR_USERS: [&str; 4] = ["README.md", "CHANGELOG.md", "docs/use/", "docs/run/"];

/// The name by which a link finds a heading.
fn anchor(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

/// The path from the root of the file that a link on the page `from` names.
fn target(from: &str, file: &str) -> Option<PathBuf> {
    let folder = Path::new(from).parent().expect("a file has a folder");
    normal(&if file.is_empty() { from.into() } else { folder.join(file) })
}

#[test]
fn links_between_pages_lead_somewhere() {
    let (root, sources) = (root(), sources());
    let has_heading = |path: &Path, wanted: &str| {
        let page = sources.iter().filter(|s| Path::new(&s.path) == path);
        page.flat_map(|s| s.text.lines()).any(|l| l.starts_with('#') && anchor(l) == wanted)
    };
    let mut offenders = Vec::new();
    for s in sources.iter().filter(|s| s.is_markdown()) {
        for (n, line) in s.text.lines().enumerate() {
            let images = line.split("<img src=\"").skip(1).filter_map(|tag| tag.split('"').next());
            let is_local = |link: &&str| !link.contains("://") && !link.starts_with("mailto:");
            for link in links(line).chain(images).filter(is_local) {
                let (file, heading) = link.split_once('#').unwrap_or((link, ""));
                let exists = target(&s.path, file).is_some_and(|p| {
                    root.join(&p).exists() && (heading.is_empty() || has_heading(&p, heading))
                });
                if !exists {
                    offenders.push(format!("{}:{}: {link}", s.path, n + 1));
                }
            }
        }
    }
    none("links lead to files and headings that exist", &offenders);
}

#[test]
fn the_book_has_each_page_once() {
    let sources = sources();
    let count = |list: &str, s: &Source| {
        let targets = links(page(&sources, list)).filter_map(|link| target(list, link));
        targets.filter(|path| path == Path::new(&s.path)).count()
    };
    let is_in_book = |s: &&Source| s.path.starts_with("docs/") || !s.path.contains('/');
    let mut offenders = Vec::new();
    for s in sources.iter().filter(|s| s.is_markdown() && s.path != SUMMARY).filter(is_in_book) {
        if count(SUMMARY, s) != 1 {
            offenders.push(format!("{SUMMARY} has {} links to {}", count(SUMMARY, s), s.path));
        }
        // The decision records have an index of their own.
        let needs_overview = s.path.starts_with("docs/") && !s.path.starts_with("docs/adr/");
        if needs_overview && s.path != OVERVIEW && count(OVERVIEW, s) == 0 {
            offenders.push(format!("{OVERVIEW} doesn't say what {} is for", s.path));
        }
    }
    none("the tables of contents have each page", &offenders);
}

#[test]
fn pages_for_users_name_no_tests_and_no_rules() {
    let sources = sources();
    let tests: BTreeSet<_> = tests(&sources).into_iter().map(|(name, _)| name).collect();
    let is_test =
        |w: &str| w.starts_with("test_") || w.matches('_').count() > 1 && tests.contains(w);
    let is_invariant = |w: &str| w.strip_prefix('I').is_some_and(|n| n.parse::<u8>().is_ok());
    let hit = |line: &str| {
        let line = line.replace("Cloudflare R2", "a product");
        words(&line).any(|w| is_test(w) || rule_number(w).is_some() || is_invariant(w))
    };
    let is_for_users = |s: &&Source| FOR_USERS.iter().any(|start| s.path.starts_with(start));
    let pages = sources.iter().filter(|s| s.is_markdown()).filter(is_for_users);
    let offenders: Vec<_> = pages.flat_map(|s| lines(&s.path, &s.text, hit)).collect();
    none(&format!("tests and rules are named in {PROOFS}, not in pages for users"), &offenders);
}
