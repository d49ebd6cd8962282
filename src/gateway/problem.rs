//! Errors as `application/problem+json` (RFC 9457), and the status that each fault gets.
//!
//! Proxies and libraries retry 408, 429 and 5xx by themselves. So a write that may have been applied gets none of those.

use std::borrow::Cow;
use std::fmt::Display;

use felix_uring_client::Fault;
use felix_uring_protocol::wire::client::{ErrorCode, Refusal, RetryClass, WireCode};
use http::{HeaderName, HeaderValue, StatusCode, header};
use schemars::JsonSchema;
use serde::Serialize;

use crate::body::{Answer, answer, json_of};
use crate::publish::Placement;

pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

#[derive(Debug)]
pub(crate) struct Problem {
    pub status: StatusCode,
    pub detail: String,
    code: Cow<'static, str>,
    retry: RetryClass,
    /// Few problems have these, and every result has room for a problem.
    more: Option<Box<More>>,
}

#[derive(Debug, Default)]
struct More {
    header: Option<(HeaderName, HeaderValue)>,
    records: Option<Vec<Placement>>,
}

/// Why a request has failed.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub(crate) struct ProblemJson<'a> {
    status: u16,
    title: &'a str,
    /// The cause and the remedy, for people.
    detail: &'a str,
    /// The broker's error code, or one of the gateway's own.
    code: &'a str,
    /// `retry`, `retry_after` or `fatal` if nothing was changed, and otherwise `outcome_unknown`.
    retry: &'a str,
    /// For a publish with the status 424: what has become of each record.
    #[serde(skip_serializing_if = "Option::is_none")]
    records: Option<&'a [Placement]>,
}

impl Problem {
    /// A refusal that the same request would get again.
    pub(crate) fn new(status: StatusCode, code: &'static str, detail: impl Display) -> Self {
        Self {
            status,
            detail: detail.to_string(),
            code: code.into(),
            retry: RetryClass::Fatal,
            more: None,
        }
    }

    /// Nothing was changed, and the same request can succeed later.
    pub(crate) fn transient(status: StatusCode, code: &'static str, detail: impl Display) -> Self {
        Self {
            retry: RetryClass::RetryAfter,
            ..Self::new(status, code, detail)
        }
    }

    pub(crate) fn invalid(detail: impl Display) -> Self {
        Self::new(
            StatusCode::BAD_REQUEST,
            ErrorCode::InvalidRequest.name(),
            detail,
        )
    }

    pub(crate) fn too_large(detail: impl Display) -> Self {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            ErrorCode::LimitExceeded.name(),
            detail,
        )
    }

    pub(crate) fn at_limit(flag: &str, limit: usize) -> Self {
        let detail = format!(
            "the gateway is at its --{flag} of {limit}; try again, raise it, or add a gateway"
        );
        Self::transient(
            StatusCode::SERVICE_UNAVAILABLE,
            ErrorCode::Overloaded.name(),
            detail,
        )
    }

    pub(crate) fn unavailable(detail: impl Display) -> Self {
        Self::transient(
            StatusCode::SERVICE_UNAVAILABLE,
            ErrorCode::ShardUnavailable.name(),
            detail,
        )
    }

    /// The same cause, for a write that may have been applied, wholly or in part.
    pub(crate) fn outcome_unknown(self) -> Self {
        Self {
            status: StatusCode::FAILED_DEPENDENCY,
            detail: format!(
                "{}; the request may have been applied, wholly or in part",
                self.detail
            ),
            retry: RetryClass::OutcomeUnknown,
            ..self
        }
    }

    pub(crate) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.more.get_or_insert_default().header = Some((name, value));
        self
    }

    pub(crate) fn with_records(mut self, records: Vec<Placement>) -> Self {
        self.more.get_or_insert_default().records = Some(records);
        self
    }

    pub(crate) fn has_code(&self, code: ErrorCode) -> bool {
        self.code == code.name()
    }

    pub(crate) fn json(&self) -> Vec<u8> {
        json_of(&ProblemJson {
            status: self.status.as_u16(),
            title: self.status.canonical_reason().unwrap_or_default(),
            detail: &self.detail,
            code: &self.code,
            retry: self.retry.name(),
            records: self.more.as_ref().and_then(|more| more.records.as_deref()),
        })
    }

    pub(crate) fn into_answer(self) -> Answer {
        let mut answer = answer(PROBLEM_JSON, self.json().into());
        *answer.status_mut() = self.status;
        let headers = answer.headers_mut();
        headers.extend(self.more.and_then(|more| more.header));
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if self.retry == RetryClass::RetryAfter {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        answer
    }

    /// A write that may have been applied never arrives as a bare refusal, so this one has changed nothing.
    fn of_refusal(refusal: &Refusal) -> Self {
        use ErrorCode::*;
        let code = refusal.code.clone().unwrap_or(Internal.into());
        let (status, retry) = match code {
            WireCode::Known(Unauthenticated | Revoked) => {
                (StatusCode::UNAUTHORIZED, RetryClass::Fatal)
            }
            WireCode::Known(Forbidden) => (StatusCode::FORBIDDEN, RetryClass::Fatal),
            WireCode::Known(NotFound) => (StatusCode::NOT_FOUND, RetryClass::Fatal),
            WireCode::Known(InvalidRequest) => (StatusCode::BAD_REQUEST, RetryClass::Fatal),
            WireCode::Known(LimitExceeded) => (StatusCode::PAYLOAD_TOO_LARGE, RetryClass::Fatal),
            WireCode::Known(Overloaded) => (StatusCode::TOO_MANY_REQUESTS, RetryClass::RetryAfter),
            _ if refusal.class() == Some(RetryClass::Fatal) => {
                (StatusCode::BAD_GATEWAY, RetryClass::Fatal)
            }
            _ => (StatusCode::SERVICE_UNAVAILABLE, RetryClass::RetryAfter),
        };
        Self {
            status,
            detail: refusal.message.to_string(),
            code: code.name().to_owned().into(),
            retry,
            more: None,
        }
    }
}

impl From<Fault> for Problem {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Unknown(cause) => Self::from(*cause).outcome_unknown(),
            Fault::Refused(refusal) => Self::of_refusal(&refusal),
            Fault::Lost(_) | Fault::Moved(_) | Fault::UnknownProducer => Self::unavailable(fault),
            Fault::Missing(_) => {
                Self::new(StatusCode::NOT_FOUND, ErrorCode::NotFound.name(), fault)
            }
            Fault::Invalid(_) => Self::invalid(fault),
            Fault::Deleted(_) | Fault::OutOfRange(_) => {
                Self::new(StatusCode::GONE, "records_deleted", fault)
            }
            Fault::Unsupported | Fault::Untrusted(_) | Fault::Fatal(_) => {
                Self::new(StatusCode::BAD_GATEWAY, ErrorCode::Internal.name(), fault)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_write_that_may_have_been_applied_gets_a_status_that_is_retried() {
        let refusals = ErrorCode::ALL
            .iter()
            .map(|code| Fault::Refused(Refusal::new(*code, "no")));
        for cause in refusals.chain([Fault::Lost("silence".into()), Fault::Moved(None)]) {
            let problem = Problem::from(Fault::Unknown(Box::new(cause.clone())));
            assert_eq!(problem.retry, RetryClass::OutcomeUnknown);
            let answer = problem.into_answer();
            assert_eq!(answer.status(), StatusCode::FAILED_DEPENDENCY);
            assert!(!answer.headers().contains_key(header::RETRY_AFTER));
            assert_ne!(Problem::from(cause).retry, RetryClass::OutcomeUnknown);
        }
    }
}
