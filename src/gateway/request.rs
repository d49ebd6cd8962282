//! One request: its route, its session, its body, and the handler that answers it.

use std::borrow::Cow;
use std::marker::PhantomData;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_protocol::limits::MAX_CREDENTIAL_BYTES;
use felix_uring_protocol::text::without_byte_order_mark;
use felix_uring_protocol::wire::client::ErrorCode;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use percent_encoding::percent_decode_str;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use tokio::time::timeout;

use crate::body::{Answer, TEXT, answer, json_answer};
use crate::limits::{MAX_ITEMS, Share};
use crate::problem::Problem;
use crate::query::Query;
use crate::routes::{Operation, Route};
use crate::sessions::{Session, SessionKey};
use crate::{Gateway, caches, events, groups, metrics, openapi, publish, records};

/// The longest silence within a request's body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the rest of a refused body is read. Many clients look at the answer only after they have sent it all.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Smaller answers are bounded by the number of connections.
const COUNTED_ANSWER_BYTES: usize = 8 << 10;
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
    if answer.body().len() >= COUNTED_ANSWER_BYTES {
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
    let call = Call {
        gateway,
        session: &session,
        headers: &head.headers,
        query,
        names,
        body,
    };
    let mut answer = match dispatch(route.operation, call).await {
        Err(problem) if problem.outdates_session() => {
            gateway.sessions.end(&key);
            return Err(problem);
        }
        answered => answered?,
    };
    if route.method.is_safe() {
        // A read can be refused after the fact, which a write or a poll cannot.
        if answer.body().len() >= COUNTED_ANSWER_BYTES {
            gateway
                .usage
                .buffered_bytes
                .check_room(answer.body().len())?;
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

/// Every connection has room for this future, so the large ones are boxed.
async fn dispatch(operation: Operation, call: Call<'_>) -> Result<Answer, Problem> {
    match operation {
        Operation::DescribeStream => Box::pin(records::describe(call)).await,
        Operation::Publish => publish::one(call).await,
        Operation::PublishBatch => publish::batch(call).await,
        Operation::ReadPage => Box::pin(records::page(call)).await,
        Operation::Follow => events::follow(call).await,
        Operation::Poll => groups::poll(call).await,
        Operation::Next => groups::next(call).await,
        Operation::Ack | Operation::Nack | Operation::Extend => {
            Box::pin(groups::settle(operation, call)).await
        }
        Operation::Get => Box::pin(caches::get(call)).await,
        Operation::Put => Box::pin(caches::put(call)).await,
        Operation::Delete => Box::pin(caches::delete(call)).await,
        Operation::ReadCounter => Box::pin(caches::read_counter(call)).await,
        Operation::AddToCounter => Box::pin(caches::add_to_counter(call)).await,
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
        while !self.body.is_end_stream()
            && let Some(chunk) = next_chunk(self.body).await?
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

    pub(crate) fn has_body(&self) -> bool {
        !self.body.is_end_stream()
    }
}

async fn next_chunk(body: &mut Incoming) -> Result<Option<Bytes>, Problem> {
    let Ok(frame) = timeout(BODY_TIMEOUT, body.frame()).await else {
        let detail = format!(
            "nothing of the body has arrived for {} s",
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
