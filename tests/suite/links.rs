//! Checks that the Markdown pages of the repository work when they are read in a browser. Every relative link
//! must point to an existing file and heading, and no page may use syntax that only rustdoc understands. The
//! file contains a minimal Markdown parser for this purpose.

use std::{
    fs,
    path::{Path, PathBuf},
};

#[test]
fn documentation_has_no_broken_links() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let pages = pages(root);
    let found: usize = pages.iter().map(|page| links(&text(page)).len()).sum();
    assert!(pages.len() > 15 && found > 100, "{found} links in {pages:?}");
    let dead: Vec<String> = pages.iter().flat_map(|page| dead_links(root, page)).collect();
    assert_eq!(dead, [] as [&str; 0]);
}

#[test]
fn markdown_parser_ignores_links_and_headings_inside_code() {
    let page = "# `redlock status`, and: why\n[a](b.md#c) and [`d`\n](e)\n```sh\n# none\n[f](g)\n```\n`[h](i)`\n[j]: k";
    assert_eq!(links(page), ["b.md#c", "e", "k"]);
    assert!(has_heading(page, "redlock-status-and-why"));
    assert!(!has_heading(page, "none"));
}

/// Only rustdoc hides example lines that start with `#`, and resolves links that consist of an item's name.
/// Other Markdown viewers would show both as literal text.
#[test]
fn pages_have_no_hidden_doctest_lines_or_rustdoc_links() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    for page in &pages(root) {
        let (text, prose) = (text(page), prose(&text(page)));
        let mut examples = text.split("\n```").skip(1).step_by(2).filter(|block| block.starts_with("rust"));
        assert!(!examples.any(|block| block.contains("\n# ") || block.contains("\n#\n")), "{page:?}");
        let is_defined = |rest: &str| {
            let label = rest.strip_prefix('[').and_then(|rest| rest.split_once(']'));
            label.is_some_and(|(label, _)| prose.contains(&format!("\n[{label}]: ")))
        };
        let mut after_code = prose.split("`]").skip(1);
        assert!(after_code.all(|rest| rest.starts_with('(') || is_defined(rest)), "{page:?}");
    }
}

/// Returns the broken links in `page`, ignoring web links.
///
/// A page in a crate's directory is published without the rest of the repository, so a link from such a page
/// to a parent directory also counts as broken.
fn dead_links(root: &Path, page: &Path) -> Vec<String> {
    let folder = page.parent().unwrap();
    let is_in_crate = folder.file_name().unwrap().to_str().unwrap().starts_with("redlock-");
    let resolves = |link: &str| {
        let (file, heading) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { page.to_owned() } else { folder.join(file) };
        let is_allowed = !is_in_crate || !file.starts_with("..");
        is_allowed && target.exists() && (heading.is_empty() || has_heading(&text(&target), heading))
    };
    let mut dead = links(&text(page));
    dead.retain(|link| !link.starts_with("http") && !resolves(link));
    dead.iter().map(|link| format!("{}: {link}", page.strip_prefix(root).unwrap().display())).collect()
}

fn pages(root: &Path) -> Vec<PathBuf> {
    let folders = [
        "",
        "docs",
        "examples",
        "redlock-cli",
        "redlock-core",
        "redlock-core/src",
        "redlock-core/src/redlock",
        "redlock-fred",
        "redlock-fred/src",
        "redlock-protocol",
        "redlock-redis-rs",
        "redlock-redis-rs/src",
    ];
    let files = folders.iter().flat_map(|folder| fs::read_dir(root.join(folder)).unwrap());
    files
        .map(|file| file.unwrap().path())
        .filter(|file| file.extension().is_some_and(|it| it == "md"))
        .collect()
}

fn text(page: &Path) -> String {
    fs::read_to_string(page).unwrap_or_default()
}

/// Returns the text of `page` without its fenced code blocks.
fn prose(page: &str) -> String {
    page.split("\n```").step_by(2).collect::<Vec<_>>().join("\n")
}

fn links(page: &str) -> Vec<String> {
    let prose = prose(page);
    // Skip matches inside inline code, which follow an odd number of backticks. A link's text may itself
    // contain inline code, but those backticks come in pairs.
    let starts =
        prose.match_indices("](").filter(|(at, _)| prose[..*at].matches('`').count().is_multiple_of(2));
    let inline = starts.filter_map(|(at, _)| Some(prose[at + 2..].split_once(')')?.0));
    let defined =
        prose.lines().filter_map(|line| line.strip_prefix('[')?.split_once(']')?.1.strip_prefix(": "));
    inline.chain(defined).map(str::to_owned).collect()
}

/// Returns whether `page` has a heading that the URL fragment `anchor` refers to.
fn has_heading(page: &str, anchor: &str) -> bool {
    let headings = prose(page);
    let mut headings = headings.lines().filter(|line| line.starts_with('#'));
    headings.any(|line| {
        let kept = line.trim_start_matches('#').trim().to_lowercase();
        let kept = kept.chars().filter(|c| c.is_alphanumeric() || "-_ ".contains(*c));
        kept.map(|c| if c == ' ' { '-' } else { c }).eq(anchor.chars())
    })
}
