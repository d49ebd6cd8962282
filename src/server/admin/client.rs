//! The client for admin ports: one GET with hyper, bounded in time and size. It follows no redirect.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::Request;
use hyper::header::{AUTHORIZATION, CONNECTION, HOST};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::config::AdminArgs;
use crate::race::first_success;
use crate::tls::admin::{client_config, read_tokens};

/// Longest answer read, in bytes.
const MAX_ANSWER_BYTES: usize = 32 << 20;
/// How long an address is tried alone. It is short, because some callers wait only a second.
const HEAD_START: Duration = Duration::from_millis(50);

/// An answer, whatever its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpResponse {
    pub status: u16,
    pub body: String,
}

impl HttpResponse {
    /// The body of the answer, if access was denied.
    pub fn refusal(&self) -> Option<&str> {
        matches!(self.status, 401 | 403).then(|| self.body.trim())
    }
}

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("{addr} cannot be reached: {source}")]
    Unreachable {
        addr: SocketAddr,
        source: std::io::Error,
    },
    #[error("{addr} did not answer within {timeout_ms} ms")]
    Timeout { addr: SocketAddr, timeout_ms: u64 },
    #[error("{addr} did not answer with HTTP: {why}")]
    NotHttp { addr: SocketAddr, why: &'static str },
}

/// Fetches `http://addr/path`.
pub fn get(addr: SocketAddr, path: &str, timeout: Duration) -> Result<HttpResponse, HttpError> {
    AdminClient::default().get(&addr.to_string(), addr, path, timeout)
}

/// The commands' client for admin ports. It uses TLS if it has a CA, and sends a bearer token if it has one.
#[derive(Default)]
pub struct AdminClient {
    tls: Option<Arc<ClientConfig>>,
    token: Option<String>,
}

impl AdminClient {
    pub fn new(args: &AdminArgs) -> Result<Self, String> {
        let tokens = args
            .admin_token_file
            .as_deref()
            .map(read_tokens)
            .transpose()?;
        Ok(Self {
            tls: args.admin_ca.as_deref().map(client_config).transpose()?,
            token: tokens.and_then(|it| it.into_iter().next()),
        })
    }

    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// The `host:port` of an address that may be written as a URL.
    pub fn host_of<'a>(&self, address: &'a str) -> Result<&'a str, String> {
        let address = address.trim();
        let url = match address.strip_prefix("https://") {
            Some(_) if !self.has_tls() => {
                return Err(format!(
                    "{address} needs --admin-ca, the authority of its certificate"
                ));
            }
            Some(url) => url,
            None => address.trim_start_matches("http://"),
        };
        Ok(url.split_once('/').map_or(url, |(host, _)| host))
    }

    /// `host` is the `host:port` that resolved to `addr`; the certificate must carry its name.
    pub fn get(
        &self,
        host: &str,
        addr: SocketAddr,
        path: &str,
        timeout: Duration,
    ) -> Result<HttpResponse, HttpError> {
        self.get_from_any(host, &[addr], path, timeout)
    }

    /// Like [`Self::get`], for a name with one address or more. Asks the one that accepts a connection first.
    pub fn get_from_any(
        &self,
        host: &str,
        addrs: &[SocketAddr],
        path: &str,
        timeout: Duration,
    ) -> Result<HttpResponse, HttpError> {
        let addr = addrs[0];
        let fetch = || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            let runtime = runtime.map_err(|source| HttpError::Unreachable { addr, source })?;
            let timed =
                async { tokio::time::timeout(timeout, self.fetch(host, addrs, path)).await };
            let timeout_ms = timeout.as_millis() as u64;
            runtime
                .block_on(timed)
                .unwrap_or(Err(HttpError::Timeout { addr, timeout_ms }))
        };
        // The caller's thread may be inside a runtime, where no other can run.
        let fetched = std::thread::scope(|scope| scope.spawn(fetch).join());
        fetched.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    async fn fetch(
        &self,
        host: &str,
        addrs: &[SocketAddr],
        path: &str,
    ) -> Result<HttpResponse, HttpError> {
        let connect = async |&addr: &SocketAddr| match TcpStream::connect(addr).await {
            Ok(stream) => Ok((addr, stream)),
            Err(source) => Err(HttpError::Unreachable { addr, source }),
        };
        let connected = first_success(addrs.iter().map(connect), HEAD_START).await;
        let (addr, stream) = connected.map_err(|mut errors| errors.remove(0))?;
        let unreachable = |source| HttpError::Unreachable { addr, source };
        let mut request = Request::get(path)
            .header(HOST, host)
            .header(CONNECTION, "close");
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request
            .body(Empty::new())
            .map_err(io::Error::other)
            .map_err(unreachable)?;
        let Some(config) = &self.tls else {
            return exchange(addr, stream, request).await;
        };
        let name = server_name(host).map_err(unreachable)?;
        let stream = TlsConnector::from(Arc::clone(config))
            .connect(name, stream)
            .await;
        exchange(addr, stream.map_err(unreachable)?, request).await
    }
}

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    ServerName::try_from(name.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)
}

async fn exchange(
    addr: SocketAddr,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Empty<Bytes>>,
) -> Result<HttpResponse, HttpError> {
    let not_http = |why| HttpError::NotHttp { addr, why };
    let no_head = |_| not_http("there is no status line with whole headers");
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(no_head)?;
    tokio::spawn(connection);
    let response = sender.send_request(request).await.map_err(no_head)?;
    let status = response.status().as_u16();
    let body = Limited::new(response.into_body(), MAX_ANSWER_BYTES)
        .collect()
        .await;
    let body = body.map_err(|_| not_http("the body is too long, or cut short"))?;
    let body =
        String::from_utf8(body.to_bytes().into()).map_err(|_| not_http("the body is not text"))?;
    Ok(HttpResponse { status, body })
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};

    use super::*;

    /// Asks a name whose first address is closed, and whose second sends `answer`.
    fn get_answer(answer: &'static [u8]) -> Result<HttpResponse, HttpError> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = io::BufReader::new(&stream).lines();
            lines
                .map(Result::unwrap)
                .take_while(|line| !line.is_empty())
                .for_each(drop);
            stream.write_all(answer).unwrap();
        });
        // No socket can listen on port 0.
        let addrs = [SocketAddr::new(open.ip(), 0), open];
        AdminClient::default().get_from_any("name:1", &addrs, "/", Duration::from_secs(60))
    }

    #[test]
    fn a_name_is_reached_where_it_listens_and_a_cut_answer_is_refused() {
        let good = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 3\r\n\r\nno\n";
        let answer = get_answer(good).unwrap();
        assert_eq!((answer.status, answer.body.as_str()), (503, "no\n"));
        for bad in [
            &good[..good.len() - 1],
            b"SSH-2.0-x\r\n\r\n",
            b"HTTP/1.1 200 OK\r\n",
        ] {
            assert!(matches!(get_answer(bad), Err(HttpError::NotHttp { .. })));
        }
    }

    #[test]
    fn nobody_listening_is_unreachable() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        drop(listener);
        assert!(matches!(
            get(addr, "/live", Duration::from_secs(1)),
            Err(HttpError::Unreachable { .. })
        ));
    }
}
