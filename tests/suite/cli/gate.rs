//! Tests a failure at the start gate, where the command's process waits until `redlock run` sends it the
//! standard input over a Unix socket.

use std::{
    fs::File,
    io::IoSlice,
    mem::MaybeUninit,
    os::{fd::AsFd as _, unix::net::UnixStream},
};

use redlock_tests::harness::server::Server;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use crate::cli::process::{CommandLine, is_released};

/// Linux refuses to send a file descriptor if the user has more descriptors in flight than the sender's limit
/// on open files. Two capabilities exempt root from that rule, so the wrapper drops them.
#[test]
fn gate_that_cannot_be_opened_fails_the_run_and_frees_the_lock() {
    let wrapper = format!(
        r#"ulimit -n {} || exit
caps=-sys_admin,-sys_resource
[ "$(id -u)" != 0 ] || set -- setpriv --bounding-set=$caps --inh-caps=$caps "$@"
exec "$@""#,
        IN_FLIGHT - 1
    );
    let servers = Server::start_some(3);
    let _sockets = put_descriptors_in_flight();
    for options in ["", "--at-least 5m"] {
        let line = CommandLine::new(&servers, &format!("run --no-wait {options} x")).wrapped_in(&wrapper);
        let ended = line.script("echo ran").finish();
        assert_eq!((ended.code, ended.out.as_str(), ended.err.lines().count()), (71, "", 1), "{ended:?}");
        let message = "redlock: cannot pass standard input to the command, so it was not started: ";
        assert!(ended.err.starts_with(message), "{ended:?}");
        assert!(is_released(&servers, "x"), "{options}");
    }
}

/// Sends `IN_FLIGHT` file descriptors, which remain in flight until the returned sockets are dropped.
fn put_descriptors_in_flight() -> (UnixStream, UnixStream) {
    let (sockets, file) = (UnixStream::pair().unwrap(), File::open("/dev/null").unwrap());
    let files = [file.as_fd(); IN_FLIGHT];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(IN_FLIGHT))];
    let mut message = SendAncillaryBuffer::new(&mut space);
    assert!(message.push(SendAncillaryMessage::ScmRights(&files)));
    sendmsg(&sockets.0, &[IoSlice::new(&[0])], &mut message, SendFlags::empty()).unwrap();
    sockets
}

/// The descriptors count against all processes of the user. This number is far below the usual limit of 1,024
/// open files, so that other tests and programs can still send descriptors.
const IN_FLIGHT: usize = 64;
