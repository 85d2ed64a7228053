//! Ties tests to the text of the manual, so that a test fails if a page's instructions go wrong.

/// Returns the contents of the first code block after the section title `heading` in `page`.
#[cfg(target_os = "linux")]
pub(crate) fn code_block<'a>(page: &'a str, heading: &str) -> &'a str {
    let (_, section) = page.split_once(&format!("# {heading}\n")).expect("the page should have the section");
    let block = section.split("```").nth(1).expect("the section should have a code block");
    block.split_once('\n').unwrap().1
}

/// Returns the paragraphs between the section title `heading` and the next title, without the code blocks.
/// Each item of a list counts as a paragraph, and line breaks within a paragraph become spaces.
#[cfg(target_os = "linux")]
pub(crate) fn paragraphs(page: &str, heading: &str) -> Vec<String> {
    let prose: String = page.split("```").step_by(2).collect();
    let (_, rest) = prose.split_once(&format!("# {heading}\n")).expect("the page should have the section");
    let mut paragraphs = vec![String::new()];
    for line in rest.lines().take_while(|line| !line.starts_with('#')) {
        if line.is_empty() || line.starts_with("* ") || is_step(line) {
            paragraphs.push(String::new());
        }
        *paragraphs.last_mut().unwrap() += &format!("{} ", line.trim());
    }
    paragraphs.iter().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty()).collect()
}

/// Returns whether `text` begins an item of a numbered list.
#[cfg(target_os = "linux")]
pub(crate) fn is_step(text: &str) -> bool {
    text.split_once(". ").is_some_and(|(number, _)| number.parse::<u8>().is_ok())
}

/// Returns the pieces of inline code in `text`.
#[cfg(target_os = "linux")]
pub(crate) fn inline_code(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the ACL rules that redlock-protocol's README lists for `client` on a Sentinel.
#[cfg(target_os = "linux")]
pub(crate) fn sentinel_permissions(client: &str) -> String {
    let (_, row) =
        include_str!("../../redlock-protocol/README.md").split_once(&format!("| {client} |")).unwrap();
    inline_code(row).next().unwrap().replace('\\', "")
}

/// Checks that `page` contains the code between each pair of recipe markers in the test file `source`.
/// Differences in whitespace do not count.
pub(crate) fn assert_recipe_is_printed(source: &str, page: &str) {
    let compact = |text: &str| text.split_whitespace().collect::<String>();
    let parts: Vec<&str> = source.split("// The recipe begins here.").skip(1).collect();
    assert!(!parts.is_empty(), "the test file has no recipe");
    for part in parts {
        let (recipe, _) = part.split_once("// The recipe ends here.").unwrap();
        assert!(compact(page).contains(&compact(recipe)), "the page differs from this tested code: {recipe}");
    }
}
