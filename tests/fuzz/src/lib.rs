//! The fuzz targets, which check how the redlock crates handle input from outside, such as server replies,
//! command lines and serialized locks. Each exported function accepts arbitrary bytes, and panics if the code
//! under test violates a property. The binaries in `fuzz_targets` pass these functions to libFuzzer, and the
//! unit tests replay the stored corpus through them.

#[cfg(not(fuzzing))]
compile_error!("run cargo in tests/fuzz: its .cargo/config.toml sets `--cfg fuzzing`");

mod command;
mod dialect;
mod info;
mod names;
mod notes;
mod oracle;
mod parts;
mod replies;
mod watching;

pub use self::{
    command::check as command, dialect::check as dialect, info::check as info, names::check as names,
    notes::check as notes, parts::check as parts, replies::check as replies, watching::check as watching,
};

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    /// Runs `check` on every file in the corpus of `target`, without a fuzzer. The corpus contains the
    /// fuzzer's starting inputs and the failing inputs that it has found.
    fn replay_corpus(target: &str, check: fn(&[u8])) {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
        let mut seeds = 0;
        for entry in fs::read_dir(&corpus).expect("the corpus directory is readable") {
            let path = entry.expect("the corpus file is readable").path();
            println!("{}", path.display());
            check(&fs::read(&path).expect("the corpus file is readable"));
            seeds += 1;
        }
        assert!(seeds > 3, "the corpus of {target} has only {seeds} files");
    }

    #[test]
    fn serialized_locks_corpus_passes_all_checks() {
        replay_corpus("parts", super::parts);
    }

    #[test]
    fn lock_requests_corpus_passes_all_checks() {
        replay_corpus("names", super::names);
    }

    #[test]
    fn command_line_corpus_passes_all_checks() {
        replay_corpus("command", super::command);
    }

    #[test]
    fn server_replies_corpus_passes_all_checks() {
        replay_corpus("replies", super::replies);
    }

    #[test]
    fn key_watching_corpus_passes_all_checks() {
        replay_corpus("watching", super::watching);
    }

    #[test]
    fn info_reply_corpus_passes_all_checks() {
        replay_corpus("info", super::info);
    }

    #[test]
    fn native_command_fallback_corpus_passes_all_checks() {
        replay_corpus("dialect", super::dialect);
    }

    #[test]
    fn lock_notes_corpus_passes_all_checks() {
        replay_corpus("notes", super::notes);
    }
}
