//! Reserves loopback ports for test servers, and never hands out the same port twice in one process.
//!
//! Reusing a port would let tests interfere with each other. If a lock release is still pending when a test
//! ends, the library's background thread keeps reconnecting to that test's port. A later test on the same
//! port would count those connections and requests as its own.

use std::{collections::BTreeSet, net::TcpListener, sync::Mutex};

use tokio::net::TcpSocket;

/// A loopback port that stays reserved even while no server is using it. A socket is bound to the port but
/// does not listen, so the operating system does not assign the port to another socket.
#[derive(Debug)]
pub struct ReservedPort {
    number: u16,
    _socket: TcpSocket,
}

impl ReservedPort {
    /// Reserves a free port that this process has not reserved before.
    #[must_use]
    #[allow(clippy::new_without_default, reason = "each call reserves another port")]
    pub fn new() -> Self {
        static USED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
        let is_new = |port: &Self| USED.lock().expect("the mutex should not be poisoned").insert(port.number);
        (0..10_000)
            .map(|_| Self::bind_any())
            .find(is_new)
            .expect("there should be a port that this process has not used yet")
    }

    /// Returns the port number.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Converts the reservation into a listener on the same port.
    pub fn listen(self) -> TcpListener {
        TcpListener::bind(("127.0.0.1", self.number)).expect("a reserved port")
    }

    fn bind_any() -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        // The server also sets `SO_REUSEADDR`, which lets it bind to the port while this socket holds it.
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
    fn reserved_ports_are_never_reused() {
        assert_eq!((0..1_000).map(|_| ReservedPort::new().number()).collect::<BTreeSet<_>>().len(), 1_000);
    }
}
