//! Generates shell completion scripts and man pages. Both are derived from the clap definitions of the
//! arguments, so they always match `--help`. Hidden subcommands are left out.

use std::io;

use clap::Command;
use clap_complete::Shell;
use clap_mangen::{
    Man,
    roff::{Roff, bold, roman},
};

use crate::command_line::help::{self, Section};

/// Returns the completion script for `shell`.
pub(crate) fn completions(definitions: &Command, shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut without_hidden(definitions), "redlock", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Returns the man page for `subcommand` in roff format, or the main page if `subcommand` is `None`.
pub(crate) fn page(definitions: &Command, subcommand: Option<&str>) -> io::Result<String> {
    let mut definitions = without_hidden(definitions);
    definitions.build();
    let (subject, sections): (_, &[Section]) =
        match subcommand.and_then(|name| definitions.find_subcommand(name)) {
            Some(subcommand) => (subcommand.clone().version(VERSION), sections(subcommand.get_name())),
            None => (definitions, &help::MAIN_PAGE),
        };
    let has_subcommands = subject.has_subcommands();
    let usage = subject.clone().render_usage().to_string();
    let man = Man::new(subject).manual("Redlock").source(format!("redlock {VERSION}"));
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    // Use clap's usage line, because the synopsis from clap_mangen omits the `--` before the command and the
    // `...` after repeatable arguments.
    section("SYNOPSIS", usage.trim_prefix("Usage: ")).to_writer(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if has_subcommands {
        man.render_subcommands_section(&mut page)?;
    }
    for (title, text) in sections {
        section(title, text).to_writer(&mut page)?;
    }
    Ok(String::from_utf8_lossy(&page).into_owned())
}

/// Converts a section of plain help text to roff.
///
/// An indented line with two columns becomes a list item with an explanation, and lines that are indented
/// further continue that explanation. Any other indented line, such as an example, is printed verbatim.
fn section(title: &str, text: &str) -> Roff {
    let mut section = Roff::default();
    section.control("SH", [title]);
    let mut was_indented = false;
    for line in text.lines().filter(|line| *line != "Examples:") {
        let is_indented = line.starts_with("  ");
        if was_indented && !is_indented {
            section.control("PP", []);
        }
        was_indented = is_indented;
        match line.strip_prefix("  ").map(|item| (item, item.split_once("  "))) {
            None => section.text([roman(line)]),
            Some((_, Some(("", more)))) => section.text([roman(more.trim_start())]),
            Some((_, Some((item, explanation)))) => {
                section.control("TP", []).text([bold(item)]).text([roman(explanation.trim_start())])
            }
            Some((item, None)) => {
                section.control("nf", []).text([roman("  "), roman(item)]).control("fi", [])
            }
        };
    }
    section
}

/// Returns the sections that follow the options on the man page for `subcommand`.
fn sections(subcommand: &str) -> &'static [Section] {
    match subcommand {
        "run" => &help::RUN,
        "status" => &help::STATUS,
        _ => &help::COMPLETIONS,
    }
}

/// Returns a copy of the definitions without the hidden subcommands.
fn without_hidden(definitions: &Command) -> Command {
    let shown = definitions.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()).cloned();
    let about = definitions.get_about().cloned().unwrap_or_default();
    Command::new("redlock").version(VERSION).about(about).disable_help_subcommand(true).subcommands(shown)
}

const VERSION: &str = env!("CARGO_PKG_VERSION");
