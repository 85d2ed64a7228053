//! A TCP relay that simulates network latency between clients and a server by delaying the data in both
//! directions.
//!
//! Unlike [`Proxy`](crate::harness::proxy::Proxy), the relay delays each write independently, like a real
//! network, so the delays of consecutive writes do not add up. It uses threads, because the timer of an async
//! runtime cannot wait for less than a millisecond.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use crate::harness::server::Server;

/// Starts a relay to `server` that adds a delay of `one_way` in each direction, and returns the relay's URL.
/// The relay runs until this process exits.
pub(crate) fn delayed_url(server: &Server, one_way: Duration) -> String {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let address = listener.local_addr().expect("a bound socket");
    let port = server.port();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            // If the server is down, `relay` fails and closes the client's connection.
            let _ = relay(client, port, one_way);
        }
    });
    format!("redis://{address}")
}

fn relay(client: TcpStream, port: u16, one_way: Duration) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    for stream in [&client, &server] {
        stream.set_nodelay(true)?;
    }
    forward_with_delay(client.try_clone()?, server.try_clone()?, one_way);
    forward_with_delay(server, client, one_way);
    Ok(())
}

/// Starts two threads that copy data from `from` to `to` with a delay of `one_way`, until either connection
/// is closed.
fn forward_with_delay(mut from: TcpStream, mut to: TcpStream, one_way: Duration) {
    let (sender, receiver) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        let mut buffer = [0; 16 * 1024];
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + one_way, buffer[..read].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in receiver {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_proxy_delays_each_message_independently_in_both_directions() {
        let (server, one_way) = (Server::start(), Duration::from_secs(1));
        let url = delayed_url(&server, one_way);
        let mut stream = TcpStream::connect(url.trim_prefix("redis://")).unwrap();
        let (start, mut reply) = (Instant::now(), [0; 7]);
        stream.write_all(b"PING\r\n").unwrap();
        thread::sleep(one_way / 2);
        stream.write_all(b"PING\r\n").unwrap();

        stream.read_exact(&mut reply).unwrap();
        let first = start.elapsed();
        assert!(first >= 2 * one_way, "{first:?}");
        stream.read_exact(&mut reply).unwrap();
        assert_eq!(&reply, b"+PONG\r\n");
        // The requests were sent `one_way / 2` apart, so the replies should be equally far apart. If the
        // delays added up, the gap would be a full `one_way`.
        let gap = start.elapsed() - first;
        assert!(gap < one_way * 3 / 4, "{gap:?}");
    }
}
