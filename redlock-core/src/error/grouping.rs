//! Lists the servers' replies in a message, so that each cause and its remedy appear only once.

/// Formats pairs of a server's name and its reply as `a, b: reply; c: other reply`.
///
/// Replies count as the same if they differ only in durations, and by at most 5 s. The message then shows the
/// reply with the longest durations.
pub fn group_replies(replies: impl IntoIterator<Item = (String, String)>) -> String {
    let mut groups: Vec<Vec<(String, String)>> = Vec::new();
    for (name, reply) in replies {
        match groups.iter_mut().find(|group| group.iter().all(|(_, other)| is_same(&reply, other))) {
            Some(group) => group.push((name, reply)),
            None => groups.push(vec![(name, reply)]),
        }
    }
    let describe = |group: &Vec<(String, String)>| {
        let names: Vec<&str> = group.iter().map(|(name, _)| &**name).collect();
        let longest = group.iter().map(|(_, reply)| &**reply).max_by_key(|reply| split(reply).1);
        format!("{}: {}", names.join(", "), longest.unwrap_or_default())
    };
    groups.iter().map(describe).collect::<Vec<_>>().join("; ")
}

fn is_same(reply: &str, other: &str) -> bool {
    let ((words, millis), (other_words, other_millis)) = (split(reply), split(other));
    words == other_words && millis.iter().zip(other_millis).all(|(a, b)| a.abs_diff(b) <= TOLERANCE_MS)
}

/// Separates the durations in `text`, such as `7 s` or `250 ms`, from its other words. Returns the durations
/// in milliseconds.
fn split(text: &str) -> (Vec<&str>, Vec<u64>) {
    let (mut words, mut millis) = (Vec::<&str>::new(), Vec::new());
    for word in text.split(' ') {
        let number = words.last().and_then(|last| last.parse::<u64>().ok());
        match number.filter(|_| word == "s" || word == "ms") {
            Some(number) => {
                words.pop();
                millis.push(number.saturating_mul(if word == "s" { 1_000 } else { 1 }));
            }
            None => words.push(word),
        }
    }
    (words, millis)
}

/// The client's estimates for servers that started together can differ by a few seconds.
const TOLERANCE_MS: u64 = 5_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn grouped(replies: &[&str]) -> String {
        group_replies(('a'..).map(String::from).zip(replies.iter().map(ToString::to_string)))
    }

    #[test]
    fn servers_with_the_same_reply_are_listed_together() {
        assert_eq!(grouped(&["held", "granted", "held"]), "a, c: held; b: granted");
        assert_eq!(grouped(&["os error 110", "os error 111"]), "a: os error 110; b: os error 111");
    }

    #[test]
    fn similar_waits_are_listed_once_with_the_longest() {
        assert_eq!(grouped(&["in 9 s", "in 11 s", "in 40 s", "in 9500 ms"]), "a, b, d: in 11 s; c: in 40 s");
        assert_eq!(grouped(&["in 5 s", "in 9 s", "in 1 s"]), "a, b: in 9 s; c: in 1 s");
    }
}
