//! Checks that the modules of each published crate import each other in one direction only, and that the
//! core's rules are pure.
//!
//! The tests read the source files, and take each `crate::` path as an import. A top-level module includes
//! the submodules in its directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

type Imports = BTreeMap<String, BTreeSet<String>>;

#[test]
fn modules_of_each_crate_have_no_import_cycles() {
    for name in ["redlock-core", "redlock-protocol", "redlock-redis-rs", "redlock-fred", "redlock-cli"] {
        let imports = imports_of(name);
        assert!(imports.values().flatten().any(|module| imports.contains_key(module)), "{name}: {imports:?}");
        assert_eq!(circular(imports), [] as [&str; 0], "these modules of {name} import each other");
    }
}

#[test]
fn locking_logic_does_not_import_a_backend() {
    let imports = imports_of("redlock-core");
    assert!(imports["lock"].contains("round") && imports["round"].contains("rules"), "{imports:?}");
    let mut importing = imports.iter().filter(|(module, of)| *module != "memory" && of.contains("memory"));
    assert_eq!(importing.next(), None, "this module imports `memory`");
}

#[test]
fn rules_have_no_async_code_mutex_clock_or_io() {
    let allowed = ["backend", "formatting", "rules", "validation_error"].map(ToOwned::to_owned).into();
    let imports = &imports_of("redlock-core")["rules"];
    assert!(imports.is_subset(&allowed), "{imports:?}");
    let forbidden = [
        "async ",
        "Future",
        "Mutex",
        "RwLock",
        "LazyLock",
        "OnceLock",
        "::now",
        "elapsed(",
        "Fn() -> Instant",
        "FnOnce() -> Instant",
        "LockBackend",
        "fs::",
        "io::",
        "net::",
        "env::",
        "thread::",
    ];
    let files = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../redlock-core/src/rules"));
    for file in files
        .iter()
        .filter(|file| !file.to_str().unwrap().rsplit("/rules/").next().unwrap().contains("tests"))
    {
        let text = fs::read_to_string(file).unwrap();
        let code = text.lines().take_while(|line| *line != "mod tests {");
        for line in code.map(|line| line.split("//").next().unwrap_or_default()) {
            assert!(!forbidden.iter().any(|word| line.contains(word)), "{}: {line}", file.display());
        }
    }
}

#[test]
fn import_cycle_is_detected() {
    let text = "use crate::{\n    a::{A, B},\n    b::C,\n};\nfn f() {\n    crate::c::d();\n}\n// use crate::e::E;\n#[cfg(test)]\nmod tests {\n    use crate::f::F;\n}\n";
    assert_eq!(imported(text), ["a", "b", "c"].map(ToOwned::to_owned).into());
    let imports = [("a", "b"), ("b", "c"), ("c", "b"), ("d", "c")];
    let imports = imports.map(|(from, to)| (from.to_owned(), [to.to_owned()].into()));
    assert_eq!(circular(imports.into()), ["b", "c"]);
}

/// Returns the modules that each top-level module of a crate imports.
fn imports_of(name: &str) -> Imports {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name).join("src");
    let mut imports = Imports::new();
    for file in sources(&src) {
        let module = module(file.strip_prefix(&src).unwrap());
        // The conformance suite uses the public API, like a separate crate.
        if module != "lib" && module != "conformance" {
            imports.entry(module).or_default().extend(imported(&fs::read_to_string(&file).unwrap()));
        }
    }
    imports
}

/// Returns the modules that are part of a cycle, or that lie between two cycles.
fn circular(mut imports: Imports) -> Vec<String> {
    // A module is on no cycle if no remaining module imports it, or if it imports none of them.
    loop {
        let left: BTreeSet<String> = imports.keys().cloned().collect();
        let used: BTreeSet<String> = imports.values().flatten().cloned().collect();
        imports.retain(|module, of| {
            used.contains(module) && of.iter().any(|to| to != module && left.contains(to))
        });
        if imports.len() == left.len() {
            return left.into_iter().collect();
        }
        let left: BTreeSet<String> = imports.keys().cloned().collect();
        imports.values_mut().for_each(|of| of.retain(|to| left.contains(to)));
    }
}

/// Returns the modules that a file names after `crate::`, outside its tests and comments.
fn imported(text: &str) -> BTreeSet<String> {
    let code: Vec<&str> = text
        .lines()
        .take_while(|line| *line != "mod tests {")
        .map(|line| line.split("//").next().unwrap_or_default())
        .collect();
    let mut found = BTreeSet::new();
    for rest in code.join("\n").split("crate::").skip(1) {
        match rest.strip_prefix('{') {
            None => found.extend(first_name(rest)),
            Some(list) => {
                let mut depth = 0;
                let mut start = 0;
                for (at, letter) in list.char_indices() {
                    match letter {
                        '{' => depth += 1,
                        '}' if depth == 0 => {
                            found.extend(first_name(&list[start..at]));
                            break;
                        }
                        '}' => depth -= 1,
                        ',' if depth == 0 => {
                            found.extend(first_name(&list[start..at]));
                            start = at + 1;
                        }
                        _ => {}
                    }
                }
            }
        }
    }
    found
}

/// Returns the first segment of a path, unless that segment is the name of a type.
fn first_name(path: &str) -> Option<String> {
    let name = path.trim_start().split(|letter: char| !letter.is_alphanumeric() && letter != '_').next()?;
    name.starts_with(|letter: char| letter.is_ascii_lowercase()).then(|| name.to_owned())
}

fn module(path: &Path) -> String {
    let first = path.iter().next().unwrap().to_str().unwrap();
    first.trim_suffix(".rs").to_owned()
}

fn sources(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found
}
