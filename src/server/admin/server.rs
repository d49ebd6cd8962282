//! The listener: hyper on one control thread, one request a connection.
//!
//! Health checks are answered whatever else is connected: a newcomer beyond the connection limit
//! displaces the oldest connection, and reports are rendered on a second thread.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use felix_uring_engine::throttle::Throttle;
use hyper::body::Incoming;
use hyper::header::AUTHORIZATION;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Notify};
use tokio::task::{self, JoinError};
use tokio_rustls::TlsAcceptor;

use super::guard::{Caller, Guard};
use super::{SharedState, routes};

/// Longest request line and headers, in bytes.
pub(crate) const MAX_HEAD_BYTES: usize = 8 << 10;
/// A request that is not read and answered within this time is cut.
pub(crate) const REQUEST_DEADLINE: Duration = Duration::from_secs(5);
/// Bounds the file descriptors that the admin port can take from the storage.
const MAX_CONNECTIONS: usize = 128;
/// The first byte of a TLS handshake, with which no HTTP request begins.
const TLS_HANDSHAKE: u8 = 0x16;
const ACCEPT_RETRY: Duration = Duration::from_millis(50);
/// How long a stop waits for requests in progress.
const STOP_GRACE: Duration = Duration::from_millis(200);

/// A running admin listener; stops when dropped.
pub struct AdminServer {
    local_addr: SocketAddr,
    stop: Arc<Notify>,
    thread: Option<JoinHandle<()>>,
}

impl AdminServer {
    /// Binds `addr` and serves `state` on threads of its own.
    pub fn start(addr: SocketAddr, state: Arc<SharedState>) -> std::io::Result<Self> {
        Self::start_guarded(addr, state, Guard::default())
    }

    pub(crate) fn start_guarded(
        addr: SocketAddr,
        state: Arc<SharedState>,
        guard: Guard,
    ) -> std::io::Result<Self> {
        let listener = std::net::TcpListener::bind(addr)?;
        listener.set_nonblocking(true)?;
        let local_addr = listener.local_addr()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(1)
            .thread_keep_alive(Duration::MAX)
            .thread_name("admin-reports")
            .build()?;
        // Starts the second thread now: later the process may be out of threads.
        runtime.spawn_blocking(|| ());
        let listener = {
            let _context = runtime.enter();
            TcpListener::from_std(listener)?
        };
        let stop = Arc::new(Notify::new());
        let service = Service {
            state,
            guard: Arc::new(guard),
            renderer: Arc::default(),
        };
        let serving = service.accept_until(listener, Arc::clone(&stop));
        let thread = std::thread::Builder::new()
            .name("admin".into())
            .spawn(move || runtime.block_on(serving))?;
        Ok(Self {
            local_addr,
            stop,
            thread: Some(thread),
        })
    }

    /// The address bound, with the port the system chose when 0 was asked for.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Stops accepting, gives requests in progress a moment to end and joins the threads.
    pub fn stop(self) {
        drop(self);
    }
}

impl Drop for AdminServer {
    fn drop(&mut self) {
        self.stop.notify_one();
        if let Some(thread) = self.thread.take() {
            // A thread that panicked has already said so; there is nothing left to stop.
            let _ = thread.join();
        }
    }
}

#[derive(Clone)]
struct Service {
    state: Arc<SharedState>,
    guard: Arc<Guard>,
    /// Held while a report is rendered. Requests wait here, where they end with their connection,
    /// and not in the unbounded queue of the rendering thread.
    renderer: Arc<Mutex<()>>,
}

impl Service {
    async fn accept_until(self, listener: TcpListener, stop: Arc<Notify>) {
        let mut open: VecDeque<task::JoinHandle<()>> = VecDeque::new();
        let mut error_line = Throttle::default();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = stop.notified() => break,
            };
            open.retain(|connection| !connection.is_finished());
            match accepted {
                Ok((stream, remote)) => {
                    if open.len() >= MAX_CONNECTIONS {
                        self.close_oldest(&mut open);
                    }
                    open.push_back(task::spawn(self.clone().serve(stream, remote)));
                    // A request that has arrived is answered before newcomers can displace it.
                    task::yield_now().await;
                }
                Err(error) => {
                    if error_line.is_due(Instant::now(), Duration::from_secs(60)) {
                        tracing::warn!(%error, "the admin listener could not accept a connection");
                    }
                    // Probably out of file descriptors: do not spin, and free one.
                    tokio::time::sleep(ACCEPT_RETRY).await;
                    self.close_oldest(&mut open);
                }
            }
        }
        drop(listener);
        let deadline = tokio::time::Instant::now() + STOP_GRACE;
        for connection in open {
            // What has not ended by then ends with the runtime.
            let _ = tokio::time::timeout_at(deadline, connection).await;
        }
    }

    fn close_oldest(&self, open: &mut VecDeque<task::JoinHandle<()>>) {
        if let Some(oldest) = open.pop_front().filter(|task| !task.is_finished()) {
            oldest.abort();
            self.count_refused();
        }
    }

    async fn serve(self, stream: TcpStream, remote: SocketAddr) {
        let served = tokio::time::timeout(REQUEST_DEADLINE, self.negotiate(stream, remote)).await;
        if !matches!(served, Ok(Ok(()))) {
            self.count_refused();
        }
    }

    /// One port serves both plain HTTP and TLS, so that health probes go on working when TLS is switched on.
    async fn negotiate(&self, stream: TcpStream, remote: SocketAddr) -> std::io::Result<()> {
        let caller = |has_tls| Caller { remote, has_tls };
        if let Some(config) = &self.guard.tls {
            let mut first = [0];
            stream.peek(&mut first).await?;
            if first == [TLS_HANDSHAKE] {
                let stream = TlsAcceptor::from(Arc::clone(config)).accept(stream).await?;
                return self.serve_http(stream, caller(true)).await;
            }
        }
        self.serve_http(stream, caller(false)).await
    }

    async fn serve_http(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        caller: Caller,
    ) -> std::io::Result<()> {
        http1::Builder::new()
            .keep_alive(false)
            .half_close(true)
            .title_case_headers(true)
            .max_buf_size(MAX_HEAD_BYTES)
            .serve_connection(
                TokioIo::new(stream),
                service_fn(|request| self.clone().answer(request, caller)),
            )
            .await
            .map_err(std::io::Error::other)
    }

    async fn answer(
        self,
        request: Request<Incoming>,
        caller: Caller,
    ) -> Result<Response<String>, JoinError> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            self.count_refused();
            return Ok(routes::method_not_allowed());
        }
        let control = self.state.metrics().control();
        control.admin_requests.add_shared(1);
        control
            .log_lines_dropped
            .set_total(crate::logging::dropped_lines());
        let path = request.uri().path().to_owned();
        if path == "/caught-up" {
            return Ok(routes::caught_up(&self.state).await);
        }
        if routes::is_health_check(&path) {
            return Ok(routes::answer(&path, &self.state));
        }
        let authorization = request.headers().get(AUTHORIZATION).cloned();
        let turn = Arc::clone(&self.renderer).lock_owned().await;
        task::spawn_blocking(move || {
            let _turn = turn;
            if let Some(refusal) = self.guard.refusal(caller, authorization.as_ref()) {
                self.count_refused();
                return refusal;
            }
            routes::answer(&path, &self.state)
        })
        .await
    }

    fn count_refused(&self) {
        let control = self.state.metrics().control();
        control.admin_requests_refused.add_shared(1);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use felix_uring_engine::metrics::MetricsHub;

    use super::super::{CoreSnapshot, NodeInfo, get};
    use super::*;

    fn start() -> (AdminServer, Arc<SharedState>) {
        let info = NodeInfo {
            node_id: "n1".into(),
            version: "0.0.0-test".into(),
            cores: 1,
            ..NodeInfo::default()
        };
        let state = SharedState::new(info, MetricsHub::with_cores(1));
        let server = AdminServer::start(([127, 0, 0, 1], 0).into(), Arc::clone(&state)).unwrap();
        (server, state)
    }

    fn fetch(server: &AdminServer, path: &str) -> (u16, String) {
        let answer = get(server.local_addr(), path, Duration::from_secs(5)).unwrap();
        (answer.status, answer.body)
    }

    fn raw(server: &AdminServer, bytes: &[u8]) -> String {
        let mut stream = TcpStream::connect(server.local_addr()).unwrap();
        stream.write_all(bytes).unwrap();
        let mut text = String::new();
        let _ = stream.read_to_string(&mut text);
        text
    }

    #[test]
    fn endpoints_follow_the_state() {
        let (server, state) = start();
        assert_eq!(fetch(&server, "/live").0, 200);
        let (status, body) = fetch(&server, "/ready");
        assert_eq!(status, 503);
        assert!(body.contains("the broker is starting"), "{body}");

        state.release_start();
        state.publish_core(
            0,
            CoreSnapshot {
                phase: "serving".into(),
                ..CoreSnapshot::default()
            },
        );
        assert_eq!(fetch(&server, "/ready?verbose").0, 200);
        let (_, body) = fetch(&server, "/status");
        let status: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!(status["node_id"], "n1");
        assert_eq!(status["cores"][0]["phase"], "serving");

        state.metrics().core(0).unwrap().stalls.inc();
        let (_, text) = fetch(&server, "/metrics");
        assert!(text.contains("felix_stalls_total 1\n"), "{text}");
        assert!(text.contains("felix_ready 1\n"));
        assert!(text.contains("felix_build_info{node_id=\"n1\",version=\"0.0.0-test\"} 1\n"));

        state.start_draining();
        let (status, body) = fetch(&server, "/ready");
        assert_eq!(status, 503);
        assert!(body.contains("draining"));
        assert_eq!(fetch(&server, "/nothing").0, 404);
        server.stop();
    }

    #[test]
    fn only_reads_only_http_and_only_short_heads() {
        let (server, _state) = start();
        let refused = raw(&server, b"POST /ready HTTP/1.1\r\n\r\n");
        assert!(refused.starts_with("HTTP/1.1 405"), "{refused}");
        assert!(refused.contains("\r\nAllow: GET, HEAD\r\n"), "{refused}");
        assert!(raw(&server, b"hello\r\n\r\n").starts_with("HTTP/1.1 400"));
        let mut long = b"GET /live HTTP/1.1\r\nX: ".to_vec();
        long.resize(MAX_HEAD_BYTES + 64, b'a');
        assert!(raw(&server, &long).starts_with("HTTP/1.1 431"));
    }

    #[test]
    fn stopping_frees_the_port() {
        let (server, _state) = start();
        let addr = server.local_addr();
        server.stop();
        // A process that another test is starting holds a copy of the socket until it runs its program.
        let deadline = Instant::now() + Duration::from_secs(120);
        while let Err(error) = TcpListener::bind(addr) {
            assert!(Instant::now() < deadline, "{error}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
