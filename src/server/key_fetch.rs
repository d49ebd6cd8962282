//! Fetches a key set over HTTP, within bounds of time and size. It follows no redirect and uses no proxy.

use std::error::Error;

use bytes::Bytes;
use felix_uring_protocol::auth::key_ring::{Fetched, FETCH_TIMEOUT};
use felix_uring_protocol::catalog::trust::{KeySource, KeyUrl};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::header::{ACCEPT, HOST, USER_AGENT};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

const MAX_BODY_BYTES: usize = 256 << 10;

type AnyResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The error is a message for operators.
pub async fn fetch(source: &KeySource) -> Result<Fetched, String> {
    let set = async {
        match source {
            KeySource::Jwks(url) => get(url).await,
            KeySource::Issuer(issuer) => {
                let url = format!(
                    "{}/.well-known/openid-configuration",
                    issuer.trim_end_matches('/')
                );
                get(key_set_url(issuer, &get(&url).await?)?).await
            }
        }
    };
    let late = |_| {
        format!(
            "{} has not answered within {} s",
            source.url(),
            FETCH_TIMEOUT.as_secs()
        )
    };
    let set = tokio::time::timeout(FETCH_TIMEOUT, set)
        .await
        .map_err(late)??;
    Ok(Fetched {
        source: source.clone(),
        fetched_s: crate::host::wall_us() / 1_000_000,
        set,
    })
}

fn key_set_url<'a>(issuer: &str, discovery: &'a Value) -> Result<&'a str, String> {
    if discovery["issuer"] != issuer {
        return Err(format!(
            "{issuer} calls itself {:.200}; the catalog must have exactly that URL",
            discovery["issuer"].to_string()
        ));
    }
    let url = discovery["jwks_uri"]
        .as_str()
        .ok_or("the discovery document has no jwks_uri")?;
    let is_loopback = |url| KeyUrl::parse(url).is_ok_and(|it| it.is_loopback);
    match is_loopback(url) && !is_loopback(issuer) {
        true => Err(format!(
            "{issuer} names a key set on this host; set the issuer's jwks_url if that is intended"
        )),
        false => Ok(url),
    }
}

async fn get(url: &str) -> Result<Value, String> {
    let answer = async {
        let url = KeyUrl::parse(url)?;
        let port = url
            .uri
            .port_u16()
            .unwrap_or(if url.has_tls { 443 } else { 80 });
        let stream = TcpStream::connect((&*url.host, port)).await?;
        if url.has_tls {
            let tls = tokio_rustls::TlsConnector::from(crate::tls::admin::system_client_config()?);
            exchange(
                tls.connect(url.host.clone().try_into()?, stream).await?,
                &url,
            )
            .await
        } else if stream.peer_addr()?.ip().is_loopback() {
            exchange(stream, &url).await
        } else {
            Err("the name is not this host's; use https".into())
        }
    };
    answer.await.map_err(|error| format!("{url:.200}: {error}"))
}

async fn exchange(stream: impl AsyncRead + AsyncWrite + Unpin, url: &KeyUrl) -> AnyResult<Value> {
    let request = Request::get(url.uri.path_and_query().map_or("/", |it| it.as_str()))
        .header(HOST, url.uri.authority().map_or("", |it| it.as_str()))
        .header(ACCEPT, "application/json, application/jwk-set+json")
        .header(USER_AGENT, "felix-uring")
        .body(Empty::<Bytes>::new())?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let answer = async {
        let response = sender.send_request(request).await?;
        if response.status() != StatusCode::OK {
            return Err(format!("the answer is {}", response.status()).into());
        }
        let body = Limited::new(response.into_body(), MAX_BODY_BYTES)
            .collect()
            .await?
            .to_bytes();
        serde_json::from_slice(&body)
            .map_err(|error| format!("the answer is not JSON: {error}").into())
    };
    // The connection can end before its answer is taken, and its errors reach the answer.
    let drive = async {
        let _ = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        answer = answer => answer,
        never = drive => never,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn redirects_and_endless_answers_are_refused() {
        let endless = format!("200 OK\r\n\r\n{}", " ".repeat(MAX_BODY_BYTES + 1));
        for (answer, says) in [
            ("302 Found\r\nlocation: /other\r\n\r\n".to_owned(), "302"),
            (endless, "limit"),
            ("200 OK\r\n\r\n{".into(), "within 5 s"),
        ] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let source = KeySource::Jwks(format!("http://{}", listener.local_addr().unwrap()));
            let server = std::thread::spawn(move || {
                let mut stream = listener.accept().unwrap().0;
                BufReader::new(&stream)
                    .lines()
                    .find(|it| it.as_ref().unwrap().is_empty());
                let _ = write!(stream, "HTTP/1.1 {answer}");
                stream
            });
            let error = fetch(&source).await.unwrap_err();
            assert!(error.contains(says), "{error}");
            server.join().unwrap();
        }
    }

    #[test]
    fn discovery_names_its_own_issuer_and_nothing_on_this_host() {
        let check = |issuer, keys| {
            key_set_url(
                "https://a.invalid",
                &json!({"issuer": issuer, "jwks_uri": keys}),
            )
            .is_ok()
        };
        assert!(check("https://a.invalid", "https://keys.invalid"));
        assert!(!check("https://a.invalid/", "https://keys.invalid"));
        assert!(!check("https://a.invalid", "http://localhost/keys"));
    }
}
