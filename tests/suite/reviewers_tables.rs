//! Checks the tables of "Reviewing mutual exclusion" in `docs/architecture.md` against the code.

use std::{fs, path::Path};

/// A small change to the code need not change the tables, so a count may be off by a tenth.
#[test]
fn every_file_and_function_exists_and_has_about_the_stated_length() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let page = fs::read_to_string(root.join("docs/architecture.md")).unwrap();
    let section = page.split("\n## ").find(|it| it.starts_with("Reviewing mutual exclusion")).unwrap();
    let rows: Vec<Vec<_>> =
        section.lines().filter(|row| row.starts_with("| `")).map(|row| row.split(" | ").collect()).collect();
    assert!(rows.len() > 10, "{section}");
    let mut outdated = Vec::new();
    for row in rows {
        let read = |file| fs::read_to_string(root.join("redlock-core/src").join(file)).expect(file);
        let files: Vec<_> = quoted(row[0]).map(read).collect();
        let code: Vec<_> = files.iter().flat_map(|text| code_of(text)).collect();
        let (stated, counted): (usize, usize) = match row[..] {
            [_, stated, _] => (stated.parse().unwrap(), code.len()),
            [_, names, stated, _] => {
                (stated.parse().unwrap(), quoted(names).map(|it| length_of(it, &code)).sum())
            }
            _ => panic!("{row:?}"),
        };
        if stated.abs_diff(counted) * 10 > counted {
            outdated.push((row[0], counted));
        }
    }
    assert_eq!(outdated, [], "the rows for these files need these counts");
}

fn quoted(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Returns the lines of a file, without its comments, blank lines and tests.
fn code_of(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().take_while(|line| *line != "#[cfg(test)]");
    lines.filter(|line| !line.is_empty() && !line.trim_start().starts_with("//"))
}

/// Returns the total length of the functions that have this `path`, such as `poll` or `Lock::new`.
fn length_of(path: &str, code: &[&str]) -> usize {
    let (owner, name) = path.split_once("::").unwrap_or(("", path));
    let (mut is_in_owner, mut length) = (owner.is_empty(), 0);
    for (number, line) in code.iter().enumerate() {
        if line.starts_with("impl") {
            is_in_owner = owner.is_empty() || line.split([' ', '<']).any(|word| word == owner);
        } else if is_in_owner && ['(', '<'].iter().any(|next| line.contains(&format!("fn {name}{next}"))) {
            let end = format!("{}}}", &line[..line.len() - line.trim_start().len()]);
            length += 1 + code[number..].iter().position(|line| *line == end).unwrap();
        }
    }
    assert!(length > 0, "the function `{path}` does not exist");
    length
}
