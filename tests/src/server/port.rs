//! Ports that nobody else takes, and that no earlier test has had.
//!
//! A release that is pending at the end of a test goes on connecting to its port, on the thread of the
//! library. Another test with that port would count the connection and the request as its own.

use std::{collections::BTreeSet, net::TcpListener, sync::Mutex};

use tokio::net::TcpSocket;

/// A port that stays reserved while no server uses it: a socket is bound to it, but does not listen.
#[derive(Debug)]
pub struct ReservedPort {
    number: u16,
    _socket: TcpSocket,
}

impl ReservedPort {
    /// Reserves a free port.
    #[must_use]
    #[allow(clippy::new_without_default, reason = "each call reserves another port")]
    pub fn new() -> Self {
        static USED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
        let is_new = |port: &Self| USED.lock().expect("no panic under this lock").insert(port.number);
        (0..10_000).map(|_| Self::any()).find(is_new).expect("a port that this process has not had")
    }

    /// The port on 127.0.0.1.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Listens at the port.
    pub fn listen(self) -> TcpListener {
        TcpListener::bind(("127.0.0.1", self.number)).expect("a reserved port")
    }

    fn any() -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        // The server sets this option, too, so it can bind to the same port.
        socket.set_reuseaddr(true).expect("a socket option");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a loopback port");
        let number = socket.local_addr().expect("a bound address").port();
        Self { number, _socket: socket }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_port_comes_twice() {
        assert_eq!((0..1_000).map(|_| ReservedPort::new().number()).collect::<BTreeSet<_>>().len(), 1_000);
    }
}
