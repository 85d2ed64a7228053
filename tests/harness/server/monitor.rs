//! Records the commands that a server executes, so that tests can check exactly what the library sends.
//!
//! The recording uses Redis's `MONITOR` command on a separate connection. To know where to stop reading, a
//! test sends a command that contains a marker string, and reads up to that marker.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    time::Duration,
};

/// A stream of the commands that clients send to a server, in the order in which the server executes them.
#[derive(Debug)]
pub struct Monitor(BufReader<TcpStream>);

impl Monitor {
    /// Starts recording the server at `address`. Later reads panic if no line arrives within `read_timeout`.
    pub(super) fn start(address: &str, read_timeout: Duration) -> Self {
        let mut stream = TcpStream::connect(address).expect("a connection");
        stream.set_read_timeout(Some(read_timeout)).expect("a timeout");
        stream.write_all(b"MONITOR\r\n").expect("an open connection");
        let mut monitor = Self(BufReader::new(stream));
        assert_eq!(monitor.line(), "+OK");
        monitor
    }

    /// Returns the names of the commands recorded before the next command that contains `marker`.
    ///
    /// The result omits commands that scripts call. It also omits the probe script that the library sends
    /// alongside some requests to learn about the server, and the empty script that can precede a release.
    pub fn until(&mut self, marker: &str) -> Vec<String> {
        let name = |line: String| line.split('"').nth(1).expect("a quoted name").to_owned();
        self.lines_until(marker).into_iter().map(name).collect()
    }

    /// Returns the same commands as [`Monitor::until`], but as full `MONITOR` lines that include the
    /// arguments.
    pub fn lines_until(&mut self, marker: &str) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            let line = self.line();
            if line.contains(marker) {
                return lines;
            }
            if [" lua] ", "evalsha:1", "\"return 1\""].iter().all(|omitted| !line.contains(omitted)) {
                lines.push(line);
            }
        }
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).expect("a line from MONITOR");
        assert!(line.ends_with('\n'), "MONITOR ended: {line:?}");
        line.trim_end().to_owned()
    }
}
