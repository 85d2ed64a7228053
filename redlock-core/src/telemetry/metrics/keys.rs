//! The keys of metrics that are broken down by a label. Keys are built in advance, so that an update does not
//! have to build its labels again.

use std::borrow::Cow;

use metrics::Key;

use super::recorder::{LabelPair, add_to_counter, new_key};

/// The keys of a metric that is broken down by one label, such as `outcome`, with a key for each expected
/// value of that label.
#[derive(Debug)]
pub(super) struct Family {
    name: &'static str,
    /// The name of the label that distinguishes the keys.
    label: &'static str,
    /// The labels that all of the keys have in common.
    common_labels: Vec<LabelPair>,
    /// Each expected value of `label`, with its key.
    keys: Vec<(&'static str, Key)>,
}

impl Family {
    pub(super) fn new(
        name: &'static str,
        label: &'static str,
        values: &[&'static str],
        common_labels: &[LabelPair],
    ) -> Self {
        let mut family = Self { name, label, common_labels: common_labels.to_vec(), keys: Vec::new() };
        family.keys = values.iter().map(|value| (*value, family.new_key(value))).collect();
        family
    }

    /// Adds zero to the counter for each expected value, so that exporters list it before its first
    /// increment.
    pub(super) fn publish_zeros(&self) {
        self.keys.iter().for_each(|(_, key)| add_to_counter(key, 0));
    }

    /// Adds one to the counter whose label has this `value`.
    pub(super) fn count(&self, value: &'static str) {
        add_to_counter(&self.key(value), 1);
    }

    /// Returns the key for a label value. If the value was not passed to `new`, the key is built on demand.
    pub(super) fn key(&self, value: &'static str) -> Cow<'_, Key> {
        let known = self.keys.iter().find(|(known, _)| *known == value);
        known.map_or_else(|| Cow::Owned(self.new_key(value)), |(_, key)| Cow::Borrowed(key))
    }

    fn new_key(&self, value: &'static str) -> Key {
        let mut labels = self.common_labels.clone();
        labels.push((self.label, value.into()));
        new_key(self.name, &labels)
    }
}
