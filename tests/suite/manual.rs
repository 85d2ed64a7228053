//! Ties tests to the text of the manual, so that a test fails if a page's instructions go wrong.

/// Returns the contents of the first code block after the section title `heading` in `page`.
#[cfg(target_os = "linux")]
pub(crate) fn code_block<'a>(page: &'a str, heading: &str) -> &'a str {
    let (_, section) = page.split_once(&format!("# {heading}\n")).expect("the page should have the section");
    let block = section.split("```").nth(1).expect("the section should have a code block");
    block.split_once('\n').unwrap().1
}

/// Checks that `page` contains the code between the recipe markers in the test file `source`.
/// Differences in whitespace do not count.
pub(crate) fn assert_recipe_is_printed(source: &str, page: &str) {
    let (_, rest) = source.split_once("// The recipe begins here.").unwrap();
    let (recipe, _) = rest.split_once("// The recipe ends here.").unwrap();
    let [page, recipe] = [page, recipe].map(|text| text.split_whitespace().collect::<String>());
    assert!(page.contains(&recipe), "the recipe on the page differs from the tested code");
}
