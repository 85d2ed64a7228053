//! What TLS needs.

/// Installs a crypto provider for TLS connections, if there is none. redis-rs brings none, and rustls panics
/// when it finds none, or two.
#[cfg(any(feature = "smol-rustls", feature = "tokio-rustls"))]
pub(crate) fn install_crypto_provider() {
    use rustls::crypto::{CryptoProvider, ring};

    // rustls prefers aws-lc, for its post-quantum algorithms. A program that wants it installs it, and keeps it.
    #[allow(deprecated, reason = "of rustls 0.23.48 and later")]
    let provider = ring::default_provider;
    if CryptoProvider::get_default().is_none() {
        // An error means that another thread was faster, which is as good.
        let _ = provider().install_default();
    }
}

#[cfg(not(any(feature = "smol-rustls", feature = "tokio-rustls")))]
pub(crate) fn install_crypto_provider() {}
