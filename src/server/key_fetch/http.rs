//! Gets JSON documents with hyper's client, within bounds of time and size. It follows no redirect.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::error::Error;
use std::future::{Future, ready};
use std::iter;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_catalog::auth::key_ring::FETCH_TIMEOUT;
use felix_uring_catalog::trust::KeyUrl;
use felix_uring_protocol::text::without_byte_order_mark;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::header::{ACCEPT, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connect, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioExecutor;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::race::first_success;

pub(super) const MAX_BODY_BYTES: usize = 256 << 10;
/// How long an address is tried alone before the next one is tried too.
const HEAD_START: Duration = Duration::from_millis(500);
/// All addresses of a name are tried within this time, which leaves a fetch time for both its requests.
const ALL_TRIED_WITHIN: Duration = Duration::from_millis(1500);

type AnyResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The client for the requests of one fetch.
pub(super) struct Http {
    tls: ClientConfig,
    has_authorities: bool,
    deadline: Instant,
}

impl Http {
    /// Uses the host's authorities or `SSL_CERT_FILE`, and `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`.
    pub(super) fn from_env() -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        // Unlike the broker's own provider, this one has the suites of TLS 1.2, where many load balancers end.
        let provider = crate::tls::ring_provider();
        let tls = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        Ok(Self {
            has_authorities: !roots.is_empty(),
            tls: tls.with_root_certificates(roots).with_no_client_auth(),
            deadline: Instant::now() + FETCH_TIMEOUT,
        })
    }

    /// The error is a message for operators, without the proxy's password.
    pub(super) async fn get(&self, text: &str) -> Result<Value, String> {
        let url = KeyUrl::parse(text).map_err(|why| format!("{text:.200}: {why}"))?;
        if url.has_tls && !self.has_authorities {
            return Err(format!(
                "{text:.200}: this host has no certificate authorities; install ca-certificates, or name a file of \
                 them in SSL_CERT_FILE"
            ));
        }
        let proxy = proxy_for(&url, |name| std::env::var(name).ok()).map_err(|variable| {
            // Its value may hold a password.
            format!(
                "{text:.200}: {variable} is not the URL of a proxy; write it like http://HOST:PORT, with special \
                 characters of a password as %XX"
            )
        })?;
        let answer = async {
            let addresses = self.in_time(first_hop(&url, proxy.as_ref())).await?;
            let attempt = |address| self.in_time(self.get_at(address, &url.uri, proxy.as_ref()));
            // hyper would race only the TCP handshakes, which a load balancer without a working server still completes.
            let head_start = HEAD_START.min(ALL_TRIED_WITHIN / addresses.len() as u32);
            let raced = first_success(addresses.into_iter().map(attempt), head_start).await;
            raced.map_err(|errors| Vec::from_iter(BTreeSet::from_iter(errors)).join("; "))
        };
        answer.await.map_err(|why| match &proxy {
            Some(proxy) => format!(
                "{text:.200} through the proxy {}: {why}",
                host_of(proxy.uri())
            ),
            None => format!("{text:.200}: {why}"),
        })
    }

    async fn in_time<T>(&self, work: impl Future<Output = AnyResult<T>>) -> Result<T, String> {
        match timeout_at(self.deadline, work).await {
            Ok(result) => result.map_err(|error| with_causes(&*error)),
            Err(_) => Err(format!("no answer within {} s", FETCH_TIMEOUT.as_secs())),
        }
    }

    /// `address` is the proxy's, if there is one.
    async fn get_at(
        &self,
        address: SocketAddr,
        uri: &Uri,
        proxy: Option<&Intercept>,
    ) -> AnyResult<Value> {
        let resolver = tower::service_fn(move |_| ready(Ok::<_, Infallible>(iter::once(address))));
        let mut tcp = HttpConnector::new_with_resolver(resolver);
        tcp.enforce_http(false);
        let Some(proxy) = proxy else {
            return get_json(self.with_tls(tcp), uri).await;
        };
        let mut tunnel = Tunnel::new(proxy.uri().clone(), self.with_tls(tcp));
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        get_json(self.with_tls(tunnel), uri).await
    }

    fn with_tls<C>(&self, connector: C) -> HttpsConnector<C> {
        HttpsConnectorBuilder::new()
            .with_tls_config(self.tls.clone())
            .https_or_http()
            .enable_http1()
            .wrap_connector(connector)
    }
}

/// The first of these variables that is not empty. `Matcher::from_env` would let an empty one hide the next.
fn first_set(
    names: &[&'static str],
    variable: impl Fn(&str) -> Option<String>,
) -> Option<(&'static str, String)> {
    let mut set = names
        .iter()
        .filter_map(|name| Some((*name, variable(name)?)));
    set.find(|(_, value)| !value.is_empty())
}

/// The proxy for `url`, if it needs one. The error is the name of a variable that cannot be parsed.
fn proxy_for(
    url: &KeyUrl,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Option<Intercept>, &'static str> {
    let names = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"];
    // A proxy would reach its own loopback, and could alter an answer without TLS.
    let Some((name, proxy)) = first_set(&names, &variable).filter(|_| !url.is_loopback) else {
        return Ok(None);
    };
    let exempt = first_set(&["NO_PROXY", "no_proxy"], &variable);
    let exempt = exempt.map_or(String::new(), |(_, hosts)| hosts);
    let intercept = |proxy: &str| {
        let builder = Matcher::builder().https(proxy).no(exempt.as_str());
        Ok(builder.build_strict().or(Err(name))?.intercept(&url.uri))
    };
    // A host that needs no proxy is not held up by a broken variable.
    match intercept("http://proxy")? {
        Some(_) => intercept(&proxy),
        None => Ok(None),
    }
}

fn host_of(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// The addresses of the proxy, or else of the URL's host. The connector adds the port.
async fn first_hop(url: &KeyUrl, proxy: Option<&Intercept>) -> AnyResult<Vec<SocketAddr>> {
    let uri = proxy.map_or(&url.uri, Intercept::uri);
    if !matches!(uri.scheme_str(), Some("http" | "https")) {
        return Err(
            "SOCKS is not supported; name an HTTP proxy in HTTPS_PROXY, or the host in NO_PROXY"
                .into(),
        );
    }
    let found = tokio::net::lookup_host((host_of(uri), 0)).await?;
    let addresses =
        Vec::from_iter(found.filter(|address| url.has_tls || address.ip().is_loopback()));
    if addresses.is_empty() {
        return Err("the name is not this host's; use https".into());
    }
    Ok(addresses)
}

async fn get_json(
    connector: impl Connect + Clone + Send + Sync + 'static,
    uri: &Uri,
) -> AnyResult<Value> {
    let request = Request::get(uri)
        .header(ACCEPT, "application/json, application/jwk-set+json")
        .header(USER_AGENT, "felix-uring")
        .body(Empty::<Bytes>::new())?;
    let client = Client::builder(TokioExecutor::new())
        .pool_max_idle_per_host(0)
        .build(connector);
    let response = client.request(request).await?;
    if response.status() != StatusCode::OK {
        return Err(format!("the answer is {}", response.status()).into());
    }
    let body = Limited::new(response.into_body(), MAX_BODY_BYTES);
    let body = body.collect().await?.to_bytes();
    let json = without_byte_order_mark(&body[..]);
    serde_json::from_slice(json).map_err(|error| format!("the answer is not JSON: {error}").into())
}

/// hyper's own message only names the step that failed.
fn with_causes(error: &(dyn Error + 'static)) -> String {
    let chain = iter::successors(Some(error), |&error| error.source());
    Vec::from_iter(chain.map(ToString::to_string)).join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_that_cannot_be_parsed_is_not_passed_over() {
        let check = |url: &str, variables: &[(&str, &str)]| {
            let value = |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.to_owned());
            proxy_for(&KeyUrl::parse(url).unwrap(), value).err()
        };
        let remote = "https://keys.example/jwks";
        for broken in ["http://proxy host:3128", "htp://proxy:3128", "http://"] {
            let https = [("HTTPS_PROXY", broken), ("ALL_PROXY", "http://other")];
            assert_eq!(check(remote, &https), Some("HTTPS_PROXY"), "{broken}");
            assert_eq!(check(remote, &[("all_proxy", broken)]), Some("all_proxy"));
            assert_eq!(check(remote, &[https[0], ("NO_PROXY", ".example")]), None);
            assert_eq!(check("http://127.0.0.1:1/jwks", &https), None);
        }
        for usable in ["", "proxy:3128", "http://user:p%40ss@proxy:3128"] {
            assert_eq!(check(remote, &[("HTTPS_PROXY", usable)]), None, "{usable}");
        }
    }

    #[test]
    fn an_empty_variable_hides_no_other() {
        let variable = |name: &str| match name {
            "HTTPS_PROXY" => Some(String::new()),
            "https_proxy" => Some("http://proxy:3128".to_owned()),
            _ => None,
        };
        let url = KeyUrl::parse("https://keys.example/jwks").unwrap();
        let proxy = proxy_for(&url, variable).unwrap().unwrap();
        assert_eq!(proxy.uri().host(), Some("proxy"));
    }
}
