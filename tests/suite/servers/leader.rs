//! Tests the `leader` example as separate processes on real servers. The test starts several candidates and
//! reads their output to learn which process leads, and in which term. A new leader with a higher term must
//! be elected after the leader is killed.

#![allow(clippy::print_stdout, reason = "prints the failover times for the example's documentation")]

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    thread,
    time::{Duration, Instant},
};

use redlock_tests::harness::server::Server;

use crate::built::built;

/// The longest time that a test waits for an expected event. It is generous because the machine may be busy.
const LONG: Duration = Duration::from_secs(30);

#[test]
fn killed_leader_is_replaced_by_a_leader_with_a_higher_term_number() {
    let servers = Server::start_some(3);
    let mut candidates = Candidates::start(&servers, 3);
    let first = candidates.next_leader();
    candidates.kill(first.process);
    let killed = Instant::now();
    let second = candidates.next_leader();
    println!("another one led {} ms after the kill", killed.elapsed().as_millis());
    assert_ne!(second.process, first.process);
    assert!(second.term > first.term, "{first:?} {second:?}");
}

/// Running processes of the `leader` example. Dropping this value kills them.
struct Candidates {
    processes: Vec<Child>,
    events: Receiver<Event>,
}

/// A candidate's announcement that it has become the leader, or that it has stopped leading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Event {
    process: u32,
    leads: bool,
    term: u64,
}

impl Candidates {
    fn start(servers: &[Server], number: usize) -> Self {
        let folder = built("build --example leader");
        let (sender, events) = channel();
        let start = |_| {
            let mut command = Command::new(folder.join("examples/leader"));
            command.args(servers.iter().map(Server::url)).stdout(Stdio::piped());
            let mut process = command.spawn().unwrap();
            let (lines, sender) = (BufReader::new(process.stdout.take().unwrap()), sender.clone());
            thread::spawn(move || forward_events(lines, &sender));
            process
        };
        Self { processes: (0..number).map(start).collect(), events }
    }

    fn kill(&mut self, process: u32) {
        let candidate = self.processes.iter_mut().find(|candidate| candidate.id() == process).unwrap();
        candidate.kill().unwrap();
        candidate.wait().unwrap();
    }

    /// Waits for the next event from any candidate, and returns `None` if none arrives in time.
    fn next(&self, within: Duration) -> Option<Event> {
        match self.events.recv_timeout(within) {
            Ok(event) => Some(event),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => panic!("all candidates have ended"),
        }
    }

    /// Waits for the next event, and checks that it announces a new leader.
    fn next_leader(&self) -> Event {
        let event = self.next(LONG).expect("a candidate should become the leader");
        assert!(event.leads, "{event:?}");
        event
    }
}

impl Drop for Candidates {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Parses each line of a candidate's output, such as `process 42 no longer leads, term 7`, and sends it to
/// `events`.
fn forward_events(lines: impl BufRead, events: &Sender<Event>) {
    for line in lines.lines().map_while(Result::ok) {
        let mut numbers = line.split([' ', ',']).filter_map(|word| word.parse::<u64>().ok());
        let (process, term) = (numbers.next().unwrap(), numbers.next().unwrap());
        let event = Event { process: process.try_into().unwrap(), leads: !line.contains("no longer"), term };
        if events.send(event).is_err() {
            return;
        }
    }
}
