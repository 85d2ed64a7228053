//! Runs a server in its own Linux network namespace, so that tests can create a real network partition.
//!
//! A pair of virtual Ethernet interfaces connects the namespace to the host. During a partition, the kernel
//! silently drops the packets on that link, so the client sees neither an error nor a closed connection.

use std::{
    fmt,
    path::Path,
    process::{self, Command},
    sync::atomic::{AtomicU8, Ordering},
};

/// A network namespace and the pair of virtual interfaces that connects it to the host. Dropping this value
/// removes both.
///
/// Requires root privileges and the `ip` command from iproute2.
pub struct Namespace {
    name: String,
    /// The name of the virtual interface on the host's side.
    device: String,
    /// The `x` in the host's address 198.18.x.1 and the namespace's address 198.18.x.2. These addresses are
    /// in a range that is reserved for tests.
    subnet: u8,
    /// The MAC addresses of the host's interface and the namespace's interface, in that order.
    mac_addresses: [String; 2],
}

impl Namespace {
    /// Creates a namespace and connects it to the host.
    ///
    /// # Panics
    ///
    /// Panics if the process lacks root privileges or iproute2 is not installed.
    #[must_use]
    pub fn new() -> Self {
        remove_leftovers();
        static CREATED: AtomicU8 = AtomicU8::new(0);
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let [.., low] = process::id().to_be_bytes();
        let subnet = low.wrapping_add(number);
        let name = format!("{PREFIX}{}-{number}", process::id());
        let device = format!("rl{}.{number}", process::id());
        let mac_addresses = [1, 2].map(|end| format!("02:00:00:00:{subnet:02x}:{end:02x}"));
        let namespace = Self { name, device, subnet, mac_addresses };
        let Self { name, device, mac_addresses: [host_mac, namespace_mac], .. } = &namespace;
        let cidrs = [namespace.host_address(), namespace.address()].map(|address| format!("{address}/30"));
        ip(&["netns", "add", name]);
        ip(&[
            "link",
            "add",
            device,
            "address",
            host_mac,
            "type",
            "veth",
            "peer",
            "name",
            "there",
            "address",
            namespace_mac,
            "netns",
            name,
        ]);
        ip(&["addr", "add", &cidrs[0], "dev", device]);
        ip(&["link", "set", device, "up"]);
        ip(&["-n", name, "addr", "add", &cidrs[1], "dev", "there"]);
        ip(&["-n", name, "link", "set", "lo", "up"]);
        ip(&["-n", name, "link", "set", "there", "up"]);
        namespace.heal();
        namespace
    }

    /// Returns the IP address at which the host reaches a server in the namespace.
    #[must_use]
    pub fn address(&self) -> String {
        format!("198.18.{}.2", self.subnet)
    }

    /// Silently drops all packets between the host and the namespace.
    ///
    /// Each side is given a wrong MAC address for its peer. The sender therefore keeps sending and
    /// retransmitting without any error, while the receiver discards the packets.
    pub fn cut(&self) {
        self.cut_inbound();
        self.set_outbound_mac(UNUSED_MAC);
    }

    /// Silently drops only the packets from the host to the namespace. This partition starts and heals faster
    /// than a full `cut`, because changing this direction does not require `ip` to enter the namespace.
    pub fn cut_inbound(&self) {
        self.set_inbound_mac(UNUSED_MAC);
    }

    /// Ends the partition by restoring the correct MAC addresses in both directions.
    pub fn heal(&self) {
        let [host_mac, namespace_mac] = &self.mac_addresses;
        self.set_inbound_mac(namespace_mac);
        self.set_outbound_mac(host_mac);
    }

    /// Returns the arguments to put in front of a command to run it inside the namespace.
    pub(crate) fn command_prefix(&self) -> [&str; 4] {
        ["ip", "netns", "exec", &self.name]
    }

    fn host_address(&self) -> String {
        format!("198.18.{}.1", self.subnet)
    }

    /// Sets the destination MAC address of packets from the host to the namespace.
    fn set_inbound_mac(&self, mac: &str) {
        let (address, device) = (self.address(), &self.device);
        ip(&["neigh", "replace", &address, "lladdr", mac, "dev", device, "nud", "permanent"]);
    }

    /// Sets the destination MAC address of packets from the namespace to the host.
    fn set_outbound_mac(&self, mac: &str) {
        let (address, name) = (self.host_address(), &self.name);
        ip(&["-n", name, "neigh", "replace", &address, "lladdr", mac, "dev", "there", "nud", "permanent"]);
    }
}

impl Default for Namespace {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Deleting the namespace also deletes both virtual interfaces.
        let _ = Command::new("ip").args(["netns", "del", &self.name]).status();
    }
}

impl fmt::Debug for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Namespace").field(&self.name).finish()
    }
}

fn ip(words: &[&str]) {
    let output = Command::new("ip").args(words).output();
    let output = output.unwrap_or_else(|error| panic!("cannot run `ip`: {error}; {HINT}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "`ip {}` says {stderr:?}; {HINT}", words.join(" "));
}

/// Removes namespaces left behind by test processes that were killed. A namespace's name contains the PID of
/// its creator, which shows whether that process still exists.
fn remove_leftovers() {
    let Ok(output) = Command::new("ip").args(["netns", "list"]).output() else { return };
    let list = String::from_utf8_lossy(&output.stdout).into_owned();
    for name in list.lines().filter_map(|line| line.split(' ').next()) {
        let id = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        if id.is_some_and(|id| !Path::new("/proc").join(id).exists()) {
            let _ = Command::new("ip").args(["netns", "del", name]).status();
        }
    }
}

const PREFIX: &str = "redlock-";
/// A MAC address that neither interface has, so packets sent to it are discarded. Like the interfaces' own
/// addresses, it is in the locally administered range.
const UNUSED_MAC: &str = "02:00:00:00:00:99";
const HINT: &str = "this test needs root privileges and iproute2, which `./tests/run` installs";
