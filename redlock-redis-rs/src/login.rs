//! Opens a connection to a single server, authenticates, and selects the database.
//!
//! For lock requests, this module sends the handshake commands itself, because the handshake in redis-rs has
//! three problems. It drops the text of most server errors, it reports every failed login as a wrong
//! password, and it sends `CLIENT SETINFO`, which makes some proxies close the connection.

use futures_util::future::join_all;
use redis::{
    AsyncConnectionConfig, Client, Cmd, ConnectionInfo, ErrorKind, ProtocolVersion, RedisConnectionInfo,
    RedisError, RedisResult, Value, aio::MultiplexedConnection, cmd,
};
use redlock_protocol::refuses_certificate;

use crate::{
    error::{explains_closed_connection, is_server_unusable, mark_as_setup_error},
    lookup::ThreadResolver,
    socket::with_lock_options,
};

/// Connects to the client's server and logs in. Returns the connection once the server has sent a reply.
pub(crate) async fn connect(
    client: &Client,
    config: &AsyncConnectionConfig,
) -> RedisResult<MultiplexedConnection> {
    let info = client.get_connection_info();
    require_password(info.redis_settings())?;
    let connection = open_unauthenticated(info, ProtocolVersion::RESP2, config).await?;
    match handshake(&connection, info.redis_settings()).await {
        Ok(()) => Ok(connection),
        Err(error) if error.is_io_error() => {
            Err(diagnose_closed_connection(info, config).await.unwrap_or(error))
        }
        Err(error) => Err(mark_as_setup_error(error)),
    }
}

/// Returns an error if the settings have a user name other than `default` but no password.
///
/// No credentials are sent without a password. The connection would silently run as the `default` user, which
/// may have more permissions than the named user.
fn require_password(settings: &RedisConnectionInfo) -> RedisResult<()> {
    match settings.username() {
        Some(user) if user != "default" && settings.password().is_none() => {
            Err((ErrorKind::InvalidClientConfig, "cannot log in as a named user without a password").into())
        }
        _ => Ok(()),
    }
}

/// Opens a RESP3 connection for release notifications. This connection uses redis-rs's own handshake, because
/// redis-rs delivers push messages only on connections that it has set up itself.
pub(crate) async fn connect_to_watch(
    client: &Client,
    config: &AsyncConnectionConfig,
) -> RedisResult<MultiplexedConnection> {
    let info = client.get_connection_info().clone();
    require_password(info.redis_settings())?;
    let settings = info.redis_settings().clone().set_skip_set_lib_name().set_protocol(ProtocolVersion::RESP3);
    let options = with_lock_options(info.tcp_settings());
    let client = Client::open(info.set_redis_settings(settings).set_tcp_settings(options))?;
    client.get_multiplexed_async_connection_with_config(config).await
}

/// Opens a connection without sending credentials or selecting a database.
async fn open_unauthenticated(
    info: &ConnectionInfo,
    protocol: ProtocolVersion,
    config: &AsyncConnectionConfig,
) -> RedisResult<MultiplexedConnection> {
    let no_login = RedisConnectionInfo::default().set_skip_set_lib_name().set_protocol(protocol);
    let options = with_lock_options(info.tcp_settings());
    let client = Client::open(info.clone().set_redis_settings(no_login).set_tcp_settings(options))?;
    client.get_multiplexed_async_connection_with_config(config).await
}

/// Tries to find out why the server closed a connection without replying, by connecting a second time.
///
/// A multiplexed connection discards anything that arrives before its first command. That includes the error
/// from a server that refuses all clients, and the TLS alert from a server that rejects the client's
/// certificate. With RESP3, redis-rs sends `HELLO` while connecting and reports such an error as the reply,
/// so the second connection uses RESP3.
async fn diagnose_closed_connection(
    info: &ConnectionInfo,
    config: &AsyncConnectionConfig,
) -> Option<RedisError> {
    let error = open_unauthenticated(info, ProtocolVersion::RESP3, config).await.err()?;
    // Report only a rejected certificate or a server that refuses the connection. Any other error may be
    // caused by the `HELLO` itself. It is sent without credentials, and old servers do not support it.
    let explains_closure = refuses_certificate(&error.to_string()) || explains_closed_connection(&error);
    explains_closure.then(|| mark_as_setup_error(error))
}

/// Sends the login commands and checks their replies. If no login is needed, sends `PING` instead to confirm
/// that the server responds.
async fn handshake(connection: &MultiplexedConnection, settings: &RedisConnectionInfo) -> RedisResult<()> {
    let commands = login_commands(settings, settings.username());
    if commands.is_empty() {
        let reply = connection.clone().send_packed_command(&cmd("PING")).await;
        // Most error replies still prove that the server responds, so accept them. Fail only if the
        // connection broke, if the server will not serve this connection, or if it requires a password.
        return match reply.and_then(Value::extract_error) {
            Err(error)
                if error.is_io_error() || is_server_unusable(&error) || error.code() == Some("NOAUTH") =>
            {
                Err(error)
            }
            _ => Ok(()),
        };
    }
    match send_all(connection, &commands).await {
        // Before version 6, Redis has no user names and rejects `AUTH user password`. Retry with only the
        // password.
        Err(error) if error.to_string().contains("wrong number of arguments for 'auth'") => {
            send_all(connection, &login_commands(settings, None)).await
        }
        result => result,
    }
}

/// Returns the commands that authenticate as `user`, and select the protocol and the database. The list is
/// empty if the settings need none of those steps.
fn login_commands(settings: &RedisConnectionInfo, user: Option<&str>) -> Vec<Cmd> {
    let mut commands = Vec::new();
    let password = settings.password();
    if settings.protocol() == ProtocolVersion::RESP3 {
        let mut hello = cmd("HELLO");
        hello.arg(3);
        if let Some(password) = password {
            hello.arg("AUTH").arg(user.unwrap_or("default")).arg(password);
        }
        commands.push(hello);
    } else if let Some(password) = password {
        let mut auth = cmd("AUTH");
        auth.arg(user).arg(password);
        commands.push(auth);
    }
    if settings.db() != 0 {
        let mut select = cmd("SELECT");
        select.arg(settings.db());
        commands.push(select);
    }
    commands
}

/// Sends all `commands` in one round trip, and returns the first error, if any.
///
/// The commands are sent separately rather than as a redis-rs pipeline, so that the first error reply is
/// reported even if the server closes the connection right after sending it.
async fn send_all(connection: &MultiplexedConnection, commands: &[Cmd]) -> RedisResult<()> {
    let replies = commands.iter().map(|command| {
        let mut connection = connection.clone();
        async move { connection.send_packed_command(command).await?.extract_error() }
    });
    let replies: RedisResult<Vec<Value>> = join_all(replies).await.into_iter().collect();
    replies.map(drop)
}

/// Returns the redis-rs settings for a connection to a single server.
pub(crate) fn config() -> AsyncConnectionConfig {
    // Disable redis-rs's timeouts, because the node limits the time for connecting and for each request.
    AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(PIPELINE_BUFFER_SIZE)
        .set_dns_resolver(ThreadResolver)
}

/// The number of commands that redis-rs can queue for a connection. The queue is large because a full queue
/// loses the order: a later command can overtake a command that is waiting for space.
const PIPELINE_BUFFER_SIZE: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use redis::IntoConnectionInfo;

    use super::*;

    /// Returns the login commands for `url`, each as a line of words separated by spaces.
    fn commands(url: &str, user: Option<&str>) -> Vec<String> {
        let info = url.into_connection_info().expect("the URL should be valid");
        let words = |command: &Cmd| {
            let packed =
                String::from_utf8(command.get_packed_command()).expect("the command should be UTF-8");
            packed.split("\r\n").skip(2).step_by(2).collect::<Vec<_>>().join(" ")
        };
        login_commands(info.redis_settings(), user).iter().map(words).collect()
    }

    #[test]
    fn login_sends_only_the_commands_that_the_settings_require() {
        for (url, user, expected) in [
            ("redis://a", None, &[][..]),
            ("redis://:secret@a", None, &["AUTH secret"]),
            ("redis://me:secret@a/3", Some("me"), &["AUTH me secret", "SELECT 3"]),
            ("redis://a/3?protocol=resp3", None, &["HELLO 3", "SELECT 3"]),
            ("redis://:secret@a?protocol=resp3", None, &["HELLO 3 AUTH default secret"]),
            ("redis://me:secret@a?protocol=resp3", Some("me"), &["HELLO 3 AUTH me secret"]),
        ] {
            assert_eq!(commands(url, user), expected, "{url}");
        }
    }
}
