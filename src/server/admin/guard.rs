//! Who may read the admin port. Health checks pass in any case, because probes rarely have credentials.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_engine::throttle::Throttle;
use hyper::header::{CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use parking_lot::Mutex;
use rustls::ServerConfig;

use crate::tls::admin::{is_same_token, read_tokens};

const LOG_PERIOD: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Guard {
    pub(super) tls: Option<Arc<ServerConfig>>,
    token_file: Option<PathBuf>,
    refusal_line: Mutex<Throttle>,
}

/// The origin of a request.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    pub remote: std::net::SocketAddr,
    pub has_tls: bool,
}

impl Guard {
    pub(crate) fn new(tls: Option<Arc<ServerConfig>>, token_file: Option<PathBuf>) -> Self {
        Self {
            tls,
            token_file,
            refusal_line: Mutex::default(),
        }
    }

    /// The answer to a caller that may not read. The file is read each time, so that a token can be replaced
    /// without a restart; this blocks.
    pub(super) fn refusal(
        &self,
        caller: Caller,
        authorization: Option<&HeaderValue>,
    ) -> Option<Response<String>> {
        if self.tls.is_some() && !caller.has_tls {
            let why = "only /live, /ready and /caught-up are served without TLS; use https, or give commands --admin-ca";
            return Some(self.refuse(caller, StatusCode::FORBIDDEN, why, why));
        }
        let known = match read_tokens(self.token_file.as_ref()?) {
            Ok(known) => known,
            Err(cause) => {
                let why = "the broker cannot use its admin-token-file; see its log";
                return Some(self.refuse(caller, StatusCode::SERVICE_UNAVAILABLE, why, &cause));
            }
        };
        let shown = authorization.and_then(|it| it.to_str().ok()?.split_once(' '));
        let is_known = shown.is_some_and(|(scheme, shown)| {
            scheme.eq_ignore_ascii_case("bearer")
                && known.iter().any(|it| is_same_token(it, shown.trim()))
        });
        let why = "the admin token is missing or wrong; send it as a bearer token, or give commands --admin-token-file";
        (!is_known).then(|| self.refuse(caller, StatusCode::UNAUTHORIZED, why, why))
    }

    fn refuse(
        &self,
        caller: Caller,
        status: StatusCode,
        why: &str,
        cause: &str,
    ) -> Response<String> {
        let mut line = self.refusal_line.lock();
        if line.is_due(Instant::now(), LOG_PERIOD) {
            tracing::warn!(remote = %caller.remote, "a request to the admin port was refused: {cause}");
        }
        let mut response = Response::new(format!("{why}\n"));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static("text/plain; charset=utf-8"),
        );
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}
