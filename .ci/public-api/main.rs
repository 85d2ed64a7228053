//! Prints the public API of a crate, one item per line. Each argument is the path of a JSON file that rustdoc
//! generated. `.ci/api` compares the output with the listings in this directory.

use std::{env, error::Error};

use public_api::Builder;

fn main() -> Result<(), Box<dyn Error>> {
    for json in env::args().skip(1) {
        // Auto-trait and derived implementations are listed, because a change to a private field can remove
        // `Send` or `Sync` from a public type. Blanket implementations follow from the others.
        let api = Builder::from_rustdoc_json(json).omit_blanket_impls(true).build()?;
        api.items()
            .map(ToString::to_string)
            .filter(|item| is_promise(item))
            .for_each(|item| println!("{item}"));
    }
    Ok(())
}

/// Returns whether programs can rely on `item`. They cannot rely on a missing auto trait, which is printed as
/// `impl !Trait`, or name the compiler's unstable items.
fn is_promise(item: &str) -> bool {
    let left_out = [
        " !core::",
        "::marker::Freeze for ",
        "::marker::UnsafeUnpin for ",
        "::TrivialClone for ",
        "::assert_fields_are_eq(",
    ];
    !left_out.iter().any(|part| item.contains(part))
}
