//! Starts and controls real `redis-server` processes for tests.
//!
//! Each server gets its own port and temporary directory, so tests can run in parallel. A test can pause,
//! kill or restart a server, and inspect it with blocking commands that bypass the library. Dropping a
//! `Server` kills its process. Set the `REDIS_SERVER` environment variable to use a different server binary.
#![allow(
    clippy::missing_errors_doc,
    clippy::missing_panics_doc,
    clippy::must_use_candidate,
    reason = "test helpers report failures by panicking"
)]

use std::{
    env, fmt, fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use redis::{
    AsyncConnectionConfig, Client, Cmd, Connection, FromRedisValue, RedisResult, aio::MultiplexedConnection,
};
use redlock_redis_rs::{RedisBackend, Redlock, RedlockBuilder, TokioRuntime};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use self::process::Process;
pub use self::{monitor::Monitor, port::ReservedPort};
use crate::harness::netns::Namespace;

mod monitor;
mod port;
mod process;

/// A Redis server that a test controls. It keeps its port and its files while its process is killed.
pub struct Server {
    port: ReservedPort,
    /// The loopback address at which the server listens, unless it runs in a network namespace.
    loopback: &'static str,
    /// The network namespace that the server runs in, or `None` for the host's network.
    namespace: Option<Arc<Namespace>>,
    /// The contents of the configuration file, if the server has one.
    config: Option<String>,
    options: Vec<String>,
    folder: TempDir,
    process: Option<Process>,
    /// The user that `Server::connection` authenticates as, if the server requires a password.
    user: &'static str,
    /// The password that `Server::connection` authenticates with, if the server requires one.
    password: Option<String>,
}

impl Server {
    /// Starts an empty server that keeps nothing on disk.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts a server that writes every change to its append-only file before it replies.
    pub fn start_durable() -> Self {
        Self::start_with(&["--appendonly", "yes", "--appendfsync", "always"])
    }

    /// Starts a server that requires a password.
    pub fn start_with_password(password: &str) -> Self {
        Self::start_with_password_and(password, &[])
    }

    /// Starts a server that requires a password, with extra command-line `options`.
    pub fn start_with_password_and(password: &str, options: &[&str]) -> Self {
        let mut server = Self::prepare(&[&["--requirepass", password], options].concat());
        server.password = Some(password.to_owned());
        server.spawn();
        server.wait_until_ready();
        server
    }

    /// Starts a server with extra command-line `options`.
    pub fn start_with(options: &[&str]) -> Self {
        Self::start_some_with(1, options).remove(0)
    }

    /// Starts a server at 127.0.0.2, which the restart guard treats as another machine.
    pub fn start_elsewhere(options: &[&str]) -> Self {
        Self::start_all(vec![Self { loopback: "127.0.0.2", ..Self::prepare(options) }]).remove(0)
    }

    /// Starts a server that does not know the command `INFO`.
    pub fn start_without_info() -> Self {
        let mut server = Self::prepare(&[]);
        server.config = Some("rename-command INFO \"\"\n".to_owned());
        server.spawn();
        wait_until("the server has started", || server.try_command::<()>(&["PING"]).is_ok());
        server
    }

    /// Starts a server in a network namespace.
    pub fn start_in(namespace: &Arc<Namespace>) -> Self {
        let mut server = Self::prepare(&["--protected-mode", "no"]);
        server.namespace = Some(namespace.clone());
        server.spawn();
        server.wait_until_ready();
        server
    }

    /// Starts a server whose configuration file contains `config`. The test's own commands log in as `user`.
    pub fn start_with_config(config: &str, user: &'static str, password: &str) -> Self {
        let (config, password) = (Some(config.to_owned()), Some(password.to_owned()));
        Self::start_all(vec![Self { config, user, password, ..Self::prepare(&[]) }]).remove(0)
    }

    /// Starts a Sentinel whose configuration file contains `config`.
    pub fn start_sentinel(config: &str) -> Self {
        Self::start_sentinel_at("127.0.0.1", config)
    }

    /// Starts a Sentinel at 127.0.0.2, which the library treats as another machine.
    pub fn start_sentinel_elsewhere(config: &str) -> Self {
        Self::start_sentinel_at("127.0.0.2", config)
    }

    fn start_sentinel_at(loopback: &'static str, config: &str) -> Self {
        let config = Some(config.to_owned());
        Self::start_all(vec![Self { loopback, config, ..Self::prepare(&["--sentinel"]) }]).remove(0)
    }

    /// Starts `number` independent servers.
    pub fn start_some(number: usize) -> Vec<Self> {
        Self::start_some_with(number, &[])
    }

    /// Starts `number` independent servers, each with the extra command-line `options`.
    pub fn start_some_with(number: usize, options: &[&str]) -> Vec<Self> {
        Self::start_all((0..number).map(|_| Self::prepare(options)).collect())
    }

    fn start_all(mut servers: Vec<Self>) -> Vec<Self> {
        servers.iter_mut().for_each(Self::spawn);
        servers.iter_mut().for_each(Self::wait_until_ready);
        servers
    }

    fn prepare(options: &[&str]) -> Self {
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let folder = TempDir::new().expect("a temporary folder");
        Self {
            port: ReservedPort::new(),
            loopback: "127.0.0.1",
            namespace: None,
            config: None,
            options,
            folder,
            process: None,
            user: "default",
            password: None,
        }
    }

    /// Returns the server's port. The port stays reserved while the server is down, and a restart reuses it.
    pub fn port(&self) -> u16 {
        self.port.number()
    }

    /// Returns the server's address as `host:port`, which is how the library's error messages name it.
    pub fn address(&self) -> String {
        format!("{}:{}", self.host(), self.port())
    }

    fn host(&self) -> String {
        self.namespace.as_ref().map_or_else(|| self.loopback.to_owned(), |namespace| namespace.address())
    }

    /// Returns the server's URL, without credentials.
    pub fn url(&self) -> String {
        format!("redis://{}", self.address())
    }

    /// Returns the server's working directory, which contains its log and data files.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns a redis-rs client for this server, with the default settings.
    pub fn client(&self) -> Client {
        Client::open(self.url()).expect("the test's URL should be valid")
    }

    /// Opens an async connection that never times out. The default response timeout of redis-rs is half a
    /// second, which a busy test machine can exceed.
    pub async fn connection_without_timeouts(&self) -> MultiplexedConnection {
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        self.client()
            .get_multiplexed_async_connection_with_config(&config)
            .await
            .expect("the server should be running")
    }

    /// Pauses the server with SIGSTOP. Its connections stay open, and the kernel buffers incoming requests.
    pub fn pause(&self) {
        kill_process(self.pid(), Signal::STOP).expect("SIGSTOP");
    }

    /// Resumes a paused server with SIGCONT.
    pub fn resume(&self) {
        kill_process(self.pid(), Signal::CONT).expect("SIGCONT");
    }

    /// Kills the server with SIGKILL, and waits until it has exited.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Kills and restarts the server, and waits until it has loaded any data that it had saved to disk.
    pub fn restart(&mut self) {
        self.restart_without_waiting();
        self.wait_until_ready();
    }

    /// Kills and restarts the server, but returns without waiting for it to accept connections or load data.
    pub fn restart_without_waiting(&mut self) {
        self.kill();
        self.spawn();
    }

    /// Kills and restarts the server in an empty directory, so that it loses all data.
    pub fn restart_empty(&mut self) {
        self.kill();
        self.folder = TempDir::new().expect("a temporary folder");
        self.restart();
    }

    /// Changes the password that the server requires. An empty `password` turns authentication off.
    pub fn set_password(&mut self, password: &str) {
        self.command::<()>(&["CONFIG", "SET", "requirepass", password]);
        self.password = Some(password.to_owned()).filter(|password| !password.is_empty());
    }

    /// Makes the test's own commands log in as `user`.
    pub fn log_in_as(&mut self, user: &'static str, password: &str) {
        (self.user, self.password) = (user, Some(password.to_owned()));
    }

    /// Replaces the contents of the server's configuration file. They take effect at the next restart.
    pub fn write_config(&self, config: &str) {
        assert!(self.config.is_some(), "the server should have been started with a configuration file");
        fs::write(self.folder.path().join(CONFIG_FILE), config).expect("a writable directory");
    }

    /// Runs a command on a new connection, and returns the reply.
    pub fn try_command<T: FromRedisValue>(&self, command: &[&str]) -> RedisResult<T> {
        let mut connection = self.connection()?;
        build_command(command).query(&mut connection)
    }

    /// Runs a command on a new connection, and returns the reply. Panics if the command fails.
    pub fn command<T: FromRedisValue>(&self, command: &[&str]) -> T {
        self.try_command(command).unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    /// Returns whether the server replies that it is a primary.
    pub fn is_primary(&self) -> bool {
        self.try_command(&["INFO", "replication"]).is_ok_and(|info: String| info.contains("role:master"))
    }

    /// Waits until this server is a replica of `primary`, and has everything that `primary` has stored so
    /// far.
    pub fn wait_for_replication_from(&self, primary: &Self) {
        let mut offset = None;
        wait_until("the replica has caught up", || {
            let info = self.try_command::<String>(&["INFO", "replication"]).unwrap_or_default();
            info.contains(&format!("master_port:{}\r\n", primary.port()))
                && info.contains("master_link_status:up")
                && self.info("replication", "slave_repl_offset")
                    >= *offset.get_or_insert_with(|| primary.info("replication", "master_repl_offset"))
        });
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &str) -> Option<String> {
        self.command(&["GET", key])
    }

    /// Returns the remaining TTL of `key`, or `None` if the key does not exist. Panics if it never expires.
    pub fn ttl(&self, key: &str) -> Option<Duration> {
        let millis: i64 = self.command(&["PTTL", key]);
        let gone = millis == -2;
        (!gone).then(|| Duration::from_millis(millis.try_into().expect("the key should have an expiry")))
    }

    /// Returns how many times clients and scripts have called `command` (in lower case) since the server
    /// started.
    pub fn calls(&self, command: &str) -> u64 {
        let statistics: String = self.command(&["INFO", "commandstats"]);
        let start = format!("cmdstat_{command}:calls=");
        let line = statistics.lines().find_map(|line| line.strip_prefix(&start));
        line.map_or(0, |line| {
            line.split(',').next().expect("`split` yields at least one item").parse().expect("a number")
        })
    }

    /// Returns the names of the commands that the library should use to acquire and to release a single key,
    /// once it has learned what this server version supports.
    pub fn lock_commands(&self) -> [&'static str; 2] {
        let supports = |command: &[&str]| self.try_command::<Option<String>>(command).is_ok();
        let acquire = supports(&["SET", "forms", "x", "NX", "GET", "PX", "1000"]);
        let script = if self.scripts_can_check_acl() { "EVALSHA" } else { "EVAL" };
        [if acquire { "SET" } else { "EVAL" }, script]
    }

    /// Returns the server's native compare-and-delete command (`DELIFEQ` or `DELEX`), if it has one.
    pub fn native_release_command(&self) -> Option<&'static str> {
        let supports = |command: &[&str]| self.try_command::<Option<u32>>(command).is_ok();
        let candidates =
            [("DELIFEQ", vec!["DELIFEQ", "forms", "x"]), ("DELEX", vec!["DELEX", "forms", "IFEQ", "x"])];
        candidates.into_iter().find(|(_, command)| supports(command)).map(|(name, _)| name)
    }

    /// Returns whether scripts can check the user's permissions with `redis.acl_check_cmd`. If they cannot,
    /// the library always sends scripts with `EVAL` and never uses `EVALSHA`.
    pub fn scripts_can_check_acl(&self) -> bool {
        let has_acl_check =
            self.try_command::<Option<u32>>(&["EVAL", "return redis.acl_check_cmd and 1", "0"]);
        has_acl_check.is_ok_and(|has_acl_check| has_acl_check.is_some())
    }

    /// Returns the numeric value of `field` in the given `section` of `INFO`.
    pub fn info(&self, section: &str, field: &str) -> f64 {
        let info: String = self.command(&["INFO", section]);
        let value = |line: &str| line.strip_prefix(field)?.strip_prefix(':')?.trim().parse().ok();
        info.lines().find_map(value).unwrap_or_else(|| panic!("no number `{field}` in {info}"))
    }

    /// Returns the lines of `CLIENT LIST`, except for the connections that were used to request that list.
    ///
    /// A connection can still be listed shortly after a test has closed it. When another test spawns a
    /// process, the child holds a copy of every socket until it calls `exec`. Tests should therefore wait for
    /// the expected number of connections with [`eventually`].
    pub fn clients(&self) -> Vec<String> {
        let clients: String = self.command(&["CLIENT", "LIST"]);
        // Redis 6.2 shows the command as `client`, and later versions show it as `client|list`.
        let is_list_request =
            |client: &str| client.contains(" cmd=client ") || client.contains(" cmd=client|list ");
        clients.lines().filter(|client| !is_list_request(client)).map(str::to_owned).collect()
    }

    /// Starts recording the commands that clients send to this server.
    pub fn monitor(&self) -> Monitor {
        Monitor::start(&self.address(), REPLY_TIMEOUT)
    }

    /// Opens a blocking connection, and authenticates if the server requires a password.
    pub fn connection(&self) -> RedisResult<Connection> {
        let mut connection = self.client().get_connection_with_timeout(REPLY_TIMEOUT)?;
        connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
        if let Some(password) = &self.password {
            build_command(&["AUTH", self.user, password]).exec(&mut connection)?;
        }
        Ok(connection)
    }

    fn pid(&self) -> Pid {
        self.process.as_ref().expect("the server should be running").pid()
    }

    fn spawn(&mut self) {
        let mut config_file = None;
        if let Some(config) = &self.config {
            // A Sentinel refuses to start without a writable configuration file.
            // It stores its state there too, so a restart keeps the file.
            let path = self.folder.path().join(CONFIG_FILE);
            if !path.exists() {
                fs::write(path, config).expect("the server's directory should be writable");
            }
            config_file = Some(CONFIG_FILE);
        }
        let command_prefix: &[&str] = match &self.namespace {
            Some(namespace) => &namespace.command_prefix(),
            None => &[],
        };
        let port = self.port().to_string();
        let listen_args = ["--port", &port, "--bind", &self.host()];
        let program = env::var("REDIS_SERVER").unwrap_or_else(|_| "redis-server".to_owned());
        let process = Process::spawn(
            command_prefix,
            &program,
            config_file,
            &listen_args,
            &self.options,
            self.folder.path(),
        );
        self.process = Some(process);
    }

    fn wait_until_ready(&mut self) {
        let start = Instant::now();
        while start.elapsed() < WAIT_TIMEOUT && !self.process.as_mut().is_none_or(Process::has_ended) {
            let answer: RedisResult<String> = self.try_command(&["INFO"]);
            // A reply alone does not prove that our server is ready. The server may still be loading its
            // data, or the reply may come from another process on the same port, so check the PID too.
            let ready = |info: String| {
                let loaded = info.contains("\nloading:0\r\n") || info.contains("_mode:sentinel\r\n");
                loaded && info.contains(&self.pid_line())
            };
            if answer.is_ok_and(ready) {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let log = fs::read_to_string(self.folder.path().join(LOG_FILE)).unwrap_or_default();
        panic!("redis-server did not start on port {}. Its log:\n{log}", self.port());
    }

    fn pid_line(&self) -> String {
        format!("process_id:{}\r\n", self.pid().as_raw_nonzero())
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server")
            .field("port", &self.port())
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

/// Returns a builder for a lock manager that has one redis-rs node per server and the default options.
pub fn manager(servers: &[Server]) -> RedlockBuilder {
    let open = |server: &Server| RedisBackend::open(server.url()).expect("the test's URL should be valid");
    Redlock::builder(TokioRuntime::current()).nodes(servers.iter().map(open))
}

/// Returns whether `key` is set to `value` on every server. Pass `None` to check that no server has the key.
pub fn everywhere(servers: &[Server], key: &str, value: Option<&str>) -> bool {
    servers.iter().all(|server| server.get(key).as_deref() == value)
}

/// Polls `condition` until it is true or `timeout` has passed. Returns whether the condition became true.
pub async fn eventually(timeout: Duration, mut condition: impl FnMut() -> bool + Send) -> bool {
    let start = Instant::now();
    loop {
        if condition() {
            return true;
        }
        if start.elapsed() > timeout {
            return false;
        }
        tokio::time::sleep(poll_interval(start.elapsed())).await;
    }
}

/// Blocks the thread until `condition` is true. Panics if that takes too long, and says `what` was expected.
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < WAIT_TIMEOUT, "timed out after {WAIT_TIMEOUT:?} waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns how long to sleep before polling a condition again, given the time already `waited`. The interval
/// grows because most conditions open a new connection to every server each time they are checked.
pub fn poll_interval(waited: Duration) -> Duration {
    (waited / 8).clamp(Duration::from_millis(5), Duration::from_millis(100))
}

fn build_command(command: &[&str]) -> Cmd {
    let mut cmd = redis::cmd(command[0]);
    cmd.arg(&command[1..]);
    cmd
}

const LOG_FILE: &str = "log";
const CONFIG_FILE: &str = "server.conf";
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit of [`wait_until`] and of a server's start. It allows for a Sentinel that suspends its work
/// for 30 s after a stall, and for a busy server that loads a long append-only file.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
