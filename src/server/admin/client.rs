//! The smallest HTTP client that can read our own admin endpoints: one GET, bounded in time and
//! size, no redirects.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use crate::config::AdminArgs;
use crate::tls::admin::{client_config, read_tokens};

/// Longest answer read, in bytes.
const MAX_ANSWER_BYTES: usize = 32 << 20;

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
        self.get_from_any(host, (addr, &[]), path, timeout)
    }

    /// Like [`Self::get`], for a name with further addresses. Asks the one that accepts a connection first.
    #[doc(hidden)]
    pub fn get_from_any(
        &self,
        host: &str,
        (first, others): (SocketAddr, &[SocketAddr]),
        path: &str,
        timeout: Duration,
    ) -> Result<HttpResponse, HttpError> {
        let deadline = Instant::now() + timeout;
        let (addr, connected) = connect_to_any(first, others, timeout);
        let failed = |source: std::io::Error| match source.kind() {
            std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut => HttpError::Timeout {
                addr,
                timeout_ms: timeout.as_millis() as u64,
            },
            _ => HttpError::Unreachable { addr, source },
        };
        let mut stream = connected.map_err(failed)?;
        stream.set_write_timeout(Some(timeout)).map_err(failed)?;
        stream.set_read_timeout(Some(timeout)).map_err(failed)?;
        let tls = self.tls.as_ref().map(|config| start_tls(config, host));
        let mut tls = tls.transpose().map_err(failed)?;
        let token = self.token.as_ref();
        let token = token.map_or(String::new(), |it| {
            format!("Authorization: Bearer {it}\r\n")
        });
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{token}Connection: close\r\n\r\n");
        match &mut tls {
            Some(tls) => rustls::Stream::new(tls, &mut stream).write_all(request.as_bytes()),
            None => stream.write_all(request.as_bytes()),
        }
        .map_err(failed)?;
        let mut answer = Vec::new();
        let mut chunk = [0u8; 8192];
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(failed(std::io::ErrorKind::TimedOut.into()));
            }
            stream.set_read_timeout(Some(left)).map_err(failed)?;
            let read = match &mut tls {
                Some(tls) => rustls::Stream::new(tls, &mut stream).read(&mut chunk),
                None => stream.read(&mut chunk),
            };
            match read {
                Ok(0) => break,
                Ok(n) => answer.extend_from_slice(&chunk[..n]),
                // A read with a timeout is interrupted when the process is stopped and continued.
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return Err(failed(error)),
            }
            if answer.len() > MAX_ANSWER_BYTES {
                return Err(HttpError::NotHttp {
                    addr,
                    why: "the answer is too long",
                });
            }
        }
        parse(&answer).map_err(|why| HttpError::NotHttp { addr, why })
    }
}

fn start_tls(config: &Arc<ClientConfig>, host: &str) -> std::io::Result<ClientConnection> {
    let name = host
        .rsplit_once(':')
        .map_or(host, |(name, _)| name)
        .trim_matches(['[', ']']);
    let name = ServerName::try_from(name.to_owned()).map_err(std::io::Error::other)?;
    ClientConnection::new(Arc::clone(config), name).map_err(std::io::Error::other)
}

/// Tries all addresses at once, so that a silent one delays no other. If none accepts, returns the last failure.
fn connect_to_any(
    first: SocketAddr,
    others: &[SocketAddr],
    timeout: Duration,
) -> (SocketAddr, std::io::Result<TcpStream>) {
    let connect = move |addr| (addr, TcpStream::connect_timeout(&addr, timeout));
    if others.is_empty() {
        return connect(first);
    }
    let (sender, attempts) = std::sync::mpsc::channel();
    for addr in others.iter().copied().chain([first]) {
        let sender = sender.clone();
        // The send fails if another address has won.
        std::thread::spawn(move || drop(sender.send(connect(addr))));
    }
    drop(sender);
    let mut last = (first, Err(std::io::ErrorKind::NotConnected.into()));
    for attempt in attempts {
        last = attempt;
        if last.1.is_ok() {
            break;
        }
    }
    last
}

fn parse(answer: &[u8]) -> Result<HttpResponse, &'static str> {
    let split = answer
        .windows(4)
        .position(|w| w == b"\r\n\r\n")
        .ok_or("there is no end of headers")?;
    let head = std::str::from_utf8(&answer[..split]).map_err(|_| "the headers are not text")?;
    let mut lines = head.split("\r\n");
    let status_line = lines.next().unwrap_or_default();
    if !status_line.starts_with("HTTP/1.") {
        return Err("there is no status line");
    }
    let status = status_line
        .split(' ')
        .nth(1)
        .and_then(|s| s.parse().ok())
        .ok_or("the status is not a number")?;
    let body = &answer[split + 4..];
    let declared = lines
        .filter_map(|line| line.split_once(':'))
        .find(|(name, _)| name.eq_ignore_ascii_case("content-length"))
        .and_then(|(_, value)| value.trim().parse::<usize>().ok());
    if declared.is_some_and(|length| length != body.len()) {
        return Err("the body is not as long as declared");
    }
    let body = String::from_utf8(body.to_vec()).map_err(|_| "the body is not text")?;
    Ok(HttpResponse { status, body })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_reached_at_whichever_of_its_addresses_listens() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        // No socket can listen on port 0.
        let closed = SocketAddr::new(open.ip(), 0);
        for (first, other) in [(closed, open), (open, closed)] {
            let (addr, connected) = connect_to_any(first, &[other], Duration::from_secs(60));
            assert_eq!(addr, open);
            connected.unwrap();
        }
    }

    #[test]
    fn answers_are_parsed_and_cut_ones_refused() {
        let good = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 3\r\n\r\nno\n";
        let parsed = parse(good).unwrap();
        assert_eq!((parsed.status, parsed.body.as_str()), (503, "no\n"));
        assert!(parse(&good[..good.len() - 1]).is_err());
        assert!(parse(b"SSH-2.0-x\r\n\r\n").is_err());
        assert!(parse(b"HTTP/1.1 200 OK\r\n").is_err());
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
