//! Keys and counters. A value's version is its ETag, so HTTP's conditions make a lock with a fencing token.

use felix_uring_client::{CacheKey, Written};
use felix_uring_protocol::limits::MAX_RECORD_BYTES;
use felix_uring_protocol::wire::client::messages::CacheCondition;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use schemars::JsonSchema;
use serde::Serialize;

use crate::body::{Answer, BYTES, answer, empty_answer, json_answer};
use crate::problem::Problem;
use crate::query::{ADD, TTL_MS};
use crate::request::Call;

#[derive(Serialize, JsonSchema)]
pub(crate) struct Counter {
    value: i64,
}

fn etag(version: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{version}\""))
        .expect("digits and quotes are valid in a header")
}

/// Shells strip quotes, so a bare version is taken too. So is a weak tag, which a compressing proxy makes of ours.
fn version_of(tag: &str) -> Option<u64> {
    tag.trim_ascii()
        .trim_start_matches("W/")
        .trim_matches('"')
        .parse()
        .ok()
}

/// A condition that is not understood is refused. Ignoring it would break a lock.
fn condition(headers: &HeaderMap) -> Result<Option<CacheCondition>, Problem> {
    let versions = headers.get_all(header::IF_MATCH).into_iter();
    let versions = versions.map(|tag| version_of(tag.to_str().ok()?).map(CacheCondition::Version));
    let absences = headers.get_all(header::IF_NONE_MATCH).into_iter();
    let absences = absences.map(|tag| (tag == "*").then_some(CacheCondition::Absent));
    match Vec::from_iter(versions.chain(absences))[..] {
        [] => Ok(None),
        [Some(condition)] => Ok(Some(condition)),
        _ => Err(Problem::invalid(
            "a write takes either If-Match with one ETag, or If-None-Match: *",
        )),
    }
}

fn answer_write(written: &Written) -> Result<Answer, Problem> {
    if !written.is_applied {
        let failed =
            |detail| Problem::new(StatusCode::PRECONDITION_FAILED, "condition_failed", detail);
        return Err(match written.version {
            Some(version) => failed(format!("the key has version {version}"))
                .with_header(header::ETAG, etag(version)),
            None => failed("the key has no value".into()),
        });
    }
    Ok(empty_answer(StatusCode::NO_CONTENT))
}

fn missing(what: &str) -> Problem {
    Problem::new(
        StatusCode::NOT_FOUND,
        "no_such_key",
        format!("the cache has no {what} with this key"),
    )
}

pub(crate) async fn get(call: Call<'_>) -> Result<Answer, Problem> {
    let entry = CacheKey::new(&call.session.client, &call.key()?)?
        .get()
        .await?;
    let entry = entry.ok_or_else(|| missing("value"))?;
    let known = call.headers.get_all(header::IF_NONE_MATCH).into_iter();
    let mut known = known.flat_map(|tags| tags.to_str().unwrap_or_default().split(','));
    let is_known =
        |tag: &str| tag == "*" || entry.version.is_some() && version_of(tag) == entry.version;
    let mut answer = if known.any(is_known) {
        empty_answer(StatusCode::NOT_MODIFIED)
    } else {
        answer(BYTES, entry.value)
    };
    answer
        .headers_mut()
        .extend(entry.version.map(|version| (header::ETAG, etag(version))));
    Ok(answer)
}

pub(crate) async fn put(mut call: Call<'_>) -> Result<Answer, Problem> {
    let condition = condition(call.headers)?;
    let key = call.key()?;
    let (value, mut share) = call.read_body(MAX_RECORD_BYTES as usize).await?;
    // The request to the broker holds the value again, as base64.
    call.gateway
        .usage
        .buffered_bytes
        .enlarge(&mut share, value.len() / 3 * 4)?;
    let key = CacheKey::new(&call.session.client, &key)?;
    let written = key
        .put(value, call.query.number(&TTL_MS), condition)
        .await?;
    let mut answer = answer_write(&written)?;
    answer
        .headers_mut()
        .extend(written.version.map(|version| (header::ETAG, etag(version))));
    Ok(answer)
}

pub(crate) async fn delete(call: Call<'_>) -> Result<Answer, Problem> {
    let version = match condition(call.headers)? {
        None => None,
        Some(CacheCondition::Version(version)) => Some(version),
        Some(CacheCondition::Absent) => {
            return Err(Problem::invalid("a delete takes only If-Match"));
        }
    };
    answer_write(
        &CacheKey::new(&call.session.client, &call.key()?)?
            .delete(version)
            .await?,
    )
}

pub(crate) async fn read_counter(call: Call<'_>) -> Result<Answer, Problem> {
    let value = CacheKey::new(&call.session.client, &call.key()?)?
        .counter()
        .await?;
    let value = value.ok_or_else(|| missing("counter"))?;
    Ok(json_answer(&Counter { value }))
}

pub(crate) async fn add_to_counter(call: Call<'_>) -> Result<Answer, Problem> {
    let delta = call.query.number(&ADD).unwrap_or(1);
    let value = CacheKey::new(&call.session.client, &call.key()?)?
        .add(delta)
        .await?;
    Ok(json_answer(&Counter { value }))
}
