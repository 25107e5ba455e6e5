//! Connections to a store, direct or through an HTTP proxy. The environment names the proxy
//! (`HTTP_PROXY`, `HTTPS_PROXY`, `NO_PROXY`, in upper or lower case).
//!
//! For an http store, requests go to the proxy with an absolute URL. For an https store, the proxy
//! only tunnels bytes (CONNECT). Loopback addresses always bypass the proxy.

use super::guard::{BoxError, Guard};
use crate::progress::SendMeter;
use efc_common::{Error, Kind, Result};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderValue, Uri};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::dns::{GaiResolver, Name};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpStream;
use tower_service::Service;

/// Opens connections to one store, after the guard has checked its address.
#[derive(Clone)]
pub(crate) struct StoreConnector {
    guard: Arc<Guard>,
    timeout: Duration,
    proxy: Option<Intercept>,
}

/// Reads the proxy settings from the environment.
pub(super) fn from_env() -> Matcher {
    let value = |name: &str| std::env::var(name.to_ascii_lowercase()).or_else(|_| std::env::var(name));
    let value = |name: &str| value(name).unwrap_or_default();
    Matcher::builder().http(value("HTTP_PROXY")).https(value("HTTPS_PROXY")).no(value("NO_PROXY")).build_lossy()
}

impl StoreConnector {
    /// Chooses how to connect to `store`. Also returns the `Proxy-Authorization` header if each
    /// request needs one.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the proxy does not use plain HTTP.
    pub(super) fn to(
        store: &Uri,
        guard: Arc<Guard>,
        timeout: Duration,
        proxies: &Matcher,
    ) -> Result<(StoreConnector, Option<HeaderValue>)> {
        let host = store.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let proxy = if is_loopback { None } else { proxies.intercept(store) };
        let Some(proxy) = proxy else {
            return Ok((StoreConnector { guard, timeout, proxy: None }, None));
        };
        if proxy.uri().scheme_str() != Some("http") {
            let text = format!(
                "the environment names the proxy {} for {store}: only http:// proxies are supported; add the \
                 host to NO_PROXY to bypass it",
                proxy.uri()
            );
            return Err(Error::new(Kind::Invalid, text));
        }
        tracing::debug!(proxy = %proxy.uri(), %store, "the store is reached through a proxy");
        let auth = if store.scheme_str() == Some("http") { proxy.basic_auth().cloned() } else { None };
        Ok((StoreConnector { guard, timeout, proxy: Some(proxy) }, auth))
    }

    async fn connect(self, store: Uri) -> std::result::Result<StoreConnection, BoxError> {
        let host = store.host().unwrap_or_default();
        let (io, is_proxied) = match &self.proxy {
            None => {
                let allowed = Resolved(self.guard.resolve(host).await?);
                (self.tcp(allowed).call(store).await?, false)
            }
            Some(proxy) => {
                self.guard.check_proxied(host).await?;
                let mut tcp = self.tcp(GaiResolver::new());
                if store.scheme_str() == Some("http") {
                    (tcp.call(proxy.uri().clone()).await?, true)
                } else {
                    let tunnel = Tunnel::new(proxy.uri().clone(), tcp);
                    let mut tunnel = proxy.basic_auth().cloned().into_iter().fold(tunnel, Tunnel::with_auth);
                    (tunnel.call(store).await?, false)
                }
            }
        };
        Ok(StoreConnection { meter: SendMeter::new(io.inner()), io, is_proxied })
    }

    fn tcp<R>(&self, resolver: R) -> HttpConnector<R> {
        #[cfg_attr(not(test), expect(clippy::disallowed_methods, reason = "`connect` has asked the guard"))]
        let mut tcp = HttpConnector::new_with_resolver(resolver);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(Duration::from_secs(60)));
        tcp.set_connect_timeout(Some(self.timeout));
        tcp.enforce_http(false);
        tcp
    }
}

/// A resolver that returns addresses which are already known.
#[derive(Clone)]
struct Resolved(Vec<SocketAddr>);

impl Service<Name> for Resolved {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = Infallible;
    type Future = Ready<std::result::Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Name) -> Self::Future {
        ready(Ok(self.0.clone().into_iter()))
    }
}

impl Service<Uri> for StoreConnector {
    type Response = StoreConnection;
    type Error = BoxError;
    type Future = BoxFuture<'static, std::result::Result<StoreConnection, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, store: Uri) -> Self::Future {
        self.clone().connect(store).boxed()
    }
}

/// A connection that tells hyper whether it leads to a forwarding proxy, which needs absolute URLs.
/// It also passes a weak reference to its meter to each request.
pub(crate) struct StoreConnection {
    meter: Arc<SendMeter>,
    io: TokioIo<TcpStream>,
    is_proxied: bool,
}

impl Connection for StoreConnection {
    fn connected(&self) -> Connected {
        self.io.connected().proxy(self.is_proxied).extra(Arc::downgrade(&self.meter))
    }
}

impl Read for StoreConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: ReadBufCursor<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl Write for StoreConnection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<std::io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        if let Poll::Ready(Ok(bytes)) = written {
            self.meter.wrote(bytes);
        }
        written
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connector_for(store: &str) -> Result<(StoreConnector, Option<HeaderValue>)> {
        let proxies = Matcher::builder().http("http://me:secret@proxy:3128").https("proxy:3129").no("10.0.0.0/8,.near");
        StoreConnector::to(&store.parse().expect("a store"), Arc::default(), Duration::ZERO, &proxies.build_lossy())
    }

    #[test]
    fn loopback_and_no_proxy_hosts_bypass_the_proxy() {
        for near in
            ["http://10.1.2.3:9000", "https://s3.near", "http://localhost:9000", "http://127.0.0.1", "http://[::1]:1"]
        {
            assert!(matches!(connector_for(near), Ok((StoreConnector { proxy: None, .. }, None))), "{near}");
        }
        assert!(matches!(connector_for("http://s3.far"), Ok((StoreConnector { proxy: Some(_), .. }, Some(_)))));
        assert!(matches!(connector_for("https://s3.far"), Ok((StoreConnector { proxy: Some(_), .. }, None))));
        let socks = Matcher::builder().all("socks5://proxy:1080").build_lossy();
        let refused =
            StoreConnector::to(&"http://s3.far".parse().expect("a store"), Arc::default(), Duration::ZERO, &socks);
        assert!(refused.is_err_and(|e| e.is(Kind::Invalid) && e.message().contains("socks5://proxy:1080")));
    }
}
