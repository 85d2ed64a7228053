//! Forwards every method of [`LockBackend`] to another backend, for wrappers and for `Arc` and `Box`.

use std::sync::Arc;

use super::LockBackend;

/// Generates all methods of a [`LockBackend`] except `name`, each of which forwards to another backend.
///
/// Use this macro to wrap a backend. It also covers the methods that later versions add to the trait.
///
/// With `through method`, every request passes through that async method of the wrapper, which can log, time,
/// delay or fail it. The method receives the name of the request, such as `"acquire"`, and a future that
/// sends it. Await that future first, because requests must stay [in order](LockBackend#clause-5-in-order).
/// If you must wait before it, wait equally long for every request. If the method limits concurrency, exempt
/// `"watch"`, because a watch can wait for a long time. If watches hold every permit, no lock can be
/// extended.
///
/// You cannot override a generated method. To change requests, for example to prefix their keys, write every
/// method by hand. A generated method would omit the prefix, and could give a lock to two holders.
///
/// # Examples
///
/// ```
/// use redlock_core::node::{BackendError, LockBackend, pass_on_requests};
///
/// #[derive(Debug)]
/// struct Logged<B>(B);
///
/// impl<B: LockBackend> LockBackend for Logged<B> {
///     pass_on_requests! { |this| this.0, through log }
///
///     fn name(&self) -> Option<&str> {
///         self.0.name()
///     }
/// }
///
/// impl<B> Logged<B> {
///     async fn log<T>(
///         &self,
///         name: &str,
///         request: impl Future<Output = Result<T, BackendError>>,
///     ) -> Result<T, BackendError> {
///         request.await.inspect_err(|error| eprintln!("{name} failed: {}", error.kind()))
///     }
/// }
/// ```
#[macro_export]
macro_rules! pass_on_requests {
    (|$this:ident| $to:expr $(, through $hook:ident)?) => {
        $crate::pass_on_requests! { |$this| $to;
            acquire: Acquire => $crate::node::Answer<$crate::node::AcquireReply> $(, $hook)?;
            extend: Extend => $crate::node::Answer<$crate::node::AcquireReply> $(, $hook)?;
            release: Release => $crate::node::Answer<$crate::node::ReleaseReply> $(, $hook)?;
            replace: Replace => $crate::node::Answer<$crate::node::AcquireReply> $(, $hook)?;
            shorten: Shorten => $crate::node::AcquireReply $(, $hook)?;
            acquire_fenced: AcquireFenced => $crate::node::Answer<$crate::node::FencedReply> $(, $hook)?;
            raise: Raise => $crate::node::Answer<$crate::node::FencedReply> $(, $hook)?;
            hold_back: HoldBack => () $(, $hook)?;
            annotate: Annotate => () $(, $hook)?;
            inspect: Inspect => $crate::node::Answer<::std::vec::Vec<$crate::KeyState>> $(, $hook)?;
            watch: Watch => () $(, $hook)?;
        }

        fn can_shorten(&self) -> bool {
            let $this = self;
            $to.can_shorten()
        }

        fn can_fence(&self) -> bool {
            let $this = self;
            $to.can_fence()
        }

        fn can_share(&self) -> bool {
            let $this = self;
            $to.can_share()
        }

        fn can_annotate(&self) -> bool {
            let $this = self;
            $to.can_annotate()
        }

        fn timed_out(&self, timeout: ::std::time::Duration) -> $crate::BackendError {
            let $this = self;
            $to.timed_out(timeout)
        }

        fn has_connected(&self) -> bool {
            let $this = self;
            $to.has_connected()
        }
    };
    // These are the signatures that `async_trait` generates. Without a hook, no future is boxed twice.
    (|$this:ident| $to:expr; $($method:ident: $Request:ident => $Reply:ty $(, $hook:ident)?;)*) => {$(
        fn $method<'life0, 'life1, 'async_trait>(
            &'life0 self,
            request: $crate::node::$Request<'life1>,
        ) -> ::std::pin::Pin<
            ::std::boxed::Box<
                dyn ::std::future::Future<Output = ::std::result::Result<$Reply, $crate::BackendError>>
                    + ::std::marker::Send
                    + 'async_trait,
            >,
        >
        where
            'life0: 'async_trait,
            'life1: 'async_trait,
            Self: 'async_trait,
        {
            let $this = self;
            let reply = $to.$method(request);
            $(let reply = ::std::boxed::Box::pin(self.$hook(::std::stringify!($method), reply));)?
            reply
        }
    )*};
}

#[deny(clippy::missing_trait_methods, reason = "a default method would hide the inner backend's ability")]
impl<B: LockBackend + ?Sized> LockBackend for Arc<B> {
    pass_on_requests! { |this| (**this) }

    fn name(&self) -> Option<&str> {
        (**self).name()
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would hide the inner backend's ability")]
impl<B: LockBackend + ?Sized> LockBackend for Box<B> {
    pass_on_requests! { |this| (**this) }

    fn name(&self) -> Option<&str> {
        (**self).name()
    }
}
