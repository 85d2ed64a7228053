//! Encodes commands and decodes replies in RESP, the Redis protocol.
//!
//! Only the parts of RESP2 and RESP3 that [`TcpConnection`](super::tcp::TcpConnection) needs are supported. A
//! reply of any other type is an error.

use std::io;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

use crate::redis::{Argument, Command, Value};

/// Encodes a lock command for sending to the server.
pub(super) fn pack_command(command: &Command<'_>) -> Vec<u8> {
    let arguments = command.arguments().map(|argument| match argument {
        Argument::Text(text) => text.to_owned(),
        Argument::Side(key) => key.to_string(),
        Argument::Number(number) => number.to_string(),
    });
    pack(&[command.name().to_owned()].into_iter().chain(arguments).collect::<Vec<_>>())
}

/// Encodes a command's name and arguments as a RESP array of bulk strings.
pub(super) fn pack(words: &[impl AsRef<str>]) -> Vec<u8> {
    let words = words.iter().map(AsRef::as_ref);
    let texts: String = words.clone().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    format!("*{}\r\n{texts}", words.len()).into_bytes()
}

/// Reads one RESP value. Fails if the value is malformed, has an unsupported type, or contains more than
/// `depth` levels of arrays.
pub(super) fn read<R>(from: &mut R, depth: usize) -> BoxFuture<'_, io::Result<Value>>
where
    R: AsyncBufRead + Unpin + Send,
{
    Box::pin(async move {
        let mut line = Vec::new();
        from.read_until(b'\n', &mut line).await?;
        let (kind, line) =
            line.strip_suffix(b"\r\n").and_then(<[u8]>::split_first).ok_or_else(invalid_data)?;
        let number = || str::from_utf8(line).ok().and_then(|line| line.parse().ok()).ok_or_else(invalid_data);
        Ok(match kind {
            b'+' => Value::Other,
            b'-' => Value::Error(String::from_utf8_lossy(line).into_owned()),
            b':' => Value::Number(number()?),
            b'$' | b'*' if line == b"-1" => Value::Nil,
            b'_' => Value::Nil,
            b'$' => {
                let length = u64::try_from(number()?).map_err(|_| invalid_data())?;
                let mut text = Vec::new();
                from.take(length).read_to_end(&mut text).await?;
                let mut end = [0; 2];
                from.read_exact(&mut end).await?;
                if end != *b"\r\n" {
                    return Err(invalid_data());
                }
                Value::Text(text)
            }
            // Read push messages (`>`) and maps (`%`) as arrays. A map becomes a flat list of keys and
            // values, which is enough because no caller looks inside a map.
            b'*' | b'>' | b'%' if depth > 0 => {
                let (count, mut values) = (number()?, Vec::new());
                for _ in 0..if *kind == b'%' { count.saturating_mul(2) } else { count } {
                    values.push(read(from, depth - 1).await?);
                }
                Value::Array(values)
            }
            _ => return Err(invalid_data()),
        })
    })
}

fn invalid_data() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn value(bytes: &str) -> Option<Value> {
        read(&mut bytes.as_bytes(), 2).await.ok()
    }

    #[tokio::test]
    async fn valid_replies_are_parsed_and_malformed_or_truncated_replies_fail() {
        let text = |text: &str| Value::Text(text.into());
        for (bytes, expected) in [
            (":-12\r\n", Value::Number(-12)),
            ("$-1\r\n", Value::Nil),
            ("_\r\n", Value::Nil),
            ("$4\r\na\r\nb\r\n", text("a\r\nb")),
            ("-ERR a b\r\n", Value::Error("ERR a b".into())),
            (
                "*2\r\n$1\r\na\r\n*1\r\n:1\r\n",
                Value::Array(vec![text("a"), Value::Array(vec![Value::Number(1)])]),
            ),
            ("%1\r\n+a\r\n:1\r\n", Value::Array(vec![Value::Other, Value::Number(1)])),
            ("+OK\r\n", Value::Other),
        ] {
            assert_eq!(value(bytes).await, Some(expected), "{bytes:?}");
            for end in 0..bytes.len() {
                assert_eq!(value(&bytes[..end]).await, None, "{bytes:?} up to {end}");
            }
        }
        for bytes in [
            "HTTP/1.1 400\r\n",
            "\r\n",
            "$a\r\n",
            "$-2\r\n",
            "$1\r\nabc\r\n",
            ":1a\r\n",
            "*1\r\n*1\r\n*0\r\n",
        ] {
            assert_eq!(value(bytes).await, None, "{bytes:?}");
        }
    }

    #[test]
    fn command_is_encoded_as_an_array_of_bulk_strings() {
        assert_eq!(pack(&["SELECT", "12"]), b"*2\r\n$6\r\nSELECT\r\n$2\r\n12\r\n");
    }
}
