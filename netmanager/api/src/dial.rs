//! Opens TCP connections to leads and relays.

use std::io;

use tokio::net::TcpStream;

/// Connects to `HOST:PORT`.
///
/// # Errors
/// When no connection comes about.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    TcpStream::connect(address).await
}
