//! Accepts connections, and serves HTTP/1.1 on each.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::limits::MAX_HEADER_BYTES;
use crate::{Gateway, request};

/// The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 16_384;
/// Connections beyond the limit that are being told so. Further ones wait in the backlog.
const REFUSED_CONNECTIONS: usize = 256;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait for a request's headers. Load balancers keep an idle connection for 60 s, and must be the ones to close it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// A caller that takes nothing of its answer for so long is dropped.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// What hyper may buffer for one connection in each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// After a failed `accept`, which usually lacks a file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// What a stop allows the requests in flight beyond their own timeout.
const STOP_GRACE: Duration = Duration::from_secs(5);

pub fn bind(addr: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Returns after a stop, once the connections have ended.
pub(crate) async fn accept(
    gateway: &Rc<Gateway>,
    listener: std::net::TcpListener,
) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let most = gateway.config.limits.connections + REFUSED_CONNECTIONS;
    let places = Arc::new(Semaphore::new(most));
    let accept_all = async {
        while let Ok(place) = Arc::clone(&places).acquire_owned().await {
            match listener.accept().await {
                Ok((socket, _)) => {
                    let served = serve_socket(Rc::clone(gateway), socket);
                    tokio::task::spawn_local(async move {
                        if let Err(error) = served.await {
                            tracing::debug!(%error, "a connection has failed");
                        }
                        drop(place);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "a connection cannot be accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    };
    tokio::select! {
        () = accept_all => {}
        () = gateway.wait_for_stop() => {}
    }
    drop(listener);
    let all_ended = places.acquire_many(most as u32);
    if timeout(gateway.config.timeout + STOP_GRACE, all_ended)
        .await
        .is_err()
    {
        let left = most - places.available_permits();
        tracing::warn!("stopping, although {left} connections have not finished their requests");
    }
    Ok(())
}

trait Transport: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Transport for T {}

async fn serve_socket(gateway: Rc<Gateway>, socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    SockRef::from(&socket).set_tcp_user_timeout(Some(STALL_TIMEOUT))?;
    let share = gateway.usage.connections.take(1);
    let is_admitted = share.is_ok();
    let serve = async {
        // Boxed, so that hyper's code is compiled once.
        let transport: Box<dyn Transport> = match gateway.config.tls.clone() {
            Some(tls) => {
                let handshake = Box::pin(TlsAcceptor::from(tls).accept(socket));
                Box::new(timeout(HANDSHAKE_TIMEOUT, handshake).await??)
            }
            None => Box::new(socket),
        };
        serve_http(&gateway, transport, is_admitted)
            .await
            .map_err(io::Error::other)
    };
    let refusal_ends = async {
        if is_admitted {
            return std::future::pending().await;
        }
        tokio::time::sleep(REFUSAL_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        served = serve => served,
        () = refusal_ends => Ok(()),
    }
}

async fn serve_http(
    gateway: &Rc<Gateway>,
    transport: Box<dyn Transport>,
    is_admitted: bool,
) -> hyper::Result<()> {
    let service = service_fn(|request| {
        let gateway = Rc::clone(gateway);
        async move { Ok::<_, Infallible>(request::answer_to(&gateway, request, is_admitted).await) }
    });
    let mut connection = std::pin::pin!(
        http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_header_size(MAX_HEADER_BYTES)
            .max_buf_size(BUFFER_BYTES)
            .keep_alive(is_admitted)
            .serve_connection(TokioIo::new(transport), service)
    );
    tokio::select! {
        biased;
        served = &mut connection => return served,
        () = gateway.wait_for_stop() => connection.as_mut().graceful_shutdown(),
    }
    connection.await
}
