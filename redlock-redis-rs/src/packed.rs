//! Converts the core's commands into redis-rs commands, and reuses their buffers.
//!
//! Each thread keeps a pool of cleared commands, so that a request usually allocates nothing for its command.
//! Without the pool, a lock and its unlock take 6% more instructions, as `tests/instructions` counts them.

use std::cell::RefCell;

use redis::{Cmd, RedisWrite as _};
use redlock_core::redis::{Argument, Command};

pub(crate) struct Packed {
    /// In a box, as several futures have room for it.
    pub(crate) command: Box<Cmd>,
    /// Whether it needs no more memory than most.
    is_usual: bool,
}

impl Packed {
    pub(crate) fn new(given: &Command<'_>) -> Self {
        // At the end of a thread, there are no spare ones any more.
        let spare = SPARE.try_with(|spare| spare.borrow_mut().pop()).ok().flatten();
        let mut command = spare.unwrap_or_else(|| Box::new(Cmd::with_capacity(8, USUAL_TEXT)));
        let mut text = 0;
        command.arg(given.name());
        given.for_each_argument(|argument| match argument {
            Argument::Text(word) => {
                text += word.len();
                command.arg(word);
            }
            Argument::Side(key) => command.write_arg_fmt(key),
            Argument::Number(number) => {
                command.arg(number);
            }
        });
        Self { command, is_usual: text <= USUAL_TEXT }
    }

    /// Leaves its memory to a later command of this thread.
    pub(crate) fn recycle(mut self) {
        self.command.clear();
        let _ = SPARE.try_with(|spare| {
            let mut spare = spare.borrow_mut();
            if self.is_usual && spare.len() < MAX_SPARE {
                spare.push(self.command);
            }
        });
    }
}

thread_local! {
    #[allow(clippy::vec_box, reason = "the boxes are used again, too")]
    static SPARE: RefCell<Vec<Box<Cmd>>> = const { RefCell::new(Vec::new()) };
}

/// The bytes of a hash, a token and a name.
const USUAL_TEXT: usize = 200;
/// About 100 kB for each thread.
const MAX_SPARE: usize = 256;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redlock_core::{Release, Resources};

    use super::*;

    fn release(name: &str) -> Packed {
        let (name, token) = (Resources::from(name), "0".repeat(40).parse().unwrap());
        Packed::new(&Command::release(&Release::new(&name, &token, Duration::MAX)))
    }

    #[test]
    fn a_thread_keeps_few_commands_and_no_large_one_and_nothing_of_them_is_sent_again() {
        let (spare, first) = (|| SPARE.with_borrow(Vec::len), release("a").command.get_packed_command());
        release(&"x".repeat(USUAL_TEXT)).recycle();
        assert_eq!(spare(), 0);
        let many: Vec<_> = (0..2 * MAX_SPARE).map(|_| release("b")).collect();
        many.into_iter().for_each(Packed::recycle);
        assert_eq!(spare(), MAX_SPARE);
        assert_eq!(release("a").command.get_packed_command(), first);
        assert_eq!(spare(), MAX_SPARE - 1);
    }
}
