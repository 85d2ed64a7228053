//! Tests the warning about a name that already begins with the key prefix. The prefix is added again, so
//! without the warning, a call that passes a complete key would silently run beside that key's holder.

use redlock_core::{KeyState, Redlock};
use redlock_tests::harness::{Harness, s};
use rstest::rstest;

use crate::telemetry::capture::Capture;

const WARNING: &str =
    "name begins with the key prefix, which is added again; if you rename the lock, stop its clients first";

/// A call that turns a name into a key.
#[derive(Clone, Copy, Debug)]
enum Call {
    Lock,
    SecondOfTwoNames,
    LockAny,
    Semaphore,
    Inspect,
}

impl Call {
    /// Makes the call with `name`, and asserts that it uses `key` on the servers.
    async fn assert_uses_key(self, harness: &Harness, redlock: &Redlock, name: &str, key: &str) {
        let (request, key) = match self {
            Self::Lock => (redlock.lock(name, s(10)), key.to_owned()),
            Self::SecondOfTwoNames => (redlock.lock(["other", name], s(10)), key.to_owned()),
            Self::LockAny => (redlock.lock_any([name], s(10)), key.to_owned()),
            Self::Semaphore => (redlock.semaphore(name, 1).lock(s(10)), format!("{key}:permit:1")),
            // The holder's manager has no prefix, so only `inspect` can cause the warning.
            Self::Inspect => (harness.redlock().lock(key, s(10)), key.to_owned()),
        };
        let lock = request.await.unwrap();
        assert_eq!(harness.holding(&key, lock.token().as_str()), 3, "{key}");
        if let Self::Inspect = self {
            assert!(matches!(redlock.inspect(name).await.unwrap(), KeyState::Held { .. }), "{key}");
        }
        lock.unlock().await.unwrap();
    }
}

#[rstest]
fn repeated_prefix_keeps_its_key_and_warns_once_per_manager_without_the_name(
    #[values(Call::Lock, Call::SecondOfTwoNames, Call::LockAny, Call::Semaphore, Call::Inspect)] call: Call,
) {
    let harness = Harness::new(3);
    for label in ["first", "second"] {
        let ((), capture) = Capture::of(&harness, async {
            let redlock = harness.builder().key_prefix("locks:").label(label).build().unwrap();
            call.assert_uses_key(&harness, &redlock, "locks:secret", "locks:locks:secret").await;
            call.assert_uses_key(&harness, &redlock.clone(), "locks:secret:2", "locks:locks:secret:2").await;
        });
        assert_eq!(capture.info_log(), [format!("WARN {WARNING}")]);
        let warning = &capture.events_named(WARNING)[0];
        assert_eq!(warning.get("manager"), label);
        assert!(warning.fields.values().all(|value| !value.contains("secret")), "{:?}", warning.fields);
    }
}

#[rstest]
fn plain_names_cause_no_warning(
    #[values(Call::Lock, Call::SecondOfTwoNames, Call::LockAny, Call::Semaphore, Call::Inspect)] call: Call,
) {
    let harness = Harness::new(3);
    let ((), capture) = Capture::of(&harness, async {
        for (prefix, name) in [("locks:", "a"), ("locks:", "a:locks:b"), ("locks:", "locksmith"), ("", "a")] {
            let redlock = harness.builder().key_prefix(prefix).build().unwrap();
            call.assert_uses_key(&harness, &redlock, name, &format!("{prefix}{name}")).await;
        }
    });
    assert_eq!(capture.info_log(), [""; 0]);
}

#[test]
fn transfer_causes_no_warning() {
    let harness = Harness::new(3);
    let ((), capture) = Capture::of(&harness, async {
        let redlock = harness.builder().key_prefix("locks:").build().unwrap();
        let parts = redlock.lock("a", s(10)).await.unwrap().into_parts();
        let mut lock = redlock.from_parts(&parts).await.unwrap();
        lock.extend(s(10)).await.unwrap();
        assert_eq!(harness.holding("locks:a", lock.token().as_str()), 3);
        lock.unlock().await.unwrap();
    });
    assert_eq!(capture.info_log(), [""; 0]);
}
