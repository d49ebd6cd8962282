//! A gRPC connection to one etcd server: TLS, password login, and the mapping of its errors to `StoreError`.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use felix_uring_catalog::HostPort;
use felix_uring_catalog::etcd::store::StoreError;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::timeout;
use tokio_stream::Stream;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Status, Streaming};

use super::Settings;
use super::liveness::Liveness;
use crate::etcd::grpc::{self, AnswerError, Call};
use crate::tls::EtcdTls;

/// The largest message accepted from etcd. A watch that catches up gets a thousand transactions in one message.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Long, because etcd's password hashing can take seconds with a high bcrypt cost or on a busy server.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The etcd authentication token. Every etcd server accepts it, so the connections to all servers share it.
#[derive(Default)]
pub(super) struct Login {
    token: Mutex<Option<AsciiMetadataValue>>,
    /// Held during a login, so that concurrent calls whose token was refused cause only one login.
    in_flight: tokio::sync::Mutex<()>,
}

impl Login {
    fn token(&self) -> MutexGuard<'_, Option<AsciiMetadataValue>> {
        self.token.lock()
    }
}

pub(super) struct Connection {
    pub endpoint: HostPort,
    settings: Arc<Settings>,
    channel: Channel,
    login: Arc<Login>,
    pub liveness: Liveness,
}

impl Connection {
    /// Sets up the channel without connecting; the first call connects.
    pub(super) fn new(
        settings: &Arc<Settings>,
        login: &Arc<Login>,
        endpoint: &HostPort,
    ) -> Result<Self, StoreError> {
        let unusable = |error| StoreError::Denied(root_cause(&error));
        let scheme = if settings.url.has_tls {
            "https"
        } else {
            "http"
        };
        let mut target =
            Endpoint::from_shared(format!("{scheme}://{endpoint}")).map_err(unusable)?;
        if let Some(ca) = &settings.ca {
            let now_s = std::time::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_secs();
            let files = EtcdTls::load(ca, settings.cert_and_key.as_ref(), now_s)
                .map_err(|fault| StoreError::Denied(fault.to_string()))?;
            let mut tls = ClientTlsConfig::new()
                .domain_name(endpoint.host())
                .timeout(CONNECT_TIMEOUT)
                .ca_certificate(Certificate::from_pem(files.ca));
            if let Some([cert, key]) = files.cert_and_key {
                tls = tls.identity(Identity::from_pem(cert, key));
            }
            target = target.tls_config(tls).map_err(unusable)?;
        }
        Ok(Self {
            endpoint: endpoint.clone(),
            settings: Arc::clone(settings),
            channel: target.connect_timeout(CONNECT_TIMEOUT).connect_lazy(),
            login: Arc::clone(login),
            liveness: Liveness::default(),
        })
    }

    async fn send(
        &self,
        method: &'static str,
        token: Option<AsciiMetadataValue>,
        messages: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<Streaming<Bytes>, Status> {
        let mut request = tonic::Request::new(messages);
        // Require an etcd leader, so that a server that is cut off from its cluster refuses calls and ends watches.
        request
            .metadata_mut()
            .insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = token {
            request.metadata_mut().insert("token", token);
        }
        let mut grpc =
            Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        grpc.ready()
            .await
            .map_err(|error| Status::from_error(error.into()))?;
        let path = PathAndQuery::from_static(method);
        Ok(grpc.streaming(request, path, Encoded).await?.into_inner())
    }

    async fn exchange(
        &self,
        call: Call,
        token: Option<AsciiMetadataValue>,
    ) -> Result<Bytes, Status> {
        let mut responses = self
            .send(call.method, token, tokio_stream::once(call.message))
            .await?;
        let response = responses.message().await?;
        // Read to the end, since dropping the stream earlier would reset it.
        responses.trailers().await?;
        response.ok_or_else(|| Status::unavailable("the call ended without an answer"))
    }

    async fn exchange_within(
        &self,
        limit: Duration,
        call: Call,
        token: Option<AsciiMetadataValue>,
    ) -> Result<Bytes, Status> {
        let sent = Instant::now();
        let answer = timeout(limit, self.exchange(call, token)).await;
        let answer = answer.map_err(|_| Status::unavailable("timed out"))??;
        self.liveness.on_answer(sent.elapsed());
        Ok(answer)
    }

    /// Makes a call, and logs in when etcd demands it, so that authentication can be switched on and off while brokers
    /// run. A login does not count towards `limit`.
    pub(super) async fn call(&self, call: Call, limit: Duration) -> Result<Bytes, StoreError> {
        let token = self.login.token().clone();
        let mut result = self
            .exchange_within(limit, call.clone(), token.clone())
            .await;
        let has_user = self.settings.user_and_password_file.is_some();
        if has_user
            && result
                .as_ref()
                .is_err_and(|it| needs_login(it, token.is_some()))
        {
            let token = timeout(LOGIN_TIMEOUT, self.renew(token)).await;
            let token = token.map_err(|_| self.unavailable("the login timed out"))??;
            result = self.exchange_within(limit, call, token).await;
        }
        result.map_err(|status| self.error(&status))
    }

    /// Repeats the call `probe` until one goes unanswered. Sends no token: a refusal also shows that the server is
    /// alive.
    pub(super) async fn monitor(&self, probe: Call) {
        let send = || self.exchange(probe.clone(), None);
        self.liveness.monitor(send).await;
    }

    /// Opens a streaming call, with the authentication token of an earlier [`call`](Self::call).
    pub(super) async fn stream(
        &self,
        method: &'static str,
        messages: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<Streaming<Bytes>, StoreError> {
        let token = self.login.token().clone();
        self.send(method, token, messages)
            .await
            .map_err(|status| self.error(&status))
    }

    async fn renew(
        &self,
        refused: Option<AsciiMetadataValue>,
    ) -> Result<Option<AsciiMetadataValue>, StoreError> {
        let _in_flight = self.login.in_flight.lock().await;
        self.login
            .token()
            .take_if(|it| Some(&*it) == refused.as_ref());
        if let Some(newer) = self.login.token().clone() {
            return Ok(Some(newer));
        }
        let user = self.settings.user_and_password();
        let Some((name, password)) = user.map_err(StoreError::Denied)? else {
            return Ok(None);
        };
        let answer = self
            .exchange(Call::authenticate(name, password), None)
            .await;
        let text = grpc::token(answer.map_err(|status| self.error(&status))?);
        let token = text.map_err(|error| self.answer_error(error))?.parse().ok();
        self.login.token().clone_from(&token);
        Ok(token)
    }

    pub(super) fn error(&self, status: &Status) -> StoreError {
        classify(&self.endpoint, status)
    }

    pub(super) fn unavailable(&self, why: &str) -> StoreError {
        self.error(&Status::unavailable(why))
    }

    pub(super) fn answer_error(&self, error: AnswerError) -> StoreError {
        match error {
            AnswerError::Compacted => StoreError::Compacted,
            AnswerError::LeaseExpired => StoreError::LeaseExpired,
            AnswerError::Unusable(why) => self.unavailable(&why),
        }
    }
}

/// A gRPC codec that passes bytes through unchanged, because the [`etcd`] module encodes and decodes the messages.
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}

fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// Whether an error is about authentication. Some come as `InvalidArgument`, and in a watch only as text.
fn is_about_credentials(status: &Status) -> bool {
    let texts = [
        "user name is empty",
        "authentication failed",
        "revision of auth store is old",
        "invalid auth token",
    ];
    status.code() == Code::Unauthenticated
        || lacks_permission(status)
        || texts.iter().any(|text| status.message().contains(text))
}

fn lacks_permission(status: &Status) -> bool {
    let texts = ["etcdserver: permission denied", "auth: permission denied"];
    status.code() == Code::PermissionDenied
        || texts.iter().any(|text| status.message().contains(text))
}

/// Whether a new login could help. It cannot for missing permissions, which etcd looks up at each call.
fn needs_login(status: &Status, has_token: bool) -> bool {
    is_about_credentials(status) && !(has_token && lacks_permission(status))
}

fn classify(endpoint: &HostPort, status: &Status) -> StoreError {
    let cause = status
        .source()
        .map_or_else(|| status.message().to_owned(), root_cause);
    let says = |text| cause.contains(text);
    let text = format!("{endpoint}: {cause}");
    match status.code() {
        _ if is_about_credentials(status) || says("peer certificate") || says("fatal alert") => {
            StoreError::Denied(text)
        }
        Code::FailedPrecondition => StoreError::Denied(text),
        Code::InvalidArgument => StoreError::Invalid(text),
        Code::ResourceExhausted if says("database space exceeded") => StoreError::Full,
        Code::ResourceExhausted if says("larger than max") => StoreError::Invalid(text),
        Code::NotFound if says("lease not found") => StoreError::LeaseExpired,
        // The revision is compacted, or in the future (after an etcd restore). Either way the catalog must be reloaded.
        Code::OutOfRange => StoreError::Compacted,
        _ => StoreError::Unavailable(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_says_that_nothing_was_applied() {
        let endpoint = HostPort::parse("a:1").unwrap();
        for (code, text, kind) in [
            (Code::InvalidArgument, "too many operations", "Invalid"),
            (Code::InvalidArgument, "user name is empty", "Denied"),
            (Code::ResourceExhausted, "database space exceeded", "Full"),
            (Code::ResourceExhausted, "too many requests", "Unavailable"),
            (Code::NotFound, "requested lease not found", "LeaseExpired"),
            (Code::OutOfRange, "has been compacted", "Compacted"),
            (Code::Unknown, "transport error", "Unavailable"),
            (Code::Cancelled, "", "Unavailable"),
        ] {
            let error = classify(&endpoint, &Status::new(code, text));
            assert!(format!("{error:?}").starts_with(kind), "{text}: {error:?}");
        }
    }
}
