//! Keeps the passwords on the command line out of everything that `redlock` prints.
//!
//! A URL can end up in any position of the command line, and many messages quote an argument or a lock name.
//! All output therefore passes through [`hide`], and no message needs a check of its own.

use std::{borrow::Cow, env, sync::LazyLock};

/// Replaces each login and password from the arguments of this process with `***` in `text`.
pub(crate) fn hide(text: &str) -> Cow<'_, str> {
    static SECRETS: LazyLock<Vec<Secret>> =
        LazyLock::new(|| env::args_os().flat_map(|word| secrets_in(&word.to_string_lossy())).collect());
    if SECRETS.is_empty() { text.into() } else { replace(&SECRETS, text).into() }
}

/// Returns whether `word` may contain a password, or the end of a password that was split at a space. A
/// message must not repeat a whole command line with such a word, because [`hide`] recognizes only the
/// passwords that are in one piece.
pub(crate) fn may_be_in(word: &str) -> bool {
    word.contains('@') || !secrets_in(word).is_empty()
}

/// One way in which a message can spell a login or a password.
struct Secret {
    /// The text before the secret, such as `://` or `?pass=`.
    label: String,
    /// The secret, with the escapes of this spelling.
    value: String,
    /// How many bytes of `value` identify it. A message may cut off the rest.
    min_len: usize,
}

/// Returns every spelling of the logins and passwords in the URLs that `word` contains.
fn secrets_in(word: &str) -> Vec<Secret> {
    let mut secrets = Vec::new();
    let parts: Vec<_> = word.split("://").collect();
    for (before, url) in parts.iter().zip(&parts[1..]) {
        let scheme = before.rsplit([' ', ',']).next().unwrap_or_default().to_lowercase();
        let is_redis = scheme.contains("redis") || scheme.contains("valkey");
        for value in login(url, is_redis).into_iter().flat_map(spellings) {
            let min_len = value.find(':').map_or(value.len(), |colon| colon + 1);
            secrets.push(Secret { label: "://".to_owned(), value, min_len });
        }
        let query = url.split_once('?').map_or("", |(_, query)| query);
        for (key, value) in query.split('&').filter_map(|parameter| parameter.split_once('=')) {
            if ["pass", "password"].iter().any(|name| key.to_lowercase().ends_with(name)) {
                secrets.extend(spellings(value).map(|value| Secret {
                    label: format!("{key}="),
                    value,
                    min_len: 1,
                }));
            }
        }
    }
    secrets
}

/// Returns the login in `url`, which is the text after `://`.
///
/// In a Redis URL, the login may be a password alone, or contain a slash that the user forgot to encode.
/// Another URL is probably a lock name, which stays readable unless it clearly has a password.
fn login(url: &str, is_redis: bool) -> Option<&str> {
    let authority = if is_redis && !url.starts_with('/') { url } else { url.split('/').next()? };
    let (login, _) = authority.rsplit_once('@')?;
    (login.contains(':') || (is_redis && !login.is_empty())).then_some(login)
}

/// Returns `secret` as it is, as `{:?}` prints it, and as JSON prints it.
fn spellings(secret: &str) -> [String; 3] {
    let unquoted = |quoted: String| quoted[1..quoted.len() - 1].to_owned();
    [
        secret.to_owned(),
        unquoted(format!("{secret:?}")),
        unquoted(serde_json::Value::from(secret).to_string()),
    ]
}

fn replace(secrets: &[Secret], text: &str) -> String {
    let (mut shown, mut rest) = (String::new(), text);
    while let Some(letter) = rest.chars().next() {
        let matches =
            secrets.iter().filter_map(|secret| Some((secret.len_at_start_of(rest)?, &secret.label)));
        let consumed = if let Some((len, label)) = matches.max() {
            shown.extend([label, "***"]);
            len
        } else {
            shown.push(letter);
            letter.len_utf8()
        };
        rest = &rest[consumed..];
    }
    shown
}

impl Secret {
    /// Returns how many bytes the label and the secret occupy, if `text` starts with them.
    fn len_at_start_of(&self, text: &str) -> Option<usize> {
        let pairs = text.strip_prefix(&self.label)?.chars().zip(self.value.chars());
        let len: usize = pairs.take_while(|(a, b)| a == b).map(|(letter, _)| letter.len_utf8()).sum();
        (len >= self.min_len).then_some(self.label.len() + len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_logins_and_passwords_are_replaced() {
        for (word, shown) in [
            ("--node redis://:pw@a,rediss://u:pw2@b:1", "--node redis://***@a,rediss://***@b:1"),
            ("--node=redis://token@a", "--node=redis://***@a"),
            ("-xredis://:p/w@x@a", "-xredis://***@a"),
            ("unix:///run/redis@1?db=1&pass=pw&a=b", "unix:///run/redis@1?db=1&pass=***&a=b"),
            ("redis-sentinel://a?sentinelPassword=pw", "redis-sentinel://a?sentinelPassword=***"),
            ("postgres://app:pä@db/a@b", "postgres://***@db/a@b"),
            ("redis://a:6379", "redis://a:6379"),
            ("redis://@a?pass=", "redis://@a?pass="),
        ] {
            assert_eq!(replace(&secrets_in(word), word), shown);
        }
    }

    #[test]
    fn host_that_begins_like_a_user_name_stays_readable() {
        assert_eq!(replace(&secrets_in("redis://app:pw@a"), "redis://apple:1"), "redis://apple:1");
    }
}
