//! Tests the web service with real HTTP requests over the loopback interface. Each test starts its own
//! service on in-memory nodes, which the test can shut down or clear.

use std::net::SocketAddr;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::oneshot,
    task::JoinHandle,
};

use super::*;

/// A running instance of the service, with access to its nodes and balances.
struct Service {
    nodes: Vec<MemoryBackend>,
    bank: Bank,
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    server_task: JoinHandle<std::io::Result<()>>,
}

impl Service {
    /// Starts the service on a free port, after `configure` has adjusted its settings.
    async fn start(configure: impl FnOnce(&mut Bank)) -> Self {
        let runtime = TokioRuntime::current();
        let nodes: Vec<_> = (0..3).map(|_| MemoryBackend::new(runtime.clone())).collect();
        let mut bank = Bank::new(Redlock::builder(runtime).nodes(nodes.clone()).build().unwrap());
        configure(&mut bank);
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel();
        let server_task = tokio::spawn(serve(bank.clone(), listener, async { stopped.await.unwrap() }));
        Self { nodes, bank, address, stop, server_task }
    }

    /// Shuts the service down gracefully, and asserts that account 7 is not locked on any node.
    async fn stop(self) {
        self.stop.send(()).unwrap();
        self.server_task.await.unwrap().unwrap();
        for node in self.nodes {
            assert_eq!(node.get("bank:account:7"), None, "a lock was left behind");
        }
    }
}

/// Sends a withdrawal request, and returns the status code and the full text of the response.
async fn withdraw(service: SocketAddr, account: u32, amount: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(service).await.unwrap();
    let request = format!(
        "POST /accounts/{account}/withdraw HTTP/1.1\r\nhost: test\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{amount}",
        amount.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let status = response.split(' ').nth(1).unwrap().parse().unwrap();
    (status, response)
}

/// The other withdrawals are told to retry.
/// Also checks that a withdrawal from another account is not blocked.
#[tokio::test]
async fn only_one_of_several_concurrent_withdrawals_from_an_account_succeeds() {
    let service = Service::start(|bank| bank.fraud_check_time = Duration::from_secs(1)).await;
    let address = service.address;
    let (a, b, c, other) = tokio::join!(
        withdraw(address, 7, "30"),
        withdraw(address, 7, "30"),
        withdraw(address, 7, "30"),
        withdraw(address, 8, "50"),
    );
    let mut responses = [a, b, c];
    responses.sort_unstable();
    assert_eq!(responses.iter().map(|(status, _)| *status).collect::<Vec<_>>(), [200, 423, 423]);
    assert!(responses[0].1.ends_with("\r\n\r\n70\n"), "{}", responses[0].1);
    assert!(
        responses[1..].iter().all(|(_, response)| response.contains("retry-after: 1\r\n")),
        "{responses:?}"
    );
    assert_eq!((other.0, other.1.ends_with("\r\n\r\n50\n")), (200, true), "account 8 should not be blocked");
    assert!(withdraw(address, 7, "30").await.1.ends_with("\r\n\r\n40\n"), "account 7 should be free again");
    service.stop().await;
}

#[tokio::test]
async fn withdrawal_without_a_quorum_returns_503_and_books_nothing() {
    let service = Service::start(|_| ()).await;
    service.nodes[1..].iter().for_each(MemoryBackend::shut_down);
    let (status, response) = withdraw(service.address, 7, "30").await;
    assert_eq!((status, response.contains("retry-after: 1\r\n")), (503, true), "{response}");
    assert!(service.bank.balances.lock().unwrap().is_empty());
    service.stop().await;
}

#[tokio::test]
async fn withdrawal_that_loses_its_lock_returns_500_and_books_nothing() {
    let slow = |bank: &mut Bank| {
        (bank.ttl, bank.fraud_check_time) = (Duration::from_secs(1), Duration::from_secs(30))
    };
    let service = Service::start(slow).await;
    let delete_keys = async {
        while service.nodes.iter().any(|node| node.get("bank:account:7").is_none()) {
            sleep(Duration::from_millis(1)).await;
        }
        service.nodes.iter().for_each(MemoryBackend::clear);
    };
    let ((status, response), ()) = tokio::join!(withdraw(service.address, 7, "30"), delete_keys);
    assert_eq!(status, 500, "{response}");
    assert!(service.bank.balances.lock().unwrap().is_empty());
    service.stop().await;
}

#[tokio::test]
async fn lock_loss_detected_only_at_release_is_reported() {
    // With such a long TTL, no extension runs during the fraud check and notices that the keys are gone. The
    // lease therefore still looks valid when the withdrawal is booked.
    let service = Service::start(|bank| bank.ttl = Duration::from_mins(10)).await;
    let delete_keys = async {
        while service.nodes.iter().any(|node| node.get("bank:account:7").is_none()) {
            tokio::task::yield_now().await;
        }
        service.nodes.iter().for_each(MemoryBackend::clear);
    };
    let ((status, response), ()) = tokio::join!(withdraw(service.address, 7, "30"), delete_keys);
    assert!(status == 500 && response.contains("booked, but the lock was lost"), "{response}");
    service.stop().await;
}

#[tokio::test]
async fn shutdown_finishes_in_flight_withdrawal_and_releases_its_lock() {
    let service = Service::start(|bank| bank.fraud_check_time = Duration::from_secs(1)).await;
    let in_flight = tokio::spawn(withdraw(service.address, 7, "30"));
    while service.nodes[0].get("bank:account:7").is_none() {
        sleep(Duration::from_millis(1)).await;
    }
    service.stop().await;
    assert_eq!(in_flight.await.unwrap().0, 200);
}

#[tokio::test]
async fn client_disconnect_cancels_the_withdrawal_and_releases_its_lock() {
    let service = Service::start(|bank| bank.fraud_check_time = Duration::from_secs(30)).await;
    let client = tokio::spawn(withdraw(service.address, 7, "30"));
    while service.nodes[0].get("bank:account:7").is_none() {
        sleep(Duration::from_millis(1)).await;
    }
    client.abort();
    let balances = service.bank.balances.clone();
    service.stop().await;
    assert!(balances.lock().unwrap().is_empty());
}

#[tokio::test]
async fn non_numeric_amount_returns_400() {
    let service = Service::start(|_| ()).await;
    assert_eq!(withdraw(service.address, 7, "much").await.0, 400);
    service.stop().await;
}
