//! Makes sure that rustls has a crypto provider before the adapter opens a TLS connection.
//!
//! redis-rs does not choose a provider. Unless the program has installed one, rustls picks a provider from
//! its Cargo features, and panics if they enable none or more than one.

/// Installs ring as the default crypto provider of the process, unless a provider is already installed.
pub(crate) fn install_crypto_provider() {
    #[cfg(any(feature = "smol-rustls", feature = "tokio-rustls"))]
    {
        use rustls::crypto::{CryptoProvider, ring};

        // rustls recommends aws-lc instead of ring, because aws-lc has post-quantum algorithms. A program
        // that wants aws-lc can install it first, and this function then leaves it in place.
        #[allow(deprecated, reason = "rustls deprecates the ring provider since 0.23.48")]
        let provider = ring::default_provider;
        if CryptoProvider::get_default().is_none() {
            // Ignore the error, which only means that another thread has just installed a provider.
            let _ = provider().install_default();
        }
    }
}
