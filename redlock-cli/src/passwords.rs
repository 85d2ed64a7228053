//! Keeps the passwords on the command line out of everything that `redlock` prints.
//!
//! A URL can end up in any position of the command line, and many messages quote an argument or a lock name.
//! Every message and report therefore passes through [`hide`], and none needs a check of its own.

use std::{borrow::Cow, env, sync::LazyLock};

use serde_json::Value;

use crate::address::host_and_port;

/// Replaces each login and password from the arguments of this process with `***` in `text`.
pub(crate) fn hide(text: &str) -> Cow<'_, str> {
    static SECRETS: LazyLock<Vec<Secret>> =
        LazyLock::new(|| env::args_os().flat_map(|word| secrets_in(&word.to_string_lossy())).collect());
    if SECRETS.is_empty() { text.into() } else { replace(&SECRETS, text).into() }
}

/// Replaces the logins and passwords in a note. A note is prose, so a URL in it ends at the next space.
pub(crate) fn hide_in_note(note: &str) -> String {
    replace(&note.split_whitespace().flat_map(secrets_in).collect::<Vec<_>>(), note)
}

/// Applies [`hide`] to each string in `json`. Applying it to the serialized text could break the syntax.
pub(crate) fn hide_in_json(json: &mut Value) {
    match json {
        Value::String(text) => *text = hide(text).into_owned(),
        Value::Array(values) => values.iter_mut().for_each(hide_in_json),
        Value::Object(fields) => fields.values_mut().for_each(hide_in_json),
        _ => {}
    }
}

/// Returns whether `word` may contain a password, or the end of a password that was split at a space. A
/// message must not repeat a whole command line with such a word, because [`hide`] recognizes only the
/// passwords that are in one piece.
pub(crate) fn may_be_in(word: &str) -> bool {
    let is_secret = |name: &str| {
        let name = name.trim_end_matches(['[', ']']);
        ["pass", "password", "passwd", "pwd", "auth", "secret", "token"].iter().any(|it| name.ends_with(it))
    };
    // The text before each `=` ends with the name of a parameter.
    let has_parameter = word.to_lowercase().rsplit('=').skip(1).any(is_secret);
    word.contains('@') || has_parameter || !secrets_in(word).is_empty()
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
    }
    for (start, _) in word.match_indices(['?', '&', ';', ',']) {
        let Some((key, rest)) = word[start..].split_once('=') else { continue };
        // Lock names and notes have commas too, so only the clearest name counts after a comma.
        let is_password = key.strip_prefix(',').map_or_else(
            || is_password_parameter(&key[1..]),
            |name| name.to_lowercase().ends_with("password"),
        );
        if is_password {
            let values = spellings(rest.split('&').next().unwrap_or_default());
            secrets.extend(values.map(|value| Secret { label: format!("{key}="), value, min_len: 1 }));
        }
    }
    secrets
}

/// Returns the login in `url`, which is the text after `://`.
///
/// A password may contain a slash that the user forgot to encode, and the login of a Redis URL may be a
/// password alone. Another URL is probably a lock name, which stays readable unless it clearly has a
/// password.
fn login(url: &str, is_redis: bool) -> Option<&str> {
    let authority = url.split('/').next().filter(|authority| !authority.is_empty())?;
    let has_invalid_port = !authority.contains('@') && host_and_port(authority).0.contains(':');
    let (login, _) = if is_redis || has_invalid_port { url } else { authority }.rsplit_once('@')?;
    (login.contains(':') || (is_redis && !login.is_empty())).then_some(login)
}

/// Returns `secret` as it is, and as `{:?}` prints it.
fn spellings(secret: &str) -> [String; 2] {
    let quoted = format!("{secret:?}");
    [secret.to_owned(), quoted[1..quoted.len() - 1].to_owned()]
}

fn replace(secrets: &[Secret], text: &str) -> String {
    let (mut shown, mut rest) = (String::new(), text);
    // Every label starts with one of these characters.
    while let Some(start) = rest.find([':', '?', '&', ';', ',']) {
        let (before, candidate) = rest.split_at(start);
        let matches =
            secrets.iter().filter_map(|secret| Some((secret.len_at_start_of(candidate)?, &secret.label)));
        if let Some((len, label)) = matches.max() {
            shown.extend([before, label, "***"]);
            rest = &candidate[len..];
        } else {
            shown.push_str(&rest[..=start]);
            rest = &candidate[1..];
        }
    }
    shown + rest
}

impl Secret {
    /// Returns how many bytes the label and the secret occupy, if `text` starts with them.
    fn len_at_start_of(&self, text: &str) -> Option<usize> {
        let pairs = text.strip_prefix(&self.label)?.chars().zip(self.value.chars());
        let len: usize = pairs.take_while(|(a, b)| a == b).map(|(letter, _)| letter.len_utf8()).sum();
        (len >= self.min_len).then_some(self.label.len() + len)
    }
}

/// Returns whether `name` is a query parameter for a password, such as `dbpass` or `sentinelPassword`.
fn is_password_parameter(name: &str) -> bool {
    let name = name.to_lowercase();
    match name.rsplit(['_', '-', '.', '&', '?']).next().unwrap_or_default() {
        "bypass" | "compass" => false,
        "auth" | "pwd" | "passwd" => true,
        word => word.ends_with("password") || word.ends_with("pass"),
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
            ("postgres://app:p/w@db/a", "postgres://***@db/a"),
            ("compass=north https://a?pass=nope", "compass=north https://a?pass=***"),
            ("unix:/a?db_pass=pw&keyPassword=pw&bypass=1", "unix:/a?db_pass=***&keyPassword=***&bypass=1"),
            ("https://a?dbpass=pw&adminPass=pw&compass=n", "https://a?dbpass=***&adminPass=***&compass=n"),
            ("https://a?cache_bypass=1&x&Bypass=1", "https://a?cache_bypass=1&x&Bypass=1"),
            ("https://a?standbypass=pw&telecomPass=pw", "https://a?standbypass=***&telecomPass=***"),
            ("a:6379,password=pw", "a:6379,password=***"),
            ("job,auth=ldap,pass=2", "job,auth=ldap,pass=2"),
            ("tcp://a?auth=pw&oauth=1", "tcp://a?auth=***&oauth=1"),
            ("redis://a:6379", "redis://a:6379"),
            ("redis://@a?pass=", "redis://@a?pass="),
            (
                "redis-sentinel://a?node=b;sentinelPassword=pw",
                "redis-sentinel://a?node=b;sentinelPassword=***",
            ),
        ] {
            assert_eq!(replace(&secrets_in(word), word), shown);
        }
    }

    #[test]
    fn option_that_only_begins_like_a_password_parameter_may_be_repeated() {
        assert!(!may_be_in("--author=bob") && may_be_in("a,Auth=pw"));
    }

    #[test]
    fn host_that_begins_like_a_user_name_stays_readable() {
        assert_eq!(replace(&secrets_in("redis://app:pw@a"), "redis://apple:1"), "redis://apple:1");
    }
}
