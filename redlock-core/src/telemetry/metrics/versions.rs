//! Sends each update to every enabled version of the `metrics` crate.
//!
//! Each version has its own types and its own global recorder, and an exporter sees only the version that it
//! was built with. The feature `metrics` enables 0.24, and `metrics-0_25` enables 0.25. Cargo unifies
//! features, so both can be enabled in one program. Only this module names the versions.

use std::{ptr, sync::Arc, time::Duration};

/// Runs the statements once for each enabled version, with `facade` as the name of that version's crate.
macro_rules! for_each_version {
    ($($statements:tt)*) => {
        #[cfg(feature = "metrics")]
        {
            use ::metrics as facade;
            $($statements)*
        }
        #[cfg(feature = "metrics-0_25")]
        {
            use ::metrics_0_25 as facade;
            $($statements)*
        }
    };
}
pub(super) use for_each_version;

/// The name and the value of a label.
pub(super) type LabelPair = (&'static str, Arc<str>);

/// A metric's name and labels, in the form that each enabled version needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Key {
    #[cfg(feature = "metrics")]
    v0_24: metrics::Key,
    #[cfg(feature = "metrics-0_25")]
    v0_25: metrics_0_25::Key,
}

impl Key {
    pub(super) fn new(name: &'static str, labels: &[LabelPair]) -> Self {
        macro_rules! key {
            ($facade:ident) => {{
                let labels = labels.iter().map(|(label, value)| $facade::Label::new(*label, value.clone()));
                $facade::Key::from_parts(name, labels.collect::<Vec<_>>())
            }};
        }
        Self {
            #[cfg(feature = "metrics")]
            v0_24: key!(metrics),
            #[cfg(feature = "metrics-0_25")]
            v0_25: key!(metrics_0_25),
        }
    }
}

#[cfg(feature = "metrics")]
impl AsRef<metrics::Key> for Key {
    fn as_ref(&self) -> &metrics::Key {
        &self.v0_24
    }
}

#[cfg(feature = "metrics-0_25")]
impl AsRef<metrics_0_25::Key> for Key {
    fn as_ref(&self) -> &metrics_0_25::Key {
        &self.v0_25
    }
}

/// Looks up `$key` in the current recorder of each enabled version, and updates the metric.
macro_rules! update {
    ($register:ident($key:ident).$update:ident($value:ident)) => {
        for_each_version! {
            const METADATA: facade::Metadata<'static> =
                facade::Metadata::new("redlock", facade::Level::INFO, None);
            facade::with_recorder(|recorder| recorder.$register($key.as_ref(), &METADATA).$update($value));
        }
    };
}

pub(super) fn add_to_counter(counter: &Key, amount: u64) {
    update!(register_counter(counter).increment(amount));
}

pub(super) fn record_duration(histogram: &Key, duration: Duration) {
    update!(register_histogram(histogram).record(duration));
}

pub(super) fn add_to_gauge(gauge: &Key, delta: f64) {
    update!(register_gauge(gauge).increment(delta));
}

pub(super) fn set_gauge(gauge: &Key, value: f64) {
    update!(register_gauge(gauge).set(value));
}

/// Identifies the current recorder of each enabled version by its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Recorders {
    #[cfg(feature = "metrics")]
    v0_24: usize,
    #[cfg(feature = "metrics-0_25")]
    v0_25: usize,
}

impl Recorders {
    pub(super) fn current() -> Self {
        Self {
            #[cfg(feature = "metrics")]
            v0_24: metrics::with_recorder(|recorder| ptr::from_ref(recorder).addr()),
            #[cfg(feature = "metrics-0_25")]
            v0_25: metrics_0_25::with_recorder(|recorder| ptr::from_ref(recorder).addr()),
        }
    }
}
