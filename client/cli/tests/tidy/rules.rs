//! Checks the principles and rules of the protocol: their form, their places, their citations, and
//! the builds in which their assertions run.

use super::{Source, lines, links, none, page, rule_number, sources, words};
use std::collections::BTreeSet;

/// The page that has the principles, and whose tables lead to each rule.
const PROTOCOL: &str = "docs/change/PROTOCOL.md";
/// A reader must be able to keep all principles in mind.
const PRINCIPLE_LINES_MAX: usize = 10;

/// A rule's number, and the path of a file that has its text.
type Place = (u32, String);

/// The text between a heading of the second level and the next one.
fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("\n## {heading}\n")).expect("the section exists");
    rest.split_once("\n## ").map_or(rest, |(section, _)| section)
}

/// The numbers in a list such as `R1, R3–R17`.
fn numbers(list: &str) -> Vec<u32> {
    let mut numbers = Vec::new();
    for range in list.split([' ', ',']) {
        let ends = Vec::from_iter(range.split('–').filter_map(rule_number));
        if let (Some(&first), Some(&last)) = (ends.first(), ends.last()) {
            numbers.extend(first..=last);
        }
    }
    numbers
}

/// Where the tables say that the rules are: on a principle's page, or in a module's head.
fn listed_places(protocol: &str) -> Vec<Place> {
    let mut places = Vec::new();
    let (contents, _) = protocol.split_once("\n## ").expect("a section");
    for row in contents.lines().filter(|line| line.starts_with("| [")) {
        let path = format!("docs/change/{}", links(row).next().expect("a link to a page"));
        places.extend(numbers(row).into_iter().map(|number| (number, path.clone())));
    }
    for row in section(protocol, "Local rules").lines().filter(|line| line.starts_with("| R")) {
        let path = row.rsplit('`').nth(1).expect("the path of a module");
        places.extend(numbers(row).into_iter().map(|number| (number, path.to_owned())));
    }
    places
}

/// Where the rules are. A rule begins with its number in bold.
fn stated_places(sources: &[Source]) -> Vec<Place> {
    let mut places = Vec::new();
    for s in sources.iter().filter(|s| s.is_markdown() || s.is_rust()) {
        let start = if s.is_rust() { "//! **" } else { "- **" };
        let items = s.text.lines().filter_map(|line| line.strip_prefix(start));
        let numbers = items.filter_map(|item| rule_number(words(item).next()?));
        places.extend(numbers.map(|number| (number, s.path.clone())));
    }
    places
}

#[test]
fn each_principle_is_short_and_has_a_mechanism_and_an_oracle() {
    let sources = sources();
    let principles = section(page(&sources, PROTOCOL), "The principles").split("\n### ").skip(1);
    let is_right = |text: &str| {
        text.lines().filter(|line| !line.is_empty()).count() <= PRINCIPLE_LINES_MAX
            && text.contains("\n- *Mechanism*: ")
            && text.contains("\n- *Oracle*: ")
    };
    let titles = principles.filter(|text| !is_right(text)).filter_map(|text| text.lines().next());
    let offenders = Vec::from_iter(titles.map(str::to_owned));
    none("a principle has ten lines at most, with a mechanism and an oracle", &offenders);
}

#[test]
fn each_rule_is_stated_once_and_the_tables_lead_to_it() {
    let sources = sources();
    let mut listed = listed_places(page(&sources, PROTOCOL));
    let mut stated = BTreeSet::new();
    let mut offenders = Vec::new();
    for place in stated_places(&sources) {
        let (number, path) = &place;
        if !stated.insert(*number) {
            offenders.push(format!("{path}: R{number} is stated a second time"));
        }
        match listed.iter().position(|listed| *listed == place) {
            Some(at) => drop(listed.remove(at)),
            None => offenders.push(format!("{path}: R{number} is not listed with this path")),
        }
    }
    offenders.extend(listed.iter().map(|(number, path)| format!("{path} has no R{number}")));
    none(&format!("the tables of {PROTOCOL} lead to each rule"), &offenders);
}

#[test]
fn each_cited_rule_exists() {
    let sources = sources();
    let stated = BTreeSet::from_iter(stated_places(&sources).into_iter().map(|(number, _)| number));
    let cites_missing_rule =
        |line: &str| words(line).filter_map(rule_number).any(|number| !stated.contains(&number));
    let ours = sources.iter().filter(|s| !s.is_foreign());
    let offenders = Vec::from_iter(ours.flat_map(|s| lines(&s.path, &s.text, cites_missing_rule)));
    none("each cited rule exists", &offenders);
}

#[test]
fn each_page_that_the_code_cites_exists() {
    let sources = sources();
    let exists = |name: &str| sources.iter().any(|s| s.path == format!("docs/change/{name}.md"));
    let cites_missing_page = |line: &str| {
        let names = line.split("docs/change/").skip(1).filter_map(|rest| rest.split_once(".md"));
        let is_name = |name: &&str| name.chars().all(|c| c.is_alphanumeric() || "/-".contains(c));
        names.map(|(name, _)| name).filter(is_name).any(|name| !exists(name))
    };
    let offenders = sources.iter().flat_map(|s| lines(&s.path, &s.text, cites_missing_page));
    none("each cited page of docs/change exists", &Vec::from_iter(offenders));
}

/// A failed assertion in `apply` would stop all voters, and again at each replay of the log.
#[test]
fn builds_for_users_have_no_debug_assertions() {
    let sources = sources();
    let is_for_users = |name: &str| ["release", "quickstart"].iter().any(|p| name.starts_with(p));
    let profiles = page(&sources, "Cargo.toml").split("\n[profile.").filter(|p| is_for_users(p));
    let turns_them_on = |line: &str| {
        line.contains("debug-assertions = true")
            || line.starts_with("inherits") && !line.contains("release")
    };
    let found = profiles.flat_map(str::lines).filter(|line| turns_them_on(line));
    none("builds for users have no debug assertions", &Vec::from_iter(found.map(str::to_owned)));
}
