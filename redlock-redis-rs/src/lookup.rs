//! Resolves host names without using the async runtime's blocking thread pool.
//!
//! That pool has a limited number of threads, and the program may be using all of them for work that it does
//! while holding locks. A DNS lookup would then have to wait for that work. In the meantime the node could
//! not replace a broken connection, so the locks could not be extended and would be lost.

use std::{
    io, iter,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    thread,
};

use redis::{RedisFuture, io::AsyncDNSResolver};
use tokio::sync::oneshot;

/// A DNS resolver that starts a new thread for each lookup.
pub(crate) struct ThreadResolver;

impl AsyncDNSResolver for ThreadResolver {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        host: &'b str,
        port: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        Box::pin(async move {
            if let Ok(address) = host.parse::<IpAddr>() {
                return Ok(Box::new(iter::once((address, port).into())) as Box<_>);
            }
            let (sender, addresses) = oneshot::channel();
            let host = host.to_owned();
            let look_up = move || drop(sender.send((&*host, port).to_socket_addrs()));
            thread::Builder::new().name("redlock-lookup".to_owned()).spawn(look_up)?;
            Ok(Box::new(addresses.await.map_err(io::Error::other)??) as Box<_>)
        })
    }
}
