//! Parses the command line, explains its mistakes, and generates the help, completions and man pages from it.

pub(crate) mod arguments;
mod duration;
pub(crate) mod generate;
mod help;
mod stray_words;
pub(crate) mod usage;
