//! Telemetry for one lock, extend or unlock call, from its first poll until it returns or is cancelled. A
//! `Call` runs the call's work inside a span, and then reports the outcome and the duration.

use std::{future::Future, num::NonZeroU64};

#[cfg(feature = "tracing")]
use super::events;
use super::{Telemetry, ignore_panics, labels::Label, moment::Moment};
use crate::{error::Error, resources::Resources, runtime::Runtime, token::Token};

/// The kind of call, which determines the span's name and the metrics that count the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    Lock,
    /// An extension, whether manual or automatic. Taking over a lock with `from_parts` also counts, because
    /// it extends the lock.
    Extend,
    Unlock,
}

/// Tracks one lock, extend or unlock call. If this value is dropped before the call has ended, it reports the
/// call as cancelled.
pub(crate) struct Call<'a> {
    telemetry: &'a Telemetry,
    kind: CallKind,
    clock: &'a dyn Runtime,
    resources: &'a Resources,
    start: Moment,
    #[cfg(feature = "tracing")]
    span: events::Span,
    /// Whether the call's outcome has been reported.
    ended: bool,
}

impl<'a> Call<'a> {
    /// Starts timing a call, and creates its span. Pass the lock's `token` if the lock is already held.
    pub(crate) fn begin(
        telemetry: &'a Telemetry,
        kind: CallKind,
        clock: &'a dyn Runtime,
        resources: &'a Resources,
        token: Option<&Token>,
    ) -> Self {
        Self {
            telemetry,
            kind,
            clock,
            resources,
            start: Moment::now(clock),
            #[cfg(feature = "tracing")]
            span: events::span(kind, telemetry.label.as_deref(), resources, token),
            ended: false,
        }
    }

    /// Runs `work` inside the call's span, and reports the result. `to_outcome` converts a successful result
    /// into the outcome to report.
    ///
    /// `work` is a closure so that its future is created in the place where it is awaited. If the future were
    /// passed in by value, each wrapping future would reserve space for another copy of it.
    pub(crate) fn instrument<T, F>(
        self,
        work: impl FnOnce() -> F,
        to_outcome: impl FnOnce(&T) -> Outcome<'_>,
    ) -> impl Future<Output = Result<T, Error>>
    where
        F: Future<Output = Result<T, Error>>,
    {
        #[cfg(feature = "tracing")]
        let span = self.span.clone();
        let work = async move {
            let mut call = self;
            #[cfg(feature = "tracing")]
            events::call_started(call.resources);
            let result = work().await;
            call.end(match &result {
                Ok(value) => to_outcome(value),
                Err(Error::Lost(_)) if call.kind == CallKind::Unlock => Outcome::NotHeld,
                Err(error) => Outcome::Failed(error),
            });
            result
        };
        #[cfg(feature = "tracing")]
        let work = events::in_span(span, work);
        work
    }

    /// Reports the call's outcome and duration.
    fn end(&mut self, outcome: Outcome<'_>) {
        self.ended = true;
        let elapsed = Moment::now(self.clock).since(self.start);
        #[cfg(feature = "tracing")]
        events::call_ended(
            &self.span,
            outcome.label(),
            outcome.attempts(),
            outcome.holder(),
            outcome.fence(),
            elapsed,
        );
        #[cfg(feature = "metrics-0_25")]
        self.telemetry.metrics.call_ended(self.kind, outcome.label(), elapsed);
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if !self.ended {
            ignore_panics(|| self.end(Outcome::Cancelled));
        }
    }
}

/// The way in which a call ended, which becomes the `outcome` of its span and its metrics.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome<'a> {
    Granted {
        attempts: u32,
        token: &'a Token,
        fence: Option<NonZeroU64>,
    },
    Extended,
    Released,
    /// An unlock found that the lock had been lost.
    NotHeld,
    /// The lock was unlocked before its `min_hold` had passed, so its keys stay until they expire.
    Kept,
    Failed(&'a Error),
    /// The caller dropped the call's future before it completed.
    Cancelled,
}

impl Outcome<'_> {
    fn attempts(&self) -> Option<u32> {
        match self {
            Self::Granted { attempts, .. } => Some(*attempts),
            Self::Failed(error) => error.report().map(|report| report.attempts),
            Self::Extended | Self::Released | Self::NotHeld | Self::Kept | Self::Cancelled => None,
        }
    }

    fn fence(&self) -> Option<NonZeroU64> {
        if let Self::Granted { fence, .. } = self { *fence } else { None }
    }

    /// Returns the lock token of a newly acquired lock. Other calls know their token from the start, so their
    /// spans already contain its prefix.
    fn holder(&self) -> Option<&Token> {
        match self {
            Self::Granted { token, .. } => Some(token),
            _ => None,
        }
    }
}

impl Label for Outcome<'_> {
    fn label(&self) -> &'static str {
        match self {
            Self::Granted { .. } => "granted",
            Self::Extended => "extended",
            Self::Released => "released",
            Self::NotHeld => "not_held",
            Self::Kept => "kept",
            Self::Failed(error) => error.label(),
            Self::Cancelled => "cancelled",
        }
    }
}
