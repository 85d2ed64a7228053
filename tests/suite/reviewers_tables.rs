//! Checks the tables of "Reviewing mutual exclusion" in `docs/architecture.md` against the code.

use std::{fs, path::Path};

#[test]
fn every_listed_file_and_function_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let page = fs::read_to_string(root.join("docs/architecture.md")).unwrap();
    let section = page.split("\n## ").find(|it| it.starts_with("Reviewing mutual exclusion")).unwrap();
    let rows: Vec<Vec<_>> =
        section.lines().filter(|row| row.starts_with("| `")).map(|row| row.split(" | ").collect()).collect();
    assert!(rows.len() > 10, "{section}");
    for row in rows {
        let read = |file| fs::read_to_string(root.join("redlock-core/src").join(file)).expect(file);
        let files: Vec<_> = quoted(row[0]).map(read).collect();
        if let [_, names, _] = row[..] {
            for path in quoted(names) {
                assert!(files.iter().any(|text| defines(text, path)), "the function `{path}` does not exist");
            }
        }
    }
}

fn quoted(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Returns whether `text` defines the function that has this `path`, such as `poll` or `Lock::new`.
fn defines(text: &str, path: &str) -> bool {
    let (owner, name) = path.split_once("::").unwrap_or(("", path));
    let mut is_in_owner = owner.is_empty();
    text.lines().take_while(|line| *line != "#[cfg(test)]").any(|line| {
        if line.starts_with("impl") {
            is_in_owner = owner.is_empty() || line.split([' ', '<']).any(|word| word == owner);
        }
        is_in_owner && ['(', '<'].iter().any(|next| line.contains(&format!("fn {name}{next}")))
    })
}
