//! One request: its route, its session, its body, and the handler that answers it.

use std::borrow::Cow;
use std::marker::PhantomData;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_protocol::limits::MAX_CREDENTIAL_BYTES;
use felix_uring_protocol::text::without_byte_order_mark;
use felix_uring_protocol::wire::client::ErrorCode;
use futures_util::future::LocalBoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use percent_encoding::percent_decode_str;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use tokio::time::{timeout, timeout_at};

use crate::body::{Answer, TEXT, answer, json_answer};
use crate::limits::{MAX_ITEMS, SMALL_BODY_BYTES, Share};
use crate::problem::Problem;
use crate::query::Query;
use crate::routes::{Content, Operation, Route};
use crate::sessions::{Session, SessionKey};
use crate::{Gateway, caches, events, groups, metrics, openapi, publish, records};

/// For the whole of a request's body, so that a trickle cannot hold memory.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the rest of a refused body is read. Many clients look at the answer only after they have sent it all.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// What a request holds beside its body while it waits for a broker, also after its caller has gone.
const REQUEST_BYTES: usize = 512;

/// What a handler has to work with.
pub(crate) struct Call<'a> {
    pub gateway: &'a Rc<Gateway>,
    pub session: &'a Rc<Session>,
    pub headers: &'a HeaderMap,
    pub query: Query<'a>,
    names: matchit::Params<'a, 'a>,
    body: &'a mut Incoming,
}

pub(crate) async fn answer_to(
    gateway: &Rc<Gateway>,
    request: http::Request<Incoming>,
    is_admitted: bool,
) -> Answer {
    let began = Instant::now();
    let (head, mut body) = request.into_parts();
    let found = gateway.router.find(&head.method, head.uri.path());
    let route_name = found.as_ref().map_or("none", |(route, _)| route.name);
    let result = match found {
        Ok((route, names)) if is_admitted => serve(gateway, route, names, &head, &mut body).await,
        Ok(_) => Err(Problem::at_limit(
            "max-connections",
            gateway.config.limits.connections,
        )),
        Err(problem) => Err(problem),
    };
    let mut answer = result.unwrap_or_else(Problem::into_answer);
    if answer.body().len() >= SMALL_BODY_BYTES {
        answer
            .body_mut()
            .count_against(&gateway.usage.buffered_bytes);
    }
    // A caller that expects `100 Continue` sends nothing unless the body is read.
    if !body.is_end_stream() && !head.headers.contains_key(header::EXPECT) {
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = timeout(DISCARD_TIMEOUT, discard).await;
    }
    gateway
        .metrics
        .count(route_name, answer.status(), began.elapsed());
    answer
}

async fn serve(
    gateway: &Rc<Gateway>,
    route: &Route,
    names: matchit::Params<'_, '_>,
    head: &Parts,
    body: &mut Incoming,
) -> Result<Answer, Problem> {
    let query = Query::parse(head.uri.query().unwrap_or_default(), route.parameters)?;
    match route.operation {
        Operation::Ready if Box::pin(gateway.reaches_a_broker()).await => {
            return Ok(answer(TEXT, "ready\n".into()));
        }
        Operation::Ready => {
            return Err(Problem::unavailable(
                "no broker answers; check --addr, --ca and --server-name",
            ));
        }
        Operation::Metrics => return Ok(answer(TEXT, metrics::render(gateway).into())),
        Operation::Describe => return Ok(json_answer(&openapi::description())),
        _ => {}
    }
    let key = SessionKey::new(route, &names, bearer_token(&head.headers)?);
    let session = gateway.sessions.open(&key).await?;
    let mut call = Call {
        gateway,
        session: &session,
        headers: &head.headers,
        query,
        names,
        body,
    };
    if !route.method.is_safe() {
        call.refuse_unused(route).await?;
    }
    let mut answer = match dispatch(route.operation, call).await {
        Ok(answer) => answer,
        Err(problem) => return Err(Box::pin(session.explain(problem)).await),
    };
    if route.method.is_safe() {
        // Unlike a write, a read can be refused after the fact. This only checks for room; `answer_to` takes it.
        if answer.body().len() >= SMALL_BODY_BYTES {
            gateway.usage.buffered_bytes.take(answer.body().len())?;
        }
        let headers = answer.headers_mut();
        headers.insert(
            header::CACHE_CONTROL,
            HeaderValue::from_static("private, no-cache"),
        );
        headers.insert(
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        );
    }
    Ok(answer)
}

/// Boxed, so that an idle connection holds no room for the largest handler.
fn dispatch(operation: Operation, call: Call<'_>) -> LocalBoxFuture<'_, Result<Answer, Problem>> {
    match operation {
        Operation::DescribeStream => Box::pin(records::describe(call)),
        Operation::Publish => Box::pin(publish::one(call)),
        Operation::PublishBatch => Box::pin(publish::batch(call)),
        Operation::ReadPage => Box::pin(records::page(call)),
        Operation::Follow => Box::pin(events::follow(call)),
        Operation::Poll => Box::pin(groups::poll(call)),
        Operation::Next => Box::pin(groups::next(call)),
        Operation::Ack | Operation::Nack | Operation::Extend => {
            Box::pin(groups::settle(operation, call))
        }
        Operation::Get => Box::pin(caches::get(call)),
        Operation::Put => Box::pin(caches::put(call)),
        Operation::Delete => Box::pin(caches::delete(call)),
        Operation::ReadCounter => Box::pin(caches::read_counter(call)),
        Operation::AddToCounter => Box::pin(caches::add_to_counter(call)),
        Operation::Ready | Operation::Metrics | Operation::Describe => {
            unreachable!("these need no session")
        }
    }
}

fn bearer_token(headers: &HeaderMap) -> Result<&str, Problem> {
    let token = || {
        let (scheme, token) = headers
            .get(header::AUTHORIZATION)?
            .to_str()
            .ok()?
            .split_once(' ')?;
        let is_usable =
            scheme.eq_ignore_ascii_case("bearer") && token.len() <= MAX_CREDENTIAL_BYTES;
        is_usable.then(|| token.trim_ascii())
    };
    token().ok_or_else(|| {
        let detail = "send a token of the tenant in the header `Authorization: Bearer TOKEN`";
        Problem::new(
            StatusCode::UNAUTHORIZED,
            ErrorCode::Unauthenticated.name(),
            detail,
        )
    })
}

/// The text of a name or key in a path.
pub(crate) fn decode_name<'a>(what: &str, encoded: &'a str) -> Result<Cow<'a, str>, Problem> {
    let decoded = percent_decode_str(encoded).decode_utf8();
    decoded.map_err(|_| Problem::invalid(format!("the {what} must be percent-encoded UTF-8")))
}

impl<'a> Call<'a> {
    pub(crate) fn key(&self) -> Result<Cow<'a, str>, Problem> {
        decode_name("key", self.names.get("key").unwrap_or_default())
    }

    /// The whole body, of at most `max_bytes`. Memory is taken as bytes arrive, never for a length that is only declared.
    pub(crate) async fn read_body(&mut self, max_bytes: usize) -> Result<(Bytes, Share), Problem> {
        let too_large = || {
            Problem::too_large(format!(
                "the body of this request may have at most {max_bytes} bytes"
            ))
        };
        if self.body.size_hint().lower() > max_bytes as u64 {
            return Err(too_large());
        }
        let budget = &self.gateway.usage.buffered_bytes;
        let mut share = budget.take(REQUEST_BYTES)?;
        let mut whole = Vec::new();
        let deadline = Instant::now() + BODY_TIMEOUT;
        while !self.body.is_end_stream()
            && let Some(chunk) = next_chunk(self.body, deadline).await?
        {
            let needed = whole.len() + chunk.len();
            if needed > max_bytes {
                return Err(too_large());
            }
            if needed > whole.capacity() {
                let left = self
                    .body
                    .size_hint()
                    .exact()
                    .map_or(max_bytes, |left| left as usize);
                let capacity = needed + left.min(3 * needed).min(max_bytes - needed);
                budget.enlarge(&mut share, capacity - whole.capacity())?;
                whole.reserve_exact(capacity - whole.len());
            }
            whole.extend_from_slice(&chunk);
        }
        Ok((whole.into(), share))
    }

    /// A condition or a number that the route would ignore must not pass for accepted.
    async fn refuse_unused(&mut self, route: &Route) -> Result<(), Problem> {
        let is_conditional = || {
            self.headers.contains_key(header::IF_MATCH)
                || self.headers.contains_key(header::IF_NONE_MATCH)
        };
        if route.headers.is_empty() && is_conditional() {
            return Err(Problem::invalid(
                "only the writes of a cache's keys take a condition",
            ));
        }
        // Some libraries cannot post without a body.
        if matches!(route.takes, Content::None)
            && !matches!(
                self.read_body(SMALL_BODY_BYTES).await?.0.trim_ascii(),
                b"" | b"{}"
            )
        {
            return Err(Problem::invalid(
                "this request has no body; give its parameters in the URL",
            ));
        }
        Ok(())
    }
}

async fn next_chunk(body: &mut Incoming, deadline: Instant) -> Result<Option<Bytes>, Problem> {
    let Ok(frame) = timeout_at(deadline.into(), body.frame()).await else {
        let detail = format!(
            "the body has not arrived within {} s",
            BODY_TIMEOUT.as_secs()
        );
        return Err(Problem::transient(
            StatusCode::REQUEST_TIMEOUT,
            "body_timeout",
            detail,
        ));
    };
    let frame = frame.transpose();
    let frame =
        frame.map_err(|error| Problem::invalid(format!("the body cannot be read: {error}")))?;
    // Trailers have no data.
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// The content type is not looked at, since curl calls any body a form.
pub(crate) fn parse_json<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Problem> {
    let invalid = |why: &dyn std::fmt::Display| {
        Problem::invalid(format!("the body is not the expected JSON: {why}"))
    };
    // One check of the whole text is much faster than serde's check of each string.
    let text =
        std::str::from_utf8(without_byte_order_mark(body)).map_err(|error| invalid(&error))?;
    serde_json::from_str(text).map_err(|error| invalid(&format_args!("{:.300}", error.to_string())))
}

/// Reads a list of at most [`MAX_ITEMS`]. A longer one is refused before it takes many times the memory of its text.
pub(crate) fn bounded_list<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    deserializer.deserialize_seq(BoundedList(PhantomData))
}

struct BoundedList<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedList<T> {
    type Value = Vec<T>;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "a list of at most {MAX_ITEMS} items")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            if list.len() == MAX_ITEMS {
                return Err(A::Error::custom(format!(
                    "a list may have at most {MAX_ITEMS} items"
                )));
            }
            list.push(item);
        }
        Ok(list)
    }
}
