//! Prints the public API of a crate, one item per line. Each argument is the path of a JSON file that rustdoc
//! generated. `.ci/api` compares the output with the listings in this directory.

use std::{env, error::Error};

use public_api::Builder;

fn main() -> Result<(), Box<dyn Error>> {
    for json in env::args().skip(1) {
        // List only the trait implementations that are written by hand. Blanket, auto-trait and derived
        // implementations are left out.
        let api = Builder::from_rustdoc_json(json)
            .omit_blanket_impls(true)
            .omit_auto_trait_impls(true)
            .omit_auto_derived_impls(true)
            .build()?;
        api.items().for_each(|item| println!("{item}"));
    }
    Ok(())
}
