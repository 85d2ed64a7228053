//! Sends each update to the current recorder of the `metrics` crate.

use std::{ptr, sync::Arc, time::Duration};

use metrics::{Key, Label, Level, Metadata, with_recorder};

/// The name and the value of a label.
pub(super) type LabelPair = (&'static str, Arc<str>);

pub(super) fn new_key(name: &'static str, labels: &[LabelPair]) -> Key {
    let labels = labels.iter().map(|(label, value)| Label::new(*label, value.clone()));
    Key::from_parts(name, labels.collect::<Vec<_>>())
}

pub(super) fn add_to_counter(counter: &Key, amount: u64) {
    with_recorder(|recorder| recorder.register_counter(counter, &METADATA).increment(amount));
}

pub(super) fn record_duration(histogram: &Key, duration: Duration) {
    with_recorder(|recorder| recorder.register_histogram(histogram, &METADATA).record(duration));
}

pub(super) fn add_to_gauge(gauge: &Key, delta: f64) {
    with_recorder(|recorder| recorder.register_gauge(gauge, &METADATA).increment(delta));
}

pub(super) fn set_gauge(gauge: &Key, value: f64) {
    with_recorder(|recorder| recorder.register_gauge(gauge, &METADATA).set(value));
}

/// Identifies a recorder by its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecorderId(usize);

impl RecorderId {
    pub(super) fn current() -> Self {
        Self(with_recorder(|recorder| ptr::from_ref(recorder).addr()))
    }
}

const METADATA: Metadata<'static> = Metadata::new("redlock", Level::INFO, None);
