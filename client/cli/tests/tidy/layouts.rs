//! Checks that the layouts of released types never change (docs/change/PROTOCOL-VERSIONS.md, V8).
//!
//! `tests/released/N/layouts.txt` lists each archived type of protocol version N, with its fields
//! and variants in order. Today's source must give the same line for each of these types, once the
//! additions of later versions are taken out.

use super::{Source, code_only, none, root, sources};
use ebb_dataplane_protocol::ProtocolVersion;
use std::collections::BTreeMap;

/// Returns the text up to the bracket that closes the one at the start of `text`, without both.
fn inside_brackets(text: &str) -> &str {
    let mut depth = 0;
    let is_end = |c: char| {
        depth += i32::from("([{".contains(c)) - i32::from(")]}".contains(c));
        depth == 0
    };
    &text[1..text.find(is_end).expect("the code compiles")]
}

/// Splits a list at the commas outside of any brackets.
fn split_list(text: &str) -> Vec<&str> {
    let mut depth = 0;
    let is_separator = |c: char| {
        depth += i32::from("([{<".contains(c)) - i32::from(")]}>".contains(c));
        depth == 0 && c == ','
    };
    text.split(is_separator).map(str::trim).filter(|item| !item.is_empty()).collect()
}

/// Takes the attributes and the visibility off the start of an item. Returns the content of its
/// `#[rkyv(…)]`, and the rest.
fn split_attributes(mut item: &str) -> (&str, &str) {
    let mut of_rkyv = "";
    while let Some(attribute) = item.strip_prefix('#') {
        let content = inside_brackets(attribute);
        of_rkyv = content.strip_prefix("rkyv").map_or(of_rkyv, inside_brackets);
        item = attribute[content.len() + 2..].trim_start();
    }
    let visibilities = ["pub(crate) ", "pub(super) ", "pub "];
    (of_rkyv, visibilities.iter().find_map(|v| item.strip_prefix(v)).unwrap_or(item))
}

/// The version in a field's mark, such as 2 for `with = Since<2>` and the `kind` "Since".
fn marked_version(of_rkyv: &str, kind: &str) -> Option<u8> {
    of_rkyv.split_once(&format!("{kind}<"))?.1.split_once('>')?.0.parse().ok()
}

/// Describes a struct or a variant as `version` has it. `None`: a later version has added it.
fn describe_fields(item: &str, version: u8) -> Option<String> {
    let name_end = item.find(['(', '{', ';']).unwrap_or(item.len());
    let has_fields = item[name_end..].starts_with(['(', '{']);
    let fields = if has_fields { split_list(inside_brackets(&item[name_end..])) } else { vec![] };
    let is_later = |of_rkyv, kind| marked_version(of_rkyv, kind).is_some_and(|v| v > version);
    let mut fields = Vec::from_iter(fields.into_iter().map(split_attributes));
    fields.retain(|(of_rkyv, _)| !is_later(of_rkyv, "Since"));
    if !fields.is_empty() && fields.iter().all(|(of_rkyv, _)| is_later(of_rkyv, "Needs")) {
        return None;
    }
    let field = |(of_rkyv, field): (&str, &str)| match of_rkyv {
        "" => field.to_owned(),
        mark => format!("[{mark}] {field}"),
    };
    let fields = Vec::from_iter(fields.into_iter().map(field)).join(", ");
    Some(format!("{}({fields})", item[..name_end].trim()))
}

/// Returns the name and the layout of the struct or enum at the start of `item`.
fn describe_type(item: &str, version: u8) -> Option<(String, String)> {
    let name = |rest: &str| rest.split([' ', '(', '{', ';']).next().map(str::to_owned);
    if let Some(rest) = item.strip_prefix("struct ") {
        return Some((name(rest)?, describe_fields(rest, version)?));
    }
    let rest = item.strip_prefix("enum ")?;
    let variants = split_list(inside_brackets(&rest[rest.find('{')?..])).into_iter();
    let mut variants =
        Vec::from_iter(variants.map(|v| describe_fields(split_attributes(v).1, version)));
    while variants.last() == Some(&None) {
        variants.pop();
    }
    let shown =
        variants.into_iter().map(|v| v.unwrap_or("a later variant that is not last".into()));
    Some((name(rest)?, Vec::from_iter(shown).join(" | ")))
}

/// Returns the layout of each archived type, id and type alias in a file, by name.
fn layouts_in(text: &str, version: u8) -> Vec<(String, String)> {
    let code = Vec::from_iter(code_only(text).split_whitespace().map(str::to_owned)).join(" ");
    // Where rustfmt breaks a line must make no difference.
    let code = code.replace("< ", "<").replace(", >", ">").replace("( ", "(").replace(", )", ")");
    // The files have the released form of version 2, in which both marks mean the same.
    let code = code.replace("with = SinceEarly2", "with = Since<2>");
    let after = |start: &'static str| code.match_indices(start).map(|(at, _)| &code[at..]);
    let is_archived = |item: &&str| inside_brackets(&item[1..]).contains("Archive");
    let types = after("#[derive(").filter(is_archived);
    let types = types.filter_map(|item| describe_type(split_attributes(item).1, version));
    let ids = after(" id!(").map(|item| format!("struct {}", inside_brackets(&item[4..])));
    let aliases = after(" type ").filter(|_| code.contains("Archive")).filter_map(|item| {
        let (name, rest) = item[6..].split_once(';')?.0.split_once(" = ")?;
        Some((name.split('<').next()?.to_owned(), format!("= {rest}")))
    });
    types.chain(ids.filter_map(|id| describe_type(&id, version))).chain(aliases).collect()
}

/// Returns the layouts of the whole repository, by the crate's folder and the type's name.
fn all_layouts(sources: &[Source], version: u8) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    let is_product = |s: &&Source| s.is_rust() && !s.path.ends_with("_tests.rs");
    for source in sources.iter().filter(is_product).filter(|s| s.text.contains("rkyv")) {
        let Some((folder, _)) = source.path.split_once("/src/") else { continue };
        for (name, layout) in layouts_in(&source.text, version) {
            all.insert(format!("{folder} {name}"), layout);
        }
    }
    // An alias counts only if an archived type uses it.
    let types = all.values().filter(|layout| !layout.starts_with('='));
    let words = Vec::from_iter(
        types.flat_map(|l| l.split(|c: char| !c.is_alphanumeric())).map(str::to_owned),
    );
    all.retain(|name, layout| {
        !layout.starts_with('=') || words.iter().any(|word| name.ends_with(&format!(" {word}")))
    });
    all
}

#[test]
fn released_layouts_get_only_marked_additions() {
    let (sources, mut offenders) = (sources(), Vec::new());
    let file = |version: u8| root().join(format!("tests/released/{version}/layouts.txt"));
    let newest = ProtocolVersion::NEWEST.0;
    let own = all_layouts(&sources, newest);
    if std::env::var_os("EBB_FREEZE").is_some() {
        let lines = own.iter().map(|(name, layout)| format!("{name}: {layout}\n"));
        std::fs::write(file(newest), String::from_iter(lines)).expect("written");
    }
    // The newest version has no file until its release.
    for version in (1..=newest).filter(|v| *v < newest || file(*v).exists()) {
        let now = all_layouts(&sources, version);
        for line in std::fs::read_to_string(file(version)).expect("a released version").lines() {
            let (name, released) = line.split_once(": ").expect("a name");
            let found = now.get(name).map_or("nothing", String::as_str);
            if found != released {
                offenders.push(format!(
                    "{name} in version {version}\n    was {released}\n    is  {found}"
                ));
            }
        }
    }
    for (name, layout) in all_layouts(&sources, u8::MAX) {
        if own.get(&name) != Some(&layout) {
            offenders.push(format!("{name} has a mark above ProtocolVersion::NEWEST"));
        }
        if layout.contains("Map<") || layout.contains("Set<") {
            offenders
                .push(format!("{name} has a map or a set, which may be read in another order"));
        }
    }
    none(
        "released layouts never change (CONTRIBUTING.md, \"A change of the protocol\")",
        &offenders,
    );
}

#[test]
fn only_a_marked_field_or_a_marked_last_variant_keeps_a_layout() {
    let layout = |body: &str| layouts_in(&format!("#[derive(Archive)] pub enum E {{ {body} }}"), 1);
    let released = layout("A, B { x: Vec<(u8, u16)>, y: u8 }");
    for (body, is_allowed) in [
        ("A, B { x: Vec<(u8, u16)>, #[rkyv(with = Since<2>)] z: u8, y: u8 }", true),
        ("A(#[rkyv(with = Since<2>)] u8), B { x: Vec<(u8, u16)>, y: u8, }", true),
        ("A, B { x: Vec<(u8, u16)>, y: u8 }, C(#[rkyv(with = Needs<2>)] ())", true),
        ("A, B { x: Vec<(u8, u16)>, y: u8, z: u8 }", false),
        ("A, B { y: u8, x: Vec<(u8, u16)> }", false),
        ("A, B { x: Vec<(u8, u32)>, y: u8 }", false),
        ("A, B { x: Vec<(u8, u16)>, y: u8, #[rkyv(with = Since<1>)] z: u8 }", false),
        ("A, B { x: Vec<(u8, u16)>, y: u8 }, C", false),
        ("A, B { x: Vec<(u8, u16)>, y: u8 }, C(#[rkyv(with = Needs<2>)] u8, u8)", false),
        ("A, C(#[rkyv(with = Needs<2>)] ()), B { x: Vec<(u8, u16)>, y: u8 }", false),
    ] {
        assert_eq!(layout(body) == released, is_allowed, "{body}");
    }
}
