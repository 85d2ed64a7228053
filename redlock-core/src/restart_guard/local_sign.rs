//! Lets the clients on one machine tell one another that a local server has restarted.
//!
//! A lock manager posts a *sign* for each local node. The sign contains the ID of that node's first server. A
//! new client that finds a sign with the same address and another ID knows that the server has been replaced.
//!
//! On Linux, a sign is an abstract Unix socket named `redlock/ADDRESS/ID/RANDOM`, to which nothing is sent.
//! Such names have the same scope as the loopback interface, leave no files, and vanish with their process.
//! Other systems have no signs.

use crate::backend::local_address::LocalAddress;

cfg_select! {
    target_os = "linux" => {
        use std::{
            fs,
            hash::{BuildHasher as _, RandomState},
            os::{
                linux::net::SocketAddrExt as _,
                unix::net::{SocketAddr, UnixDatagram},
            },
        };

        /// A posted sign, which disappears when it is dropped.
        #[derive(Debug)]
        pub(crate) struct Sign {
            _socket: UnixDatagram,
        }

        impl Sign {
            /// Posts a sign, or returns `None` if the process cannot create the socket.
            pub(crate) fn post(address: LocalAddress, id: &str) -> Option<Self> {
                // Several clients know the same server, and each needs a separate name.
                let name = format!("redlock/{address}/{id}/{:016x}", RandomState::new().hash_one(()));
                let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name).ok()?).ok()?;
                Some(Self { _socket: socket })
            }
        }

        /// Returns whether a sign at `address` names a server other than `id`, or `None` if the signs cannot
        /// be read.
        pub(crate) fn shows_another_server(address: LocalAddress, id: &str) -> Option<bool> {
            // systemd's `ProcSubset=pid` hides `/proc/net`, but not the process's own directory.
            let (sockets, prefix) = (fs::read("/proc/self/net/unix").ok()?, format!(" @redlock/{address}/"));
            let sockets = String::from_utf8_lossy(&sockets);
            let mut signs = sockets.lines().filter_map(|line| line.split_once(&prefix)?.1.rsplit_once('/'));
            Some(signs.any(|(known, _)| known != id))
        }
    }
    _ => {
        #[derive(Debug)]
        pub(crate) enum Sign {}

        impl Sign {
            pub(crate) fn post(_: LocalAddress, _: &str) -> Option<Self> {
                None
            }
        }

        pub(crate) fn shows_another_server(_: LocalAddress, _: &str) -> Option<bool> {
            Some(false)
        }
    }
}
