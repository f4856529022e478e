//! Checks that the links between Markdown pages lead somewhere, and that the pages which other files name exist.
//!
//! Links to other sites are not followed, so the result depends only on the repository. Anchors are those that
//! GitHub gives to headings.

use std::collections::{HashMap, HashSet};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::{File, Finding};

/// The links and anchors of one Markdown file.
#[derive(Default)]
struct Page {
    /// The line number and the destination of each link and image.
    links: Vec<(usize, String)>,
    anchors: HashSet<String>,
}

/// Everything that a link can lead to.
struct Targets<'a> {
    /// All files and folders, relative to the root.
    paths: HashSet<&'a str>,
    pages: HashMap<&'a str, Page>,
}

/// Returns the broken references in `files`. `paths` lists all files of the repository, including images.
pub(super) fn check(files: &[File], paths: &[String]) -> Vec<Finding> {
    let folders = paths.iter().flat_map(|path| path.match_indices('/').map(|(at, _)| &path[..at]));
    let pages = files.iter().filter(|file| file.path.ends_with(".md"));
    let targets = Targets {
        paths: paths.iter().map(String::as_str).chain(folders).chain([""]).collect(),
        pages: pages.map(|file| (file.path.as_str(), Page::parse(&file.text))).collect(),
    };
    let mut findings = Vec::new();
    for file in files {
        let mut report = |line: usize, result: Result<(), String>| {
            findings.extend(result.err().map(|message| Finding { path: file.path.clone(), line, message }));
        };
        if let Some(page) = targets.pages.get(file.path.as_str()) {
            for (line, destination) in &page.links {
                report(*line, targets.check_link(&file.path, destination));
            }
        } else {
            for (index, line) in file.text.lines().enumerate() {
                for (at, _) in line.match_indices(".md") {
                    report(index + 1, targets.check_mention(line, at + ".md".len()));
                }
            }
        }
    }
    findings
}

impl Page {
    fn parse(text: &str) -> Page {
        let mut page = Page::default();
        let mut heading = None;
        for (event, range) in Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter() {
            match event {
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    let line = text[..range.start].matches('\n').count() + 1;
                    page.links.push((line, dest_url.into_string()));
                }
                Event::Start(Tag::Heading { .. }) => heading = Some(String::new()),
                Event::Text(words) | Event::Code(words) => {
                    if let Some(heading) = &mut heading {
                        heading.push_str(&words);
                    }
                }
                Event::End(TagEnd::Heading(_)) => page.add_heading(&heading.take().unwrap_or_default()),
                _ => {}
            }
        }
        page
    }

    /// Adds the anchor of a heading. The repetitions of a heading are numbered from 1.
    fn add_heading(&mut self, heading: &str) {
        let first = anchor_of(heading);
        let mut anchor = first.clone();
        let mut repetitions = 0;
        while !self.anchors.insert(anchor) {
            repetitions += 1;
            anchor = format!("{first}-{repetitions}");
        }
    }
}

impl Targets<'_> {
    /// Checks a link on the page `from`.
    fn check_link(&self, from: &str, destination: &str) -> Result<(), String> {
        let (path, anchor) = destination.split_once('#').unwrap_or((destination, ""));
        if path.contains([':', '@']) {
            return Ok(());
        }
        let target = resolve(from, path)
            .ok_or_else(|| format!("the link `{destination}` leaves the repository; make it a full URL"))?;
        self.check_target(&target, anchor)
    }

    /// Checks the page whose name ends at the offset `end` of a line that is not Markdown.
    ///
    /// A name counts if it begins with a top-level folder, possibly after `../` or a shell variable. It may have an
    /// anchor, or follow a heading in the form `"Heading" in PAGE`.
    fn check_mention(&self, line: &str, end: usize) -> Result<(), String> {
        let is_word = |character: char| character.is_alphanumeric() || matches!(character, '-' | '_');
        let (head, tail) = line.split_at(end);
        let before = head.trim_end_matches(|character| is_word(character) || matches!(character, '.' | '/'));
        let mut path = &head[before.len()..];
        if tail.starts_with(char::is_alphanumeric) || path.starts_with("//") {
            return Ok(());
        }
        if before.ends_with('$') {
            path = path.trim_start_matches(is_word);
        }
        let path = path.trim_start_matches('/').trim_start_matches("../");
        if !path.split_once('/').is_some_and(|(folder, _)| self.paths.contains(folder)) {
            return Ok(());
        }
        if let Some(anchor) = tail.strip_prefix('#') {
            return self
                .check_target(path, anchor.split(|character| !is_word(character)).next().unwrap_or(""));
        }
        let quoted =
            before.trim_end_matches('`').strip_suffix("\" in ").and_then(|text| text.rsplit_once('"'));
        self.check_target(path, &quoted.map(|(_, heading)| anchor_of(heading)).unwrap_or_default())
    }

    /// Checks that `path` exists, and that it has `anchor` unless that is empty.
    fn check_target(&self, path: &str, anchor: &str) -> Result<(), String> {
        if !self.paths.contains(path) {
            return Err(format!("`{path}` does not exist; name the file that has the subject now"));
        }
        match self.pages.get(path) {
            Some(page) if !anchor.is_empty() && !page.anchors.contains(anchor) => Err(format!(
                "`{path}` has no heading for `#{anchor}`; name the section that has the subject now"
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the anchor that GitHub gives to `heading`.
fn anchor_of(heading: &str) -> String {
    let is_kept = |character: &char| character.is_alphanumeric() || matches!(character, ' ' | '-' | '_');
    heading.chars().filter(is_kept).collect::<String>().to_lowercase().replace(' ', "-")
}

/// Returns the root-relative path that `link` means on the page `from`, or `None` if it is outside the root.
fn resolve(from: &str, link: &str) -> Option<String> {
    if link.is_empty() {
        return Some(from.to_owned());
    }
    let mut parts: Vec<&str> = if link.starts_with('/') { Vec::new() } else { from.split('/').collect() };
    parts.pop();
    for part in link.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop()?;
            }
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUIDE: &str =
        "# Guide\n\n## Allow `io_uring`, if it's there\n\n## Tests\n\n## Tests\n\n```sh\n# Comment\n```\n";

    /// Returns the findings of one file in a repository that also has a guide and an image.
    fn findings(path: &str, text: &str) -> Vec<Finding> {
        let files = [
            File { path: path.into(), text: text.into() },
            File { path: "manual/guide.md".into(), text: GUIDE.into() },
        ];
        check(&files, &[path.into(), "manual/guide.md".into(), "manual/images/a.png".into()])
    }

    fn assert_broken(path: &str, text: &str, expected: &str) {
        let found = findings(path, &format!("first line\n\n{text}"));
        assert_eq!(found.len(), 1, "{text}: {found:?}");
        assert_eq!(found[0].line, 3, "{text}");
        assert!(found[0].message.contains(expected), "{text}: {found:?}");
    }

    #[test]
    fn links_to_files_folders_headings_and_other_sites_are_accepted() {
        for text in [
            "[a](../guide.md) [b](../images/) ![c](../images/a.png) [d](/manual/guide.md) [e](../..)",
            "[a](../guide.md#allow-io_uring-if-its-there) [b](../guide.md#tests-1)",
            "# Own heading\n[a](#own-heading)",
            "[a](https://example.com/gone.md#x) <someone@example.com>",
            "`[a](gone.md)`\n```\n[a](gone.md)\n```",
        ] {
            assert_eq!(findings("manual/more/page.md", text), [], "{text}");
        }
    }

    #[test]
    fn each_broken_link_is_reported_with_its_line() {
        for (text, expected) in [
            ("[a](gone.md)", "`manual/gone.md` does not exist"),
            ("[two\nlines](Guide.md)", "does not exist"),
            ("![a](images/b.png)", "does not exist"),
            ("[a][b]\n\n[b]: gone.md", "does not exist"),
            ("| [a](gone.md) |\n|---|", "does not exist"),
            ("[a](guide.md#tests-2)", "no heading for `#tests-2`"),
            ("[a](guide.md#comment)", "no heading"),
            ("[a](#guide)", "`manual/page.md` has no heading"),
            ("[a](../../guide.md)", "leaves the repository"),
        ] {
            assert_broken("manual/page.md", text, expected);
        }
    }

    #[test]
    fn missing_pages_and_sections_are_found_in_other_files() {
        for (text, expected) in [
            ("//! `manual/gone.md` describes the design.", "`manual/gone.md` does not exist"),
            ("# See manual/guide.md and manual/gone.md.", "does not exist"),
            ("cat \"$root/manual/gone.md\"", "does not exist"),
            ("include_str!(\"../../manual/gone.md\")", "does not exist"),
            ("runbook: manual/guide.md#gone", "no heading for `#gone`"),
            ("// Follows \"Old steps\" in `manual/guide.md`.", "no heading for `#old-steps`"),
        ] {
            assert_broken("host/a.service", text, expected);
        }
    }

    #[test]
    fn existing_pages_and_names_of_other_files_are_accepted() {
        for text in [
            "See manual/guide.md#tests. Then follow \"Tests\" in manual/guide.md.",
            "https://example.com/manual/gone.md",
            "PROTOCOL.md, target/report.md, manual/$1.md, manual/a.mdx",
        ] {
            assert_eq!(findings("host/a.service", text), [], "{text}");
        }
    }
}
