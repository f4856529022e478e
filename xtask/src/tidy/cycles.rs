//! Rejects import cycles between the modules of a crate.
//!
//! The rule applies to the top-level modules of the crates in [`CRATES`]. In `migration`, `recovery` and `server`,
//! it also applies to the children of each folder. In `cli`, it applies only to the files of `undo`.
//!
//! A reference from anywhere inside one sibling to anywhere inside another is a dependency between the two.
//! References between a `mod.rs` and its own descendants are allowed in both directions, but a name that a
//! `mod.rs` only imports or re-exports is followed to the module that it comes from.
//!
//! Dependencies are read from `use` declarations and from paths that start with `crate::` or `super::`.
//! Comments, strings and test code are ignored. Inline modules are treated as part of their file.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{File, Finding};

/// The source root of each crate that is checked, and the modules to which the rule applies.
const CRATES: [(&str, Scope); 9] = [
    ("cli/src/", Scope::Folder("undo")),
    ("datadir/src/", Scope::TopLevel),
    ("engine/src/", Scope::TopLevel),
    ("migration/src/", Scope::AllSiblings),
    ("net/src/", Scope::TopLevel),
    ("recovery/src/", Scope::AllSiblings),
    ("server/src/", Scope::AllSiblings),
    ("service/src/", Scope::TopLevel),
    ("storage/src/", Scope::TopLevel),
];

/// The modules of a crate that must not form a cycle.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// The folders and files directly below the source root.
    TopLevel,
    /// The top-level modules, and the children of each folder.
    AllSiblings,
    /// The children of the top-level folder with this name.
    Folder(&'static str),
}

/// Bounds the number of re-exports that are followed, in case they refer to each other.
const REEXPORT_DEPTH_MAX: usize = 8;

/// The segments of a path, starting at the crate root.
type ModulePath = Vec<String>;

/// A path that a source file mentions.
struct Reference {
    /// The segments as written, possibly starting with `crate`, `super` or `self`.
    segments: Vec<String>,
    /// The name that a `use` declaration binds to this path.
    binding: Option<String>,
    line: usize,
}

/// The product code of one source file.
struct Module<'a> {
    file: &'a str,
    references: Vec<Reference>,
    /// The children that are declared as `#[cfg(test)] mod name;`.
    test_children: Vec<String>,
}

/// For each module, the siblings that it depends on, each with the file and line of one such reference.
type Graph<'a> = BTreeMap<ModulePath, BTreeMap<ModulePath, (&'a str, usize)>>;

/// Returns one finding for each import cycle among the source files in `files`.
pub(super) fn check(files: &[File]) -> Vec<Finding> {
    CRATES.iter().flat_map(|&(source_root, scope)| check_crate(files, source_root, scope)).collect()
}

fn check_crate(files: &[File], source_root: &str, scope: Scope) -> Vec<Finding> {
    let modules = product_modules(files, source_root);
    let mut graph = sibling_dependencies(&modules);
    graph.retain(|module, _| match scope {
        Scope::TopLevel => module.len() == 1,
        Scope::AllSiblings => true,
        Scope::Folder(name) => module.len() == 2 && module[0] == name,
    });
    let mut reported = BTreeSet::new();
    let mut findings = Vec::new();
    for start in graph.keys() {
        let Some(cycle) = shortest_cycle(&graph, start).filter(|_| !reported.contains(start)) else {
            continue;
        };
        let steps: Vec<String> = cycle
            .windows(2)
            .map(|pair| {
                let (file, line) = graph[pair[0]][pair[1]];
                format!("{} uses {} ({file}:{line})", pair[0].join("::"), pair[1].join("::"))
            })
            .collect();
        let (file, line) = graph[cycle[0]][cycle[1]];
        let message = format!(
            "import cycle: {}. Move the shared item to a module that both can use, or replace one \
             direction with a small trait",
            steps.join("; ")
        );
        findings.push(Finding { path: file.to_owned(), line, message });
        reported.extend(cycle);
    }
    findings
}

/// Parses the source files of one crate, and leaves out those that are compiled only for tests.
fn product_modules<'a>(files: &'a [File], source_root: &str) -> BTreeMap<ModulePath, Module<'a>> {
    let mut modules: BTreeMap<ModulePath, Module<'_>> =
        files.iter().filter_map(|file| Some((module_path(&file.path, source_root)?, parse(file)))).collect();
    let mut test_modules = Vec::new();
    for (path, module) in &modules {
        test_modules.extend(module.test_children.iter().map(|child| child_path(path, child)));
    }
    modules.retain(|path, _| !test_modules.iter().any(|test| path.starts_with(test)));
    modules
}

fn module_path(file: &str, source_root: &str) -> Option<ModulePath> {
    let relative = file.strip_prefix(source_root)?.strip_suffix(".rs")?;
    Some(
        relative
            .split('/')
            .filter(|segment| *segment != "mod" && relative != "lib")
            .map(str::to_owned)
            .collect(),
    )
}

fn child_path(parent: &[String], name: &str) -> ModulePath {
    [parent, &[name.to_owned()]].concat()
}

fn sibling_dependencies<'a>(modules: &BTreeMap<ModulePath, Module<'a>>) -> Graph<'a> {
    let mut graph = Graph::new();
    for (from, module) in modules {
        for reference in &module.references {
            let Some(to) = resolve(modules, from, &reference.segments, 0) else { continue };
            // The two paths diverge at a pair of siblings, unless one module contains the other.
            let Some(level) = from.iter().zip(&to).position(|(a, b)| a != b) else { continue };
            let targets = graph.entry(from[..=level].to_vec()).or_default();
            targets.entry(to[..=level].to_vec()).or_insert((module.file, reference.line));
        }
    }
    graph
}

/// Returns the module that defines the item which `segments` names in module `from`, or `None` if the item
/// belongs to another crate.
fn resolve(
    modules: &BTreeMap<ModulePath, Module<'_>>,
    from: &[String],
    segments: &[String],
    depth: usize,
) -> Option<ModulePath> {
    let mut current = from.to_vec();
    for (index, segment) in segments.iter().enumerate() {
        match segment.as_str() {
            "crate" => current.clear(),
            "super" => _ = current.pop(),
            "self" => {}
            name if modules.contains_key(&child_path(&current, name)) => current.push(name.to_owned()),
            _ if index == 0 => return None,
            name => {
                // A plain file that re-exports an item is a dependency in its own right, but a `mod.rs` is
                // not.
                let is_folder = |module: &&Module<'_>| module.file.ends_with("/mod.rs") || current.is_empty();
                let mut imports =
                    modules.get(&current).filter(is_folder).into_iter().flat_map(|m| &m.references);
                return match imports.find(|import| import.binding.as_deref() == Some(name)) {
                    Some(import) if depth < REEXPORT_DEPTH_MAX => {
                        resolve(modules, &current, &import.segments, depth + 1)
                    }
                    _ => Some(current.clone()),
                };
            }
        }
    }
    Some(current)
}

/// Returns the shortest chain of dependencies from `start` back to itself, with `start` at both ends.
fn shortest_cycle<'g>(graph: &'g Graph<'_>, start: &'g ModulePath) -> Option<Vec<&'g ModulePath>> {
    let mut visited = BTreeSet::new();
    let mut chains = VecDeque::from([vec![start]]);
    while let Some(chain) = chains.pop_front() {
        for next in graph.get(chain[chain.len() - 1]).into_iter().flat_map(BTreeMap::keys) {
            let longer = [&chain[..], &[next]].concat();
            if next == start {
                return Some(longer);
            }
            if visited.insert(next) {
                chains.push_back(longer);
            }
        }
    }
    None
}

/// An identifier, a `::`, or a single punctuation character.
struct Token<'a> {
    text: &'a str,
    line: usize,
}

fn parse(file: &File) -> Module<'_> {
    let tokens = tokenize(&file.text);
    let mut module = Module { file: &file.path, references: Vec::new(), test_children: Vec::new() };
    let mut rest = &tokens[..];
    while let Some(token) = rest.first() {
        if starts_with(rest, &["#", "[", "cfg", "(", "test", ")", "]"]) {
            let (item, after) = rest.split_at(item_len(rest));
            if let [.., keyword, name, end] = item
                && (keyword.text, end.text) == ("mod", ";")
            {
                module.test_children.push(name.text.to_owned());
            }
            rest = after;
        } else if starts_with(rest, &["pub", "(", "in"]) {
            rest = &rest[rest.iter().position(|token| token.text == ")").unwrap_or(1)..];
        } else if token.text == "use" {
            rest = parse_path(&rest[1..], Vec::new(), true, &mut module.references);
        } else if starts_with(rest, &["crate", "::"]) || starts_with(rest, &["super", "::"]) {
            rest = parse_path(rest, Vec::new(), false, &mut module.references);
        } else {
            rest = &rest[1..];
        }
    }
    module
}

fn starts_with(tokens: &[Token<'_>], texts: &[&str]) -> bool {
    tokens.iter().map(|token| token.text).take(texts.len()).eq(texts.iter().copied())
}

/// Returns the number of tokens of the item, field or statement at the start of `tokens`, with its
/// attributes.
fn item_len(tokens: &[Token<'_>]) -> usize {
    let mut depth = 0;
    for (index, token) in tokens.iter().enumerate() {
        match token.text {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" if depth == 0 => return index,
            "}" if depth == 1 => return index + 1,
            ")" | "]" | "}" => depth -= 1,
            ";" if depth == 0 => return index + 1,
            _ => {}
        }
    }
    tokens.len()
}

/// Parses a path or a `use` tree that continues `segments`, adds its leaves to `found`, and returns the
/// remaining tokens.
fn parse_path<'t, 'a>(
    mut tokens: &'t [Token<'a>],
    mut segments: Vec<String>,
    is_import: bool,
    found: &mut Vec<Reference>,
) -> &'t [Token<'a>] {
    let line = tokens.first().map_or(0, |token| token.line);
    while let Some((token, after)) = tokens.split_first() {
        if token.text == "{" {
            while starts_with(tokens, &["{"]) || starts_with(tokens, &[","]) {
                tokens = parse_path(&tokens[1..], segments.clone(), is_import, found);
            }
            return tokens.get(1..).unwrap_or_default();
        }
        if token.text != "*" && !token.text.starts_with(is_identifier_char) {
            // This is the end of a list with a trailing comma, or a turbofish.
            if token.text == "}" {
                return tokens;
            }
            break;
        }
        segments.push(token.text.to_owned());
        tokens = after;
        if !starts_with(tokens, &["::"]) {
            break;
        }
        tokens = &tokens[1..];
    }
    let mut binding = segments.iter().rfind(|segment| *segment != "self").filter(|_| is_import).cloned();
    if let [keyword, alias, after @ ..] = tokens
        && is_import
        && keyword.text == "as"
    {
        binding = Some(alias.text.to_owned());
        tokens = after;
    }
    if !segments.is_empty() {
        found.push(Reference { segments, binding, line });
    }
    tokens
}

fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Splits Rust source into tokens, without white space, comments, and string and character literals.
fn tokenize(mut text: &str) -> Vec<Token<'_>> {
    let (mut tokens, mut line) = (Vec::new(), 1);
    while let Some(first) = text.chars().next() {
        let (len, is_token) = match ignored_len(text) {
            Some(len) => (len, false),
            None if is_identifier_char(first) => {
                (text.find(|c| !is_identifier_char(c)).unwrap_or(text.len()), true)
            }
            None if text.starts_with("::") => (2, true),
            None => (first.len_utf8(), !first.is_whitespace()),
        };
        let (head, rest) = text.split_at(len);
        if is_token {
            tokens.push(Token { text: head, line });
        }
        line += head.matches('\n').count();
        text = rest;
    }
    tokens
}

/// Returns the length in bytes of the comment or literal at the start of `text`, if there is one.
fn ignored_len(text: &str) -> Option<usize> {
    let through =
        |start: usize, end: &str| text[start..].find(end).map_or(text.len(), |at| start + at + end.len());
    if text.starts_with("//") {
        return Some(through(2, "\n"));
    }
    if text.starts_with("/*") {
        return Some(through(2, "*/"));
    }
    if let Some(after_prefix) = text.strip_prefix('r').or_else(|| text.strip_prefix("br")) {
        let after_hashes = after_prefix.trim_start_matches('#');
        let end = format!("\"{}", "#".repeat(after_prefix.len() - after_hashes.len()));
        return after_hashes.starts_with('"').then(|| through(text.len() - after_hashes.len() + 1, &end));
    }
    // A quote that is not closed after one character or escape sequence starts a lifetime.
    let quote = text.chars().next()?;
    let is_char = quote == '\'' && (text[1..].starts_with('\\') || text.chars().nth(2) == Some('\''));
    if quote != '"' && !is_char {
        return None;
    }
    let mut is_escaped = false;
    for (at, c) in text.char_indices().skip(1) {
        if c == quote && !is_escaped {
            return Some(at + 1);
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    Some(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a crate whose files are given by their path below the source root and their text.
    fn cycles_in(source_root: &str, files: &[(&str, &str)]) -> Vec<Finding> {
        let file = |(path, text): &(&str, &str)| File {
            path: format!("{source_root}{path}"),
            text: text.to_string(),
        };
        check(&files.iter().map(file).collect::<Vec<_>>())
    }

    fn cycles(files: &[(&str, &str)]) -> Vec<Finding> {
        cycles_in("server/src/", files)
    }

    #[test]
    fn other_crates_are_checked_only_between_top_level_modules() {
        let inside = [("m/mod.rs", ""), ("m/x.rs", "use super::y::Y;"), ("m/y.rs", "use super::x::X;")];
        let between = [("a.rs", "use crate::m::y::Y;"), ("m/mod.rs", ""), ("m/x.rs", "use crate::a::A;")];
        for source_root in ["engine/src/", "net/src/", "service/src/", "storage/src/"] {
            assert_eq!(cycles_in(source_root, &inside), []);
            assert_eq!(cycles_in(source_root, &between).len(), 1, "{source_root}");
        }
    }

    #[test]
    fn recovery_is_also_checked_within_its_folders() {
        let inside = [("m/mod.rs", ""), ("m/x.rs", "use super::y::Y;"), ("m/y.rs", "use super::x::X;")];
        assert_eq!(cycles_in("recovery/src/", &inside).len(), 1);
    }

    #[test]
    fn rule_for_one_folder_ignores_the_other_folders() {
        let undo =
            [("undo/mod.rs", ""), ("undo/x.rs", "use super::y::Y;"), ("undo/y.rs", "use super::x::X;")];
        let other = [("m/mod.rs", ""), ("m/x.rs", "use super::y::Y;"), ("m/y.rs", "use super::x::X;")];
        assert_eq!(cycles_in("cli/src/", &undo).len(), 1);
        assert_eq!(cycles_in("cli/src/", &other), []);
    }

    #[test]
    fn cycle_is_reported_once_with_the_location_of_each_step() {
        let found = cycles(&[
            ("a.rs", "\nuse crate::b::B;"),
            ("b/mod.rs", "mod inner;"),
            ("b/inner.rs", "fn f() { crate::c::run::<u8>(); }"),
            ("c.rs", "use crate::{\n    d::{self, D},\n    a::A as Alias,\n};"),
            ("d.rs", ""),
        ]);
        let [Finding { path, line, message }] = &found[..] else { panic!("{found:?}") };
        assert_eq!((path.as_str(), *line), ("server/src/a.rs", 2));
        let steps =
            "a uses b (server/src/a.rs:2); b uses c (server/src/b/inner.rs:1); c uses a (server/src/c.rs:3)";
        assert!(message.contains(steps), "{message}");
    }

    #[test]
    fn cycle_between_sibling_files_is_found_through_reexports() {
        let found = cycles(&[
            ("m/mod.rs", "mod x; mod y; pub use x::X; pub use y::Inner as Y;"),
            ("m/x.rs", "use super::Y;"),
            ("m/y.rs", "use crate::m::X;"),
        ]);
        assert!(matches!(&found[..], [finding] if finding.message.contains("m::x uses m::y")), "{found:?}");
    }

    #[test]
    fn parent_and_child_may_use_each_other() {
        let found = cycles(&[
            ("lib.rs", "mod m; mod other; pub use m::Main;"),
            ("m/mod.rs", "mod x; mod y; use x::X; pub struct Main;"),
            ("m/x.rs", "use super::{Main, y::Y};"),
            ("m/y.rs", "use super::Main; use other::External; pub(in crate::m::x) struct Y;"),
            ("other.rs", "use crate::Main;"),
        ]);
        assert_eq!(found, []);
    }

    #[test]
    fn comments_strings_and_test_code_are_not_dependencies() {
        let found = |text| cycles(&[("a.rs", "use crate::b::B;"), ("b/mod.rs", text)]).len();
        for ignored in [
            "/// See [`crate::a::A`].\n/* crate::a::A */",
            r##"const S: [&str; 2] = ["\" crate::a::A", r#"" crate::a::A"#];"##,
            "#[cfg(test)]\nmod tests { fn f() {} use crate::a::A; }",
            "#[cfg(test)]\nuse crate::a::{A, B};",
        ] {
            assert_eq!(found(ignored), 0, "{ignored}");
        }
        for counted in [
            "#[cfg(test)]\nfn helper() {}\nuse crate::a::A;",
            "fn f<'a>(_: &'a u8) { g('\"', '\\''); crate::a::run(\"\"); }",
        ] {
            assert_eq!(found(counted), 1, "{counted}");
        }
    }

    #[test]
    fn files_of_test_modules_are_ignored() {
        let found = |declaration| {
            cycles(&[
                ("a.rs", "use crate::b::B;"),
                ("b/mod.rs", declaration),
                ("b/checks.rs", "use crate::a::A;"),
            ])
            .len()
        };
        assert_eq!((found("#[cfg(test)]\nmod checks;"), found("mod checks;")), (0, 1));
    }
}
