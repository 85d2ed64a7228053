//! Defines [`Resources`], the list of names that one lock covers.
//!
//! Most of this file consists of conversions, so that callers can pass one name or several in any common
//! string or collection type. The conversions cannot fail. The lock manager validates the names later, before
//! it sends a request.

use std::{borrow::Cow, fmt, iter::Map, slice, sync::Arc};

use crate::{formatting::Excerpt, validation_error::InvalidRequest};

/// The names of the resources that one lock covers, in the order in which you gave them.
///
/// You rarely create this type yourself, because methods such as [`Redlock::lock`](crate::Redlock::lock)
/// accept anything that converts into it. Clones are cheap.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
/// let ttl = Duration::from_secs(10);
/// let one = redlock.lock("account:1", ttl).await?;
/// let two = redlock.lock(["account:2", "account:3"], ttl).await?;
///
/// let names: Vec<String> = (4..8).map(|id| format!("account:{id}")).collect();
/// let many = redlock.lock(&names, ttl).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Names and keys
///
/// A resource's key on every server is the manager's [`key_prefix`](crate::RedlockBuilder::key_prefix), if
/// there is one, followed by the unchanged name. With the prefix `locks:`, the name `report` has the key
/// `locks:report`. The resources that a lock, an error or [`LockParts`](crate::LockParts) reports are the
/// full keys, including the prefix.
///
/// A call fails with [`InvalidRequest`] if it has no names, an empty name, a repeated name, or a name that
/// begins with the key prefix. It also fails if it has more than 10,000 names, a key of more than 64 KiB, or
/// more than 4 MiB of keys in total. Nothing is sent to the servers in that case.
///
/// # Conversions
///
/// * A single name can be a `&str`, `String`, `Box<str>`, `Arc<str>` or `Cow<str>`, or a reference to one of
///   these.
/// * A borrowed array, slice or vector can contain any of those types.
/// * An owned array or vector must contain a type that converts into `String`. `&&str` and `Arc<str>` do not,
///   so pass a collection of those by reference.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Resources(Arc<[String]>);

impl Resources {
    /// Returns the names as a slice.
    ///
    /// # Examples
    ///
    /// ```
    /// let resources = redlock_core::Resources::from(["b", "a"]);
    /// assert_eq!(resources.as_slice(), ["b", "a"]);
    /// ```
    #[must_use]
    pub fn as_slice(&self) -> &[String] {
        &self.0
    }

    /// Returns an iterator over the names.
    ///
    /// # Examples
    ///
    /// ```
    /// let resources = redlock_core::Resources::from(["b", "a"]);
    /// assert!(resources.iter().any(|name| name == "a"));
    /// ```
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Returns the number of names.
    ///
    /// # Examples
    ///
    /// ```
    /// assert_eq!(redlock_core::Resources::from(["b", "a"]).len(), 2);
    /// ```
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no names. The lock manager never sends a backend a request without names.
    ///
    /// # Examples
    ///
    /// ```
    /// assert!(!redlock_core::Resources::from("a").is_empty());
    /// ```
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keys for these names, by putting `prefix` before each name. An empty name stays empty, so
    /// that `validate` still rejects it.
    pub(crate) fn with_prefix(&self, prefix: &str) -> Self {
        let key = |name: &str| if name.is_empty() { String::new() } else { format!("{prefix}{name}") };
        self.iter().map(key).collect()
    }

    /// Checks that there is at least one name, and that no name is empty or repeated.
    pub(crate) fn validate(&self) -> Result<(), InvalidRequest> {
        if self.0.is_empty() {
            return Err(InvalidRequest::NoResources);
        }
        if self.iter().any(str::is_empty) {
            return Err(InvalidRequest::EmptyResource);
        }
        if self.0.len() == 1 {
            return Ok(());
        }
        let mut sorted: Vec<&str> = self.iter().collect();
        sorted.sort_unstable();
        match sorted.array_windows().find(|[name, next]| name == next) {
            Some(&[name, _]) => Err(InvalidRequest::DuplicateResource { name: name.to_owned() }),
            None => Ok(()),
        }
    }
}

/// Prints the same text as `Display`, in square brackets.
impl fmt::Debug for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{self}]")
    }
}

/// Prints the first four names in quotes, followed by a count of the rest, as in
/// `"a", "b", "c", "d" and 2 more`. Very long names are truncated.
impl fmt::Display for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, name) in self.0.iter().take(MAX_DISPLAYED_NAMES).enumerate() {
            let separator = if position == 0 { "" } else { ", " };
            write!(f, "{separator}{:?}", Excerpt(name))?;
        }
        match self.0.len().saturating_sub(MAX_DISPLAYED_NAMES) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

impl From<&str> for Resources {
    fn from(name: &str) -> Self {
        Self::from(name.to_owned())
    }
}

impl From<String> for Resources {
    fn from(name: String) -> Self {
        Self(Arc::new([name]))
    }
}

/// Implements `From` for types that contain a single name. The list includes references, because iterators
/// over collections of names yield them.
macro_rules! from_one_name {
    ($($Name:ty),*) => {$(
        impl From<$Name> for Resources {
            fn from(name: $Name) -> Self {
                Self::from(AsRef::<str>::as_ref(&name))
            }
        }
    )*};
}

from_one_name!(&String, &&str, Box<str>, &Box<str>, Arc<str>, &Arc<str>, Cow<'_, str>, &Cow<'_, str>);

impl<S: Into<String>> From<Vec<S>> for Resources {
    fn from(names: Vec<S>) -> Self {
        names.into_iter().collect()
    }
}

impl<S: Into<String>, const N: usize> From<[S; N]> for Resources {
    fn from(names: [S; N]) -> Self {
        names.into_iter().collect()
    }
}

impl<S: AsRef<str>> From<&[S]> for Resources {
    fn from(names: &[S]) -> Self {
        names.iter().map(AsRef::as_ref).collect()
    }
}

impl<S: AsRef<str>, const N: usize> From<&[S; N]> for Resources {
    fn from(names: &[S; N]) -> Self {
        names[..].into()
    }
}

impl<S: AsRef<str>> From<&Vec<S>> for Resources {
    fn from(names: &Vec<S>) -> Self {
        names[..].into()
    }
}

impl<'a> IntoIterator for &'a Resources {
    type Item = &'a str;
    type IntoIter = Map<slice::Iter<'a, String>, fn(&'a String) -> &'a str>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter().map(String::as_str)
    }
}

impl<S: Into<String>> FromIterator<S> for Resources {
    fn from_iter<I: IntoIterator<Item = S>>(names: I) -> Self {
        Self(names.into_iter().map(Into::into).collect())
    }
}

/// The number of names that `Display` prints before it summarizes the rest as "and N more".
const MAX_DISPLAYED_NAMES: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversions_from_collections_preserve_the_order_of_names() {
        let expected = ["b", "a"];
        for resources in [
            Resources::from(["b", "a"]),
            Resources::from(vec!["b".to_owned(), "a".to_owned()]),
            Resources::from(&expected[..]),
            Resources::from(&expected),
            Resources::from(&expected.to_vec()),
            expected.into_iter().collect(),
        ] {
            assert_eq!(resources.as_slice(), expected);
            assert_eq!((&resources).into_iter().collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn all_standard_string_types_convert_into_resources() {
        let (string, shared, boxed) = ("b".to_owned(), Arc::<str>::from("b"), Box::<str>::from("b"));
        let cow = Cow::Borrowed("b");
        for resources in [
            "b".into(),
            (&"b").into(),
            (&string).into(),
            (&shared).into(),
            (&boxed).into(),
            (&cow).into(),
            [&shared, &shared][..1].into(),
            (&[&boxed]).into(),
            (&vec![&cow]).into(),
            (&["b"].iter().collect::<Vec<&&str>>()).into(),
            slice::from_ref(&shared).into(),
            [boxed.clone()].into(),
            vec![cow.clone()].into(),
            string.into(),
            shared.into(),
            boxed.into(),
            cow.into(),
        ] {
            let resources: Resources = resources;
            assert_eq!(resources.as_slice(), ["b"]);
        }
    }

    #[test]
    fn validation_rejects_empty_list_empty_name_and_duplicates() {
        assert_eq!(Resources::from(Vec::<String>::new()).validate(), Err(InvalidRequest::NoResources));
        assert_eq!(Resources::from(["a", ""]).validate(), Err(InvalidRequest::EmptyResource));
        assert_eq!(
            Resources::from(["a", "b", "a"]).validate(),
            Err(InvalidRequest::DuplicateResource { name: "a".to_owned() })
        );
        assert_eq!(Resources::from(["a", "b", "A", " "]).validate(), Ok(()));
    }

    #[test]
    fn invalid_names_are_still_rejected_with_a_key_prefix() {
        let keys = |names: &[&str]| Resources::from(names).with_prefix("p:");
        assert_eq!(keys(&["b", "p:a"]).as_slice(), ["p:b", "p:p:a"]);
        assert_eq!(keys(&[]).validate(), Err(InvalidRequest::NoResources));
        assert_eq!(keys(&["a", ""]).validate(), Err(InvalidRequest::EmptyResource));
        let name = "p:a".to_owned();
        assert_eq!(keys(&["a", "a"]).validate(), Err(InvalidRequest::DuplicateResource { name }));
    }

    #[test]
    fn display_quotes_names_and_shows_at_most_four() {
        assert_eq!(Resources::from("a\n").to_string(), r#""a\n""#);
        assert_eq!(Resources::from(["a", "b"]).to_string(), r#""a", "b""#);
        assert_eq!(
            Resources::from(["a", "b", "c", "d", "e", "f"]).to_string(),
            r#""a", "b", "c", "d" and 2 more"#
        );
    }
}
