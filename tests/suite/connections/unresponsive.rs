//! TCP listeners that simulate an unresponsive server, for tests of timeouts. One accepts connections but
//! never replies, and the other never completes the TCP handshake.

use std::{io::Read, net::SocketAddr, thread, time::Duration};

use redlock_tests::harness::server::ReservedPort;
use tokio::net::{TcpSocket, TcpStream};

/// Starts a listener that reads every request and never replies, and returns its address.
pub(crate) fn silent_listener() -> SocketAddr {
    let listener = ReservedPort::new().listen();
    let address = listener.local_addr().expect("a bound address");
    thread::spawn(move || {
        for stream in listener.incoming() {
            thread::spawn(move || stream.expect("a connection").read_to_end(&mut Vec::new()));
        }
    });
    address
}

/// Starts a listener and fills its accept queue, so that the kernel drops all further connection attempts.
/// Returns the address and a guard that keeps the listener and its queued connections open.
pub(crate) async fn black_hole() -> (SocketAddr, impl Sized) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a loopback port");
    let listener = socket.listen(1).expect("a listener");
    let address = listener.local_addr().expect("a bound address");
    let mut queued = Vec::new();
    while let Ok(stream) = tokio::time::timeout(Duration::from_millis(200), TcpStream::connect(address)).await
    {
        queued.push(stream.expect("a connection"));
    }
    (address, (listener, queued))
}
